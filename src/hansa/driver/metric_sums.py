"""Metrics under secure aggregation.

A secure sum needs a vector of one shape at every party, but only the parties' code knows which metrics there are. So
each party first sends their names and holds the values back. The coordinator then asks for a sum over those names.
A metric is weighted by the party's examples, unless the request adds :data:`TOTAL` to its name.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Final

from msgspec.structs import replace

from hansa.aggregation.statistics.exact_sum import ExactSum, make_summation
from hansa.core.message import Message, encode
from hansa.core.party import Party
from hansa.core.patterns.phase import at_least, gather
from hansa.core.terms import Terms
from hansa.driver.limits import Limits
from hansa.driver.messages import HeldMetrics, MetricNames, SumMetrics, wrap_bytes
from hansa.driver.replies import list_failures, require_quorum
from hansa.learners.evaluation.site_metrics import compute_means, tabulate

TOTAL: Final = ":total"
"""The suffix that asks for a metric's unweighted sum. Parties understand it only in a Flower app's run."""

_MAX_MAGNITUDE: Final = 2.0**48
"""The bound on a value times its weight. Of the sum's 96 bits, this leaves 48 for the fraction."""


def bind_to_call(call: Message) -> bytes:
    """Return the digest to which a call's sum is bound. Masks do not cancel between parties that got different calls."""
    return sha256(encode(call)).digest()


async def contribute_metrics(limits: Limits, me: Party, server: str, request: SumMetrics, held: HeldMetrics) -> None:
    """Contribute a party's held metrics to their sum."""
    metrics = dict(held.metrics)
    if limits.sums_train_metrics:  # a NaN must spoil its total, where a mean would leave the party out
        metrics |= {name + TOTAL: math.inf if math.isnan(value) else value for name, value in held.metrics.items()}

    table = tabulate(metrics, request.names, _MAX_MAGNITUDE, totals=_list_totals(request.names))
    await _make_sum(limits, me, request, held.binding).contribute(me, server, table.ravel())


def _list_totals(names: Sequence[str]) -> list[str]:
    return [name for name in names if name.endswith(TOTAL)]


async def collect_names(
    limits: Limits, me: Party, parties: Sequence[str], number: int
) -> tuple[dict[str, list[str]], dict[str, str]]:
    """Return the names of the metrics that each party holds, and the reason for each party that is missing.

    Raises:
        QuorumNotReached: too few parties answered.
    """
    names: dict[str, list[str]] = {}
    quorum = _get_terms(limits, number).min_contributions(me.roster["client"])
    arrived = await gather(
        me,
        MetricNames,
        parties,
        round=number,
        until=me.now() + limits.deadline,
        take=lambda sender, reply: names.update({sender: reply.names}),
        has_quorum=at_least(quorum),
    )
    failures = list_failures(parties, arrived.parties, arrived.refused)
    require_quorum(me, parties, failures, quorum)
    return {party: names[party] for party in parties if party not in failures}, failures


async def collect_metrics(
    limits: Limits, me: Party, names: Mapping[str, Sequence[str]], number: int, binding: bytes, digits: int | None = 9
) -> tuple[dict[str, float], list[str]]:
    """Return the pooled metrics and their contributors, given the names to ask of each party and the totals' decimals.

    Raises:
        QuorumNotReached: too few parties answered.
    """
    request = SumMetrics(number, sorted(set[str]().union(*names.values())))
    await me.send_many(list(names), request)
    total, contributors, _ = await _make_sum(limits, me, request, binding).collect(me, list(names), {})
    return compute_means(total, request.names, digits, totals=_list_totals(request.names)), contributors


def _get_terms(limits: Limits, number: int) -> Terms:
    """Return the terms of a sum: a round's cohort has training metrics, and all parties evaluate."""
    return limits.terms if number in limits.train_metrics_numbers else replace(limits.terms, cohort=None)


def _make_sum(limits: Limits, me: Party, request: SumMetrics, binding: bytes) -> ExactSum:
    terms = _get_terms(limits, request.round)
    return ExactSum(
        make_summation(limits.aggregation, terms),
        round=request.round,
        size=3 * len(request.names),
        parties=len(me.roster["client"]),  # it sets each summand's scale, so the coordinator must not choose it
        quorum=terms.min_contributions(me.roster["client"]),
        seconds=limits.deadline,
        largest=_MAX_MAGNITUDE,
        told={"call": wrap_bytes(binding), "names": wrap_bytes(json.dumps(request.names).encode())},
    )
