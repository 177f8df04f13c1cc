"""The points at which attacks act on a simulation. :mod:`hansa.simulation.adversaries` implements them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias, final

from hansa.artifacts.attack_effect import AttackEffect
from hansa.artifacts.records import RoundRecord
from hansa.core.protocol import Aggregation, Role
from hansa.core.services import Service
from hansa.data import FederatedData
from hansa.plan import Plan
from hansa.plan.attack import Attack
from hansa.simulation.run import Run

RunControl: TypeAlias = Callable[[Plan, tuple[Attack, ...]], Run]
"""Runs a plan under some attacks, with the data, inputs and settings of the run that is assessed."""


@final
@dataclass(frozen=True, kw_only=True)
class AttackHooks:
    """The attacks of one run.

    Args:
        data: the data with which the run starts its parties.
        aggregation: the plan's pipeline with the stage that poisons updates.
        warn_of_defects: warns before the run of attacks whose settings make them harmless.
        wrap_roles: returns roles in which corrupt parties train on poisoned examples.
        add_distances: adds the attacks' metrics to a round's record.
        assess: returns what the attacks did to a finished run, given its clean data.
        warn_of_effect: issues the warnings of that assessment.
    """

    data: FederatedData
    aggregation: Aggregation[Any, Any]
    warn_of_defects: Callable[[], None]
    wrap_roles: Callable[[Mapping[str, Role]], Mapping[str, Role]]
    add_distances: Callable[[RoundRecord], RoundRecord]
    assess: Callable[[Run, FederatedData, RunControl | None], AttackEffect]
    warn_of_effect: Callable[[AttackEffect], None]


PREPARE_ATTACKS: Final[Service[Callable[[Plan, FederatedData, Sequence[Attack]], AttackHooks]]] = Service(
    "hansa.simulation.adversaries.hooks"
)
"""Prepares attacks for a plan and its clean data, and raises ``ConfigError`` if one does not apply to them."""
