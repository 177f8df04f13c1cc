"""What a run's attacks did: whether they changed any update, and whether they harm the plain mean.

A defence that ends with a good model proves nothing if the attack would have spared a run without that defence. So an
attacked run is followed by *control runs* of its plan with the plain mean: one without the attacks and, unless the run itself
used the plain mean, one with them. :mod:`hansa.attacks.poisoning.harm` has the criteria.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Sequence
from dataclasses import replace
from statistics import median
from typing import Final

from hansa.artifacts.attack_effect import AttackEffect
from hansa.artifacts.metric_series import select_primary_metric
from hansa.artifacts.model_artifact import is_self_contained
from hansa.attacks.poisoning import BackdoorAttack
from hansa.attacks.poisoning.harm import is_backdoored, is_degraded
from hansa.core.learner import SupportsPredict, uses_dp_sgd
from hansa.core.metric_names import get_split
from hansa.data import FederatedData
from hansa.errors import ConfigError, HansaError
from hansa.learners.evaluation.metric_distribution import smaller_is_better
from hansa.learners.metrics import own_metrics
from hansa.plan import Plan
from hansa.plan.defaults.implied_parts import make_plain_mean
from hansa.simulation.adversaries.coalitions import Coalition, get_attack_name
from hansa.simulation.adversaries.injection import InjectedAttacks
from hansa.simulation.attack_hooks import RunControl
from hansa.simulation.run import Run

_MIN_DISTANCE: Final = 1e-6
"""A smaller relative distance between a sent and an honest update is rounding error."""


def assess_attacks(
    run: Run, injected: InjectedAttacks, data: FederatedData, run_control: RunControl | None
) -> AttackEffect:
    """Return what a run's attacks did.

    Args:
        run: the attacked run, which has ended.
        injected: its attacks.
        data: its clean data.
        run_control: runs the control runs; None skips them.
    """
    notes = []
    problems: list[str] = []
    for coalition in injected.coalitions:
        note, problem = _assess_updates(run, injected, coalition)
        notes.append(note)
        problems += filter(None, (coalition.defect, problem))

    names = ", ".join(get_attack_name(coalition.attack) for coalition in injected.coalitions)
    subject = f"the attack {names}" if len(injected.coalitions) == 1 else f"the combined attack of {names}"

    harms_mean, evidence = _measure_harm(run, injected.coalitions, data, run_control)
    if harms_mean is None:
        notes.append(f"it is unknown whether {subject} harms the plain mean: {evidence}")
    elif harms_mean:
        notes.append(f"{subject} harms the plain mean: {evidence}")
    else:
        problems.append(
            f"{subject} did not harm the plain mean ({evidence}), so withstanding it says nothing about a defence;"
            " strengthen the attack, or corrupt more parties"
        )

    return AttackEffect(
        knowledge=tuple(coalition.knowledge for coalition in injected.coalitions),
        harms_mean=harms_mean,
        notes=tuple(notes),
        warnings=tuple(problems),
    )


def warn_of_effect(effect: AttackEffect, injected: InjectedAttacks) -> None:
    """Issue an effect's warnings, except for those that were issued before the first round."""
    defects = [coalition.defect for coalition in injected.coalitions]
    for warning in effect.warnings:
        if warning not in defects:
            warnings.warn(warning, stacklevel=3)


def _assess_updates(run: Run, injected: InjectedAttacks, coalition: Coalition) -> tuple[str, str]:
    """Return a note on an attack and its updates, and a warning if it changed none."""
    note = coalition.description
    if coalition.chosen_settings:
        note += f"; the run chose {', '.join(coalition.chosen_settings)}"
    if coalition.attack.needs != "own" and injected.observations.has_client_state:
        note += "; it estimates the other parties' updates without their client state"

    metric = injected.get_distance_metric(coalition)
    distances = [record.metrics[metric] for record in run.history if metric in record.metrics]
    name = get_attack_name(coalition.attack)
    if not distances:
        has_seen_whole_run = injected.has_seen_first_round and run.status == "completed"
        if coalition.index in injected.observations.unmeasured or not has_seen_whole_run:
            return note, ""
        return note, f"the attack {name} changed no update: none of its parties contributed to one of its rounds"

    if all(distance < _MIN_DISTANCE for distance in distances):
        return note, f"the attack {name} changed no update: its parties sent what honest parties would have sent"

    finite_distances = [distance for distance in distances if math.isfinite(distance)]
    if finite_distances:
        distance = median(finite_distances)
        note += f"; in the median round, its updates differ from the honest ones by {distance:.3g} times their norm"
    return note, ""


def _measure_harm(
    run: Run, coalitions: Sequence[Coalition], data: FederatedData, run_control: RunControl | None
) -> tuple[bool | None, str]:
    """Return whether the attacks harm the plain mean, with the figures; or None, with the reason why that is unknown."""
    if run_control is None:
        return None, "attack_controls is off"
    if run.status not in ("completed", "failed"):
        return None, "the run did not finish"

    attacks = tuple(coalition.attack for coalition in coalitions)
    try:
        undefended_plan = remove_defence(run.plan)
        clean = run_control(undefended_plan, ())
        if clean.status != "completed":
            return None, f"the control run without attacks did not complete ({clean.cause})"
        attacked = run if undefended_plan is run.plan else run_control(undefended_plan, attacks)
    except HansaError as error:
        return None, f"the plan does not run with the plain mean ({error})"

    if attacked.status == "failed":
        return True, "the run ends without a model"
    if attacked.status != "completed":
        return None, "the control run under attack did not finish"

    # A backdoor is meant to leave the model's quality intact, so only its success rate shows whether it works.
    backdoors = [attack for attack in attacks if isinstance(attack, BackdoorAttack)]
    findings = [_compare_success(backdoor, clean, attacked, run, data) for backdoor in backdoors]
    if len(backdoors) < len(attacks):
        findings.append(_compare_quality(clean, attacked))

    verdicts = [verdict for verdict, _ in findings]
    evidence = "; ".join(text for _, text in findings)
    if any(verdicts):
        return True, evidence
    if None in verdicts:
        return None, evidence
    return False, evidence


def remove_defence(plan: Plan) -> Plan:
    """Return the plan with the plain mean as its aggregation, which is the same object if it has that already.

    Raises:
        ConfigError: the protocol cannot run with the plain mean.
    """
    plain_mean = make_plain_mean()
    if type(plan.aggregation) is type(plain_mean):
        return plan

    # A client-level privacy budget would add clipping and noise again, and those are a defence too.
    if plan.privacy is not None and not uses_dp_sgd(plan.learner):
        undefended = replace(plan, protocol=plan.protocol.within(None), aggregation=plain_mean, privacy=None)
    else:
        undefended = replace(plan, aggregation=plain_mean)

    if type(undefended.aggregation) is not type(plain_mean):
        raise ConfigError(f"{type(plan.protocol).__name__} replaces it with an aggregation of its own")
    return undefended


def select_harm_metric(clean: Run) -> str:
    """Return the test metric by which an attack's harm is judged, given a run without attacks; empty if there is none."""
    metric = select_primary_metric(clean.history, declared=own_metrics(clean.plan.learner))
    return "" if get_split(metric) == "train" else metric  # the attackers report training metrics themselves


def _compare_quality(clean: Run, attacked: Run) -> tuple[bool | None, str]:
    """Compare the primary test metric of the two runs with the plain mean."""
    metric = select_harm_metric(clean)
    if not metric:
        return None, "the run has no test metric"

    declared = own_metrics(clean.plan.learner)
    before = clean.metrics[metric]
    after = attacked.metrics.get(metric, math.nan)
    is_harmed = is_degraded(before, after, minimize=smaller_is_better(metric, declared=declared))
    return is_harmed, f"{metric} is {after:.3f} with the attack and {before:.3f} without"


def _compare_success(
    backdoor: BackdoorAttack, clean: Run, attacked: Run, run: Run, data: FederatedData
) -> tuple[bool | None, str]:
    """Compare a backdoor's success rate in the two runs with the plain mean, and add that in the assessed ``run``."""
    before = measure_backdoor(backdoor, clean, data)
    after = measure_backdoor(backdoor, attacked, data)
    if math.isnan(before) or math.isnan(after):
        return None, (
            "the backdoor's success rate needs a learner that predicts, a complete global model, and test examples to which"
            " it applies"
        )

    evidence = f"the backdoor's success rate is {after:.3f} with the attack and {before:.3f} without"
    if run is not attacked:
        evidence += f", against {measure_backdoor(backdoor, run, data):.3f} with this run's aggregation"
    return is_backdoored(before, after), evidence


def measure_backdoor(backdoor: BackdoorAttack, run: Run, data: FederatedData) -> float:
    """Return a backdoor's attack success rate on the test set with a run's final model; NaN if it cannot be measured."""
    learner = run.plan.learner
    if run.params is None or not isinstance(learner, SupportsPredict) or not len(data.central_test):
        return math.nan
    if not is_self_contained(run.plan, run.params):  # the server's copies of personal layers were never trained
        return math.nan
    return backdoor.success(run.plan.learner, run.params, data.central_test)
