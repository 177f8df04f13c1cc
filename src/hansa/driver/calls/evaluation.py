"""A driver's calls ``evaluate`` and ``evaluate_locally``."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from msgspec.structs import replace

from hansa.core.examples import Examples
from hansa.core.params import Params
from hansa.core.patterns.phase import at_least, gather
from hansa.core.protocol import MAX_LISTED_PARTIES
from hansa.core.round_notes import RoundNote
from hansa.core.tensor import Array
from hansa.core.terms import share_of
from hansa.driver.calls.arguments import Settings, list_departed, prepare_settings, require_replies
from hansa.driver.coordinator import Coordinator, get_site
from hansa.driver.messages import EvaluateCall, PartyMetrics
from hansa.driver.metric_sums import bind_to_call, collect_metrics, collect_names
from hansa.driver.replies import list_failures, note_failures, require_quorum
from hansa.errors import ConfigError, QuorumNotReached
from hansa.learners.evaluation.metric_checks import accept_received
from hansa.learners.evaluation.metric_distribution import distribution
from hansa.learners.evaluation.partial_metrics import drop_metrics, find_partial_metrics
from hansa.learners.evaluation.site_evaluation import make_evaluation
from hansa.learners.metrics import WITHHELD, own_metrics, values


async def evaluate(
    coordinator: Coordinator,
    model: Params,
    parties: Sequence[str] | None,
    settings: Settings,
    per_party: Mapping[str, Settings],
) -> dict[str, Any]:
    """Run a federated evaluation, record it, and return the fields of its result."""
    limits = coordinator.limits
    roster = list(coordinator.me.roster["client"])
    if parties is None:
        parties = roster
    elif not set(parties) >= set(roster):
        require_replies(coordinator, "evaluates at some of the parties")

    scores, failures = await _collect_scores(coordinator, model, parties, settings, per_party)
    partial = _find_partial(scores)
    complete = {party: drop_metrics(own, partial) for party, own in scores.items()}
    summary = distribution(complete, own_metrics(limits.learner))
    measured = {name: values(own) for name, own in scores.items() if own["examples"]}
    names = dict.fromkeys(name for own in measured.values() for name in own)
    metrics = {name: summary[f"party_{name}"] for name in names if f"party_{name}" in summary}

    if limits.shows_replies:
        for name in parties:
            if name not in measured:
                failures.setdefault(name, "it has no test examples, or withholds its metrics")
        coordinator.record(summary, parties=measured if len(measured) <= MAX_LISTED_PARTIES else {})
    else:
        coordinator.record({f"party_{name}": value for name, value in metrics.items()})
    coordinator.add_notes(*note_failures(failures))

    return {
        "metrics": metrics,
        "examples": sum(own["examples"] for own in measured.values()),
        "failures": failures,
        "parties": measured if limits.shows_replies else None,
    }


async def send_calls(
    coordinator: Coordinator,
    model: Params,
    parties: Sequence[str],
    settings: Settings,
    per_party: Mapping[str, Settings],
) -> tuple[EvaluateCall, list[str]]:
    """Ask for an evaluation, and return the last call and the parties that got one."""
    number = _count_evaluation(coordinator)
    encoded = prepare_settings(coordinator, parties, settings, per_party, is_training=False)

    call = EvaluateCall(number, coordinator.state.rounds, model, b"")
    for name, own in encoded.items():
        if own != call.settings:
            call = replace(call, settings=own)
        await coordinator.me.send(name, call)
    return call, list(encoded)


def skip_or_raise(coordinator: Coordinator, missed: QuorumNotReached, consequence: str = "no evaluation") -> None:
    """Note that too few parties sent their metrics if the plan allows that, and otherwise end the run."""
    if not coordinator.limits.terms.skips:
        missed.set_round(coordinator.state.rounds)
        raise missed
    coordinator.add_notes(RoundNote(consequence, missed.what))


async def _collect_scores(
    coordinator: Coordinator,
    model: Params,
    parties: Sequence[str],
    settings: Settings,
    per_party: Mapping[str, Settings],
) -> tuple[dict[str, dict[str, float]], dict[str, str]]:
    """Return the parties' metrics by name, and the reason for each missing party. A secure sum has the one name ``""``."""
    me = coordinator.me
    limits = coordinator.limits
    call, asked = await send_calls(coordinator, model, parties, settings, per_party)

    try:
        if limits.shows_replies:
            scores, failures = await _gather_scores(coordinator, asked, call.round)
        else:
            names, failures = await collect_names(limits, me, asked, call.round)
            pooled, contributors = await collect_metrics(limits, me, names, call.round, bind_to_call(call))
            partial = _find_partial({party: _outline_report(names[party]) for party in contributors})
            scores = {"": drop_metrics(pooled, partial)}
            failures = list_failures(asked, contributors, failures)
    except QuorumNotReached as missed:
        skip_or_raise(coordinator, missed)
        return {}, dict.fromkeys(parties, "the evaluation was skipped")

    reported = {name: own for name, own in scores.items() if own["examples"] or WITHHELD in own}
    return reported, failures | list_departed(parties, asked)


def _find_partial(scores: Mapping[str, Mapping[str, float]]) -> set[str]:
    """Return the metrics that some party has withheld, given each party's results with its number of examples."""
    evaluations = {
        party: make_evaluation(0, accept_received(own), int(own["examples"])) for party, own in scores.items()
    }
    return find_partial_metrics(evaluations)


def _outline_report(names: Sequence[str]) -> dict[str, float]:
    """Return a report with a party's names and no values. It has no examples if the party withheld every metric."""
    has_metrics = bool(set(names) - {WITHHELD, "examples"})
    return {**dict.fromkeys(names, 0.0), "examples": float(has_metrics)}


def _count_evaluation(coordinator: Coordinator) -> int:
    """Use up one of the plan's evaluations, and return its wire number."""
    limits = coordinator.limits
    used = coordinator.state.evaluations
    if limits.is_private:
        raise ConfigError(
            "no noise covers the parties' test metrics, so they refuse to evaluate; use evaluate_locally()"
        )
    if used >= limits.evaluations:
        raise ConfigError(
            f"the driver asks for evaluation {used + 1}, but the plan allows {limits.evaluations}, and the parties would"
            " refuse it; raise [protocol] evaluations"
        )

    coordinator.update(evaluations=used + 1)
    return limits.evaluation_numbers[used]


async def _gather_scores(
    coordinator: Coordinator, parties: Sequence[str], number: int
) -> tuple[dict[str, dict[str, float]], dict[str, str]]:
    me = coordinator.me
    quorum = share_of(len(parties), coordinator.limits.terms.quorum)
    scores = {}

    def take(sender: str, reply: PartyMetrics) -> str | None:
        if not 0 <= reply.metrics.get("examples", math.nan) < math.inf:
            return "its number of examples is invalid"
        scores[sender] = dict(reply.metrics)
        return None

    until = me.now() + coordinator.limits.deadline
    arrived = await gather(me, PartyMetrics, parties, round=number, until=until, take=take, has_quorum=at_least(quorum))
    failures = list_failures(parties, arrived.parties, arrived.refused)
    require_quorum(me, parties, failures, quorum)
    return {name: scores[name] for name in parties if name in scores}, failures


async def evaluate_locally(coordinator: Coordinator, model: Params, x: Array, y: Array) -> dict[str, float]:
    """Evaluate a model on the driver's own examples."""
    me = coordinator.me
    features = x.astype(np.float32) if x.dtype.kind == "f" else x  # as the parties' data is read
    examples = Examples(features, y).at(get_site(me))

    metrics = values(await me.compute(coordinator.limits.learner.evaluate, model, examples))
    coordinator.record({f"test_{name}": value for name, value in metrics.items()})
    return metrics
