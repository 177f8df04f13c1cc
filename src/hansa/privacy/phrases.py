"""The phrases of a privacy statement that carry a fact for which it has no field.

Nodes, hubs and model files of earlier releases store and exchange statements with these phrases, so they are part of the
format and must not be reworded. Writers and readers both take them from here. All other text of a statement may change.
"""

from typing import Final

NO_GUARANTEE: Final = "none"
"""Starts the guarantee of a plan that protects nothing."""
NO_DP: Final = "no differential privacy"
"""Occurs in the guarantee of a plan that adds no noise."""
SEES_UPDATES: Final = "sees every update"
"""Occurs in the visibility of a plan without secure aggregation."""
EXACT_METRICS: Final = "Clients report exact metrics and counts of their test rows, which no epsilon covers."
"""The warning of a plan with DP whose clients report their test metrics."""
WITH_ANCESTORS: Final = ". That is for this run alone. With its ancestors: "
"""Separates the guarantee of a run from that of its model."""
PER_ROUND: Final = "per round"
"""Occurs in the note of a claim whose epsilon covers one round, and not the whole run."""
CENTRAL: Final = "central"
DP_FTRL: Final = "DP-FTRL"
"""Either of these two starts the mechanism of a claim whose noise the aggregating party adds."""
SENDS_EXTRA: Final = "each party sends the extra tensor"
"""Starts the effect of an extra tensor among the protections."""
NO_MODEL_UPDATE: Final = "has no effect on the extra tensors, and the parties send no model update"
"""The effect of a stage in a plan whose parties send only extra tensors."""
