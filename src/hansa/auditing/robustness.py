"""Robustness audit: train a plan under every combination of poisoning attack and defence."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, final

from hansa.aggregation import mean
from hansa.aggregation.robust import (
    caf,
    centered_clip,
    geometric_median,
    median,
    multi_krum,
    nnm,
    norm_bound,
    trimmed_mean,
)
from hansa.aggregation.weighted_mean import WeightedMean
from hansa.attacks.poisoning import Attack, Backdoor, BackdoorAttack, Tailored
from hansa.auditing.server_view import require_synchronous
from hansa.config.registry import find, names
from hansa.core.learner import SupportsPredict
from hansa.core.params import Params
from hansa.core.protocol import Aggregation
from hansa.core.renames.classes import keep_former_names
from hansa.core.renames.table import ATTACK_OUTCOME
from hansa.core.rng import Key
from hansa.data import FederatedData
from hansa.errors import ConfigError
from hansa.plan import Plan
from hansa.simulation.adversaries import apply_attacks, count_classes
from hansa.simulation.plan_data import split_for_audit
from hansa.simulation.simulate import simulate

Defences = Mapping[str, Aggregation[Any, Any]]

CORRUPT_FRACTION: Final = 0.2
"""The fraction of corrupt parties, which is also the rules' ``byzantine`` setting."""
DEFAULT_DEFENCES: Final[Defences] = {
    "median": median(),
    "trimmed_mean": trimmed_mean(CORRUPT_FRACTION),
    "geometric_median": geometric_median(),
    "multi_krum": multi_krum(CORRUPT_FRACTION),
    "centered_clip": centered_clip(1.0),
    "norm_bound": norm_bound(),
    "caf": caf(CORRUPT_FRACTION),
    "nnm, trimmed_mean": nnm(CORRUPT_FRACTION) | trimmed_mean(CORRUPT_FRACTION),
}
"""The defences to try when the plan uses the plain mean."""


@final
@keep_former_names(ATTACK_OUTCOME)
@dataclass(frozen=True)
class AttackOutcome:
    """The results of one attack against each defence.

    Args:
        attack: the attack's name, or ``"none"``.
        metric: ``"accuracy"``, or ``"loss"`` if the task has no classes.
        scores: the final model's test metric for each defence; NaN if the run did not complete.
        attack_success_rate: the backdoor's attack success rate for each defence; empty for other attacks.
        baseline_success_rate: the baseline success rate, on the first defence's model trained without an attack; None for other
            attacks.
    """

    attack: str
    metric: str
    scores: Mapping[str, float]
    attack_success_rate: Mapping[str, float] = field(default_factory=dict)
    baseline_success_rate: float | None = None


def select_attacks(plan: Plan, data: FederatedData) -> dict[str, Attack]:
    """Return every registered attack that applies to this plan and data, plus two variants.

    The attackers are omniscient: they know all honest updates.
    """
    attacks: dict[str, Attack] = {name: find("attacks", name)(knows="all") for name in names("attacks")}
    attacks["tailored, deviation"] = Tailored(knowledge="all", perturbation="deviation")
    attacks["backdoor, scale 1"] = Backdoor(scale=1.0)
    return {name: attack for name, attack in attacks.items() if _is_applicable(attack, plan, data)}


def _is_applicable(attack: Attack, plan: Plan, data: FederatedData) -> bool:
    """Return whether an attack is applicable: some need classes, and ALIE needs enough corrupt parties."""
    try:  # An attack that does not apply raises in this trial.
        attack.poisoned(data.example, count_classes(data), Key.root(0))
        apply_attacks(plan, data, (attack,))
    except ConfigError:
        return False

    # A backdoor's success is measured on the model's predictions.
    return isinstance(plan.learner, SupportsPredict) or not isinstance(attack, BackdoorAttack)


def select_defences(plan: Plan) -> Defences:
    """Return the plain mean and the plan's aggregation, or :data:`DEFAULT_DEFENCES` if that is itself the mean."""
    if isinstance(plan.aggregation, WeightedMean):
        return {"mean": plan.aggregation, **DEFAULT_DEFENCES}
    return {"mean": mean(), "the plan's": plan.aggregation}


def audit_attacks(
    plan: Plan,
    data: FederatedData,
    *,
    attacks: Mapping[str, Attack] | None = None,
    defences: Defences | None = None,
) -> Iterator[AttackOutcome]:
    """Train a plan under each attack with each defence. The first outcome is the baseline without an attack.

    >>> import hansa as hs
    >>> from hansa.attacks.poisoning import SignFlip
    >>> data = hs.data.load("sklearn:digits").partition(hs.data.IID(), parties=10, seed=0)
    >>> plan = hs.Plan(hs.FedAvg(rounds=5, cohort=10, quorum=1.0), hs.learners.Softmax(optimizer=hs.SGD(0.1)))
    >>> defences = {"mean": hs.mean(), "median": hs.median()}
    >>> outcomes = audit_attacks(plan, data, attacks={"sign_flip": SignFlip(scale=9.0)}, defences=defences)
    >>> clean, attacked = [outcome.scores for outcome in outcomes]
    >>> clean["mean"] - attacked["mean"] > 0.3, clean["median"] - attacked["median"] < 0.1
    (True, True)

    Args:
        plan: a plan with synchronous server rounds.
        data: the federated dataset.
        attacks: the attacks by name; None uses :func:`select_attacks`.
        defences: the defences by name; None uses :func:`select_defences`.

    Raises:
        ConfigError: the plan cannot run or has no synchronous server rounds.
    """
    plan = plan.for_parties(len(data))
    data = split_for_audit(plan, data)
    require_synchronous(plan)
    defences = select_defences(plan) if defences is None else defences
    plans = {name: replace(plan, aggregation=defence) for name, defence in defences.items()}

    clean_runs = {name: simulate(variant, data, progress=False).raise_if_failed() for name, variant in plans.items()}
    metric = "accuracy" if all("test_accuracy" in run.metrics for run in clean_runs.values()) else "loss"
    if any(f"test_{metric}" not in run.metrics for run in clean_runs.values()):
        raise ConfigError(
            "audit_attacks: the data have no test examples; provide a test split to compare the models on"
        )

    yield AttackOutcome("none", metric, {name: run.metrics[f"test_{metric}"] for name, run in clean_runs.items()})

    if attacks is None:
        attacks = select_attacks(plan, data)
    clean_params = next(iter(clean_runs.values())).params
    for name, attack in attacks.items():
        scores, success_rates = _run_attack(attack, plan, plans, data, metric)

        baseline_rate = None
        if isinstance(attack, BackdoorAttack):
            baseline_rate = _measure_backdoor(attack, plan, clean_params, data)

        yield AttackOutcome(
            attack=name,
            metric=metric,
            scores=scores,
            attack_success_rate=success_rates,
            baseline_success_rate=baseline_rate,
        )


def _run_attack(
    attack: Attack, plan: Plan, plans: Mapping[str, Plan], data: FederatedData, metric: str
) -> tuple[dict[str, float], dict[str, float]]:
    """Train each defence's variant of ``plan`` under an attack. Return their test metrics, and any backdoor's rates."""
    scores: dict[str, float] = {}
    success_rates: dict[str, float] = {}
    for defence, variant in plans.items():
        run = simulate(variant, data, attacks=(attack,), progress=False)
        scores[defence] = run.metrics[f"test_{metric}"] if run.status == "completed" else math.nan
        if isinstance(attack, BackdoorAttack):
            success_rates[defence] = _measure_backdoor(attack, plan, run.params, data)

    return scores, success_rates


def _measure_backdoor(attack: BackdoorAttack, plan: Plan, params: Params | None, data: FederatedData) -> float:
    """Return a backdoor's attack success rate on the test set, or NaN if there is no model."""
    if params is None:
        return math.nan
    return attack.success(plan.learner, params, data.central_test)
