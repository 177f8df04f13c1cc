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
HIDES_UPDATES: Final = "no party sees a single update"
"""Starts the visibility of a plan with secure aggregation."""
SENDER_ADDS_NOISE: Final = "after its sender has added the noise"
"""Occurs in the visibility of a plan whose updates are noisy when the aggregating party sees them."""
TOY_KEYS: Final = f"{NO_GUARANTEE}. With toy keys"
"""Starts the guarantee of a plan whose keys are too short to protect anything."""
TEST_METRICS: Final = "test metrics"
"""Starts a claim's exclusion of the metrics on the parties' test rows."""
EXACT_METRICS: Final = "Clients report exact metrics and counts of their test rows, which no epsilon covers."
"""The warning of a plan with DP whose clients report their test metrics."""
WITH_ANCESTORS: Final = ". That is for this run alone. With its ancestors: "
"""Separates the guarantee of a run from that of its model."""
PER_ROUND: Final = "per round"
"""Occurs in the note of a claim whose epsilon covers one round, and not the whole run."""
CENTRAL: Final = "central"
DP_FTRL: Final = "DP-FTRL"
"""Either of these two starts the mechanism of a claim whose noise the aggregating party adds."""
DISTRIBUTED: Final = "distributed"
"""Starts the mechanism of a claim whose noise the parties add in shares."""
SENDS_EXTRA: Final = "each party sends the extra tensor"
"""Starts the effect of an extra tensor among the protections."""
NO_EFFECT: Final = "has no effect"
"""Starts the effect of a stage that does nothing in this plan."""
NO_MODEL_UPDATE: Final = f"{NO_EFFECT} on the extra tensors, and the parties send no model update"
"""The effect of a stage in a plan whose parties send only extra tensors."""
