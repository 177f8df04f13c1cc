"""The section of ``hansa explain`` that shows how each party will train."""

from __future__ import annotations

from typing import NamedTuple

from hansa.core.capabilities import get_capabilities, list_overridden_settings, list_requirements
from hansa.core.pipeline import stages
from hansa.plan import Plan


class EffectiveSetting(NamedTuple):
    """One setting of local training.

    Args:
        name: its name on the learner.
        value: the value with which the parties train, as text.
        overridden_by: the algorithm that sets this value in place of the learner's; empty if none does.
        learner_value: the learner's own value as text; empty if the learner does not have the setting.
    """

    name: str
    value: str
    overridden_by: str = ""
    learner_value: str = ""

    def describe(self) -> str:
        """Return the setting as one line.

        >>> EffectiveSetting("epochs", "1", "FedSAM", "5").describe()
        "epochs = 1 (FedSAM overrides the learner's 5)"
        """
        line = f"{self.name} = {self.value}"
        if not self.overridden_by:
            return line
        if not self.learner_value:
            return f"{line} (set by {self.overridden_by})"
        return f"{line} ({self.overridden_by} overrides the learner's {self.learner_value})"


def list_effective_settings(plan: Plan) -> list[EffectiveSetting]:
    """Return the learner's training settings as the plan's algorithm leaves them. Those that are not set are omitted."""
    if "learner" not in plan.protocol.uses:
        return []

    capabilities = get_capabilities(plan.learner)
    required = list_requirements(plan.protocol, stages(plan.aggregation))
    overrides = list_overridden_settings(required, capabilities)

    effective = []
    for name in dict.fromkeys([*capabilities.settings, *overrides]):
        own = capabilities.get_setting(name)
        own_text = "" if own is None or own == {} else str(own)
        override = overrides.get(name)

        if override is None or override.value == own:
            if own_text:
                effective.append(EffectiveSetting(name, own_text, learner_value=own_text))
        else:
            value = "unused" if override.value is None else str(override.value)
            effective.append(EffectiveSetting(name, value, override.algorithm, own_text))

    return effective
