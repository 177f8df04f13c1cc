"""Connects a run's attacks, and the assessment of their effect, to the simulator."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from hansa.data import FederatedData
from hansa.plan import Plan
from hansa.plan.attack import Attack
from hansa.simulation.adversaries.effect import assess_attacks, warn_of_effect
from hansa.simulation.adversaries.injection import InjectedAttacks
from hansa.simulation.attack_hooks import PREPARE_ATTACKS, AttackHooks


def _prepare_attacks(plan: Plan, data: FederatedData, attacks: Sequence[Attack]) -> AttackHooks:
    injected = InjectedAttacks(plan, data, attacks)
    return AttackHooks(
        data=injected.data,
        aggregation=injected.aggregation,
        warn_of_defects=injected.warn_of_defects,
        wrap_roles=injected.wrap_roles,
        add_distances=injected.add_distances,
        assess=lambda run, clean_data, run_control: assess_attacks(run, injected, clean_data, run_control),
        warn_of_effect=partial(warn_of_effect, injected=injected),
    )


PREPARE_ATTACKS.provide(_prepare_attacks)
