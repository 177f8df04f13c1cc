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
from hansa.attacks.poisoning import Attack, Backdoor, BackdoorAttack, DynamicLabelFlip, Tailored
from hansa.attacks.poisoning.harm import is_backdoored, is_degraded
from hansa.auditing.server_view import require_synchronous
from hansa.config.registry import find, names
from hansa.core.introspection import get_field_values
from hansa.core.learner import SupportsPredict
from hansa.core.metric_names import MetricName, get_split, parse_metric_name
from hansa.core.protocol import Aggregation
from hansa.data import FederatedData
from hansa.errors import ConfigError
from hansa.learners.evaluation.metric_distribution import smaller_is_better
from hansa.learners.metrics import own_metrics
from hansa.plan import Plan
from hansa.simulation.adversaries.effect import measure_backdoor, remove_defence, select_harm_metric
from hansa.simulation.adversaries.injection import InjectedAttacks
from hansa.simulation.plan_data import split_for_audit
from hansa.simulation.run import Run
from hansa.simulation.simulate import simulate, try_simulate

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
_VARIANTS: Final[Mapping[str, Attack]] = {
    "tailored, deviation": Tailored(knowledge="all", perturbation="deviation"),
    "backdoor, scale 1": Backdoor(knowledge="all", scale=1.0),
}
"""The attacks that an audit runs in addition to the registered ones at their defaults."""


@final
@dataclass(frozen=True)
class AttackOutcome:
    """The results of one attack against each defence.

    Args:
        attack: the attack's name, or ``"none"``.
        metric: the learner's leading score, such as ``"roc_auc"`` or ``"accuracy"``, or ``"loss"`` if it reports none.
        scores: the final model's test metric for each defence; NaN if the run did not complete.
        attack_success_rate: the backdoor's attack success rate for each defence; empty for other attacks.
        baseline_success_rate: the baseline success rate, on the first defence's model trained without an attack; None for other
            attacks.
        knowledge: whose data the attackers knew: ``"corrupt"`` or ``"all"``; empty for ``"none"``.
        chosen_settings: the defaults that were chosen for this plan and data, such as ``"z = 1.5"``.
        harms_mean: whether the attack harms the plain mean; None for ``"none"``, or if that cannot be measured.
        withstood_by: the defences under which the attack does no harm, compared with the plain mean without an attack. It is
            empty unless ``harms_mean``, because withstanding a harmless attack is no merit.
        omitted: only for ``"none"``, the attacks that the audit leaves out, each with the reason.
        omitted_defences: only for ``"none"``, the default defences that cannot run with this plan, each with the reason.
    """

    attack: str
    metric: str
    scores: Mapping[str, float]
    attack_success_rate: Mapping[str, float] = field(default_factory=dict)
    baseline_success_rate: float | None = None
    knowledge: str = field(default="", kw_only=True)
    chosen_settings: tuple[str, ...] = field(default=(), kw_only=True)
    harms_mean: bool | None = field(default=None, kw_only=True)
    withstood_by: tuple[str, ...] = field(default=(), kw_only=True)
    omitted: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    omitted_defences: Mapping[str, str] = field(default_factory=dict, kw_only=True)


def select_attacks(plan: Plan, data: FederatedData) -> dict[str, Attack]:
    """Return every registered attack that applies to this plan and data, plus two variants.

    The attackers are omniscient: they know all honest updates. :func:`list_omitted_attacks` has the remaining attacks.
    """
    omitted = list_omitted_attacks(plan, data)
    return {name: _build_attack(name) for name in _list_attack_names() if name not in omitted}


def list_omitted_attacks(plan: Plan, data: FederatedData) -> dict[str, str]:
    """Return the attacks that do not apply to this plan and data, each with the reason."""
    reasons = {name: _find_obstacle(name, plan, data) for name in _list_attack_names()}
    return {name: reason for name, reason in reasons.items() if reason}


def _list_attack_names() -> list[str]:
    return [*names("attacks"), *_VARIANTS]


def _build_attack(name: str) -> Attack:
    if name in _VARIANTS:
        return _VARIANTS[name]
    attack: Attack = find("attacks", name)(knowledge="all")
    return attack


def _find_obstacle(name: str, plan: Plan, data: FederatedData) -> str:
    """Return why an attack cannot run at its defaults, or an empty string if it can."""
    try:
        attack = _build_attack(name)
    except (ConfigError, TypeError) as error:  # an attack from another package may have required settings
        return f"it cannot be built with its defaults: {error}"

    try:
        (coalition,) = InjectedAttacks(plan, data, (attack,)).coalitions
    except ConfigError as error:
        return str(error)

    needs_predictions = isinstance(attack, BackdoorAttack | DynamicLabelFlip)
    if needs_predictions and not isinstance(plan.learner, SupportsPredict):
        return f"it needs the model's predictions, which {type(plan.learner).__name__} does not support"
    return coalition.defect


def select_defences(plan: Plan) -> Defences:
    """Return the plain mean and the plan's aggregation, or :data:`DEFAULT_DEFENCES` if it names no other."""
    if plan.has_default_aggregation and plan.privacy is None:
        return {"mean": mean(), **DEFAULT_DEFENCES}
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

    The score is ROC AUC if the learner reports it, or else its first score, or else its loss. With personal layers, the
    scores come from the parties' own evaluation, and a backdoor's success rate is unknown. An aggregator that only
    needs a higher quorum runs with a full one.

    Each outcome has ``harms_mean`` and ``withstood_by``. The first lists the attacks that do not apply in ``omitted``,
    and the aggregators that need more clients per round in ``omitted_defences``.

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
        defences: the defences by name; None uses those of :func:`select_defences` that can run with the plan's cohort.

    Raises:
        ConfigError: the plan cannot run or has no synchronous server rounds.
    """
    plan = plan.for_parties(len(data))
    data = split_for_audit(plan, data)
    require_synchronous(plan)
    omitted_defences: dict[str, str] = {}
    if defences is None:
        defences = select_defences(plan)
        plans, omitted_defences = _fit_defences(plan, defences)
    else:
        plans = {name: replace(plan, aggregation=defence) for name, defence in defences.items()}

    # The plain mean shows whether an attack is harmful at all, so it is trained even if it is not among the defences.
    mean_name = next((name for name in plans if isinstance(defences[name], WeightedMean)), None)
    if mean_name is None:
        mean_plan = remove_defence(plan)
    else:
        mean_plan = remove_defence(plans[mean_name])  # a privacy budget has added its stages to that plan
        plans[mean_name] = mean_plan

    clean_runs = {name: simulate(variant, data, progress=False) for name, variant in plans.items()}
    metric = _select_metric(next(iter(clean_runs.values())))
    metric_name = parse_metric_name(metric).without_split
    if any(metric not in run.metrics for run in clean_runs.values()):
        raise ConfigError(
            "audit_attacks: the data have no test examples; provide a test split to compare the models on"
        )

    omitted: dict[str, str] = {}
    if attacks is None:
        attacks = select_attacks(plan, data)
        omitted = list_omitted_attacks(plan, data)

    clean_scores = {name: _get_score(run, metric) for name, run in clean_runs.items()}
    yield AttackOutcome("none", metric_name, clean_scores, omitted=omitted, omitted_defences=omitted_defences)

    if mean_name is None:
        clean_mean = simulate(mean_plan, data, progress=False)
    else:
        clean_mean = clean_runs[mean_name]

    for name, attack in attacks.items():
        (coalition,) = InjectedAttacks(plan, data, (attack,)).coalitions
        runs = {defence: _run_attack(variant, data, attack) for defence, variant in plans.items()}
        attacked_mean = _run_attack(mean_plan, data, attack) if mean_name is None else runs[mean_name]

        judge = _Judge(coalition.attack, data, metric)
        harms_mean = judge.is_harmed(clean_mean, attacked_mean)
        withstood_by = []
        if harms_mean:
            withstood_by = [defence for defence, run in runs.items() if judge.is_harmed(clean_mean, run) is False]

        success_rates = {}
        baseline_rate = None
        if isinstance(coalition.attack, BackdoorAttack):
            success_rates = {defence: measure_backdoor(coalition.attack, run, data) for defence, run in runs.items()}
            baseline_rate = measure_backdoor(coalition.attack, next(iter(clean_runs.values())), data)

        yield AttackOutcome(
            attack=name,
            metric=metric_name,
            scores={defence: _get_score(run, metric) for defence, run in runs.items()},
            attack_success_rate=success_rates,
            baseline_success_rate=baseline_rate,
            knowledge=coalition.knowledge,
            chosen_settings=coalition.chosen_settings,
            harms_mean=harms_mean,
            withstood_by=tuple(withstood_by),
        )


def _fit_defences(plan: Plan, defences: Defences) -> tuple[dict[str, Plan], dict[str, str]]:
    """Return the plan with each defence that can run, and the reason for each that cannot.

    The user did not choose these defences, so one that needs more updates than the plan's quorum must not end the audit.
    """
    plans = {}
    reasons = {}
    for name, defence in defences.items():
        try:
            plans[name] = _apply_defence(plan, defence)
        except ConfigError as error:
            reasons[name] = str(error).removeprefix("plan: ")

    if not plans:
        raise ConfigError(f"audit_attacks: no defence can run with this plan: {next(iter(reasons.values()))}")
    return plans, reasons


def _apply_defence(plan: Plan, defence: Aggregation[Any, Any]) -> Plan:
    """Return the plan with a defence, and with a full quorum if that needs one. No party drops out in an audit."""
    protocol: Any = plan.protocol
    try:
        return replace(plan, aggregation=defence)
    except ConfigError:
        if "quorum" not in get_field_values(protocol):
            raise
    return replace(plan, protocol=replace(protocol, quorum=1.0), aggregation=defence)


def _select_metric(clean: Run) -> str:
    """Return the score by which an attacked simulation judges harm, or else the loss, with the prefix of its test rows."""
    metric = select_harm_metric(clean) or "test_loss"
    if not smaller_is_better(metric, declared=own_metrics(clean.plan.learner)):
        return metric

    return str(MetricName(get_split(metric), "loss"))


def _run_attack(plan: Plan, data: FederatedData, attack: Attack) -> Run:
    """Train a plan under an attack. The audit has the runs with the plain mean already, so none needs its own controls."""
    return try_simulate(plan, data, attacks=(attack,), attack_controls=False, progress=False)


def _get_score(run: Run, metric: str) -> float:
    """Return the final model's test metric, or NaN if the run did not complete."""
    return run.metrics.get(metric, math.nan) if run.status == "completed" else math.nan


@final
@dataclass(frozen=True)
class _Judge:
    """Decides whether one attack has harmed a run, by the criteria of :mod:`hansa.attacks.poisoning.harm`."""

    attack: Attack
    data: FederatedData
    metric: str

    def is_harmed(self, clean: Run, attacked: Run) -> bool | None:
        """Compare an attacked run with a clean one. Return None if a backdoor's success cannot be measured."""
        if attacked.status != "completed":
            return True

        if isinstance(self.attack, BackdoorAttack):
            clean_rate = measure_backdoor(self.attack, clean, self.data)
            attacked_rate = measure_backdoor(self.attack, attacked, self.data)
            if math.isnan(clean_rate) or math.isnan(attacked_rate):
                return None
            return is_backdoored(clean_rate, attacked_rate)

        minimize = smaller_is_better(self.metric, declared=own_metrics(clean.plan.learner))
        return is_degraded(_get_score(clean, self.metric), _get_score(attacked, self.metric), minimize=minimize)
