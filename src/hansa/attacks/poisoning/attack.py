"""The interfaces of poisoning attacks. A plan file names attacks, so their base class is in :mod:`hansa.plan.attack`."""

from __future__ import annotations

from typing import Protocol, runtime_checkable

from hansa.core.examples import Examples
from hansa.core.learner import Learner
from hansa.core.params import Params
from hansa.plan.attack import Attack, Insight, Need, Scenario, has_default_knowledge, validate_attack

__all__ = ["Attack", "BackdoorAttack", "Insight", "Need", "Scenario", "has_default_knowledge", "validate_attack"]


@runtime_checkable
class BackdoorAttack(Protocol):
    """An attack that implants a backdoor and can measure its success."""

    def success(self, learner: Learner, params: Params, examples: Examples) -> float:
        """Return the attack success rate: the fraction of backdoor inputs classified as the target."""
