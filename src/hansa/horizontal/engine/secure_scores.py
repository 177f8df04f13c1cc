"""Federated evaluation through the plan's secure sum, for sites that do not consent to output per site.

A secure sum needs a vector of one shape at every site, but only the sites know which metrics there are:

1. The server marks its ``EvaluateTask`` as an offer to sum.
2. Each site answers with only the names of its metrics, and says whether it consents. A consenting site holds its values
   back too, because the server could subtract them from the sum.
3. A second ``EvaluateTask`` lists the names to sum. If all sites consent, it asks for their values instead. With neither,
   it dismisses a site.

The sites trust the server to make the offer, because one that serves machines of 0.4.0 cannot.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np
from msgspec.structs import replace

from hansa.aggregation.statistics.exact_sum import ExactSum, make_summation
from hansa.core.capabilities import get_stage_facts
from hansa.core.params import Params
from hansa.core.party import Party, broadcast
from hansa.core.pipeline import stages
from hansa.core.protocol import NOTHING, Aggregation, Withdraw
from hansa.core.tensor import Tensor
from hansa.core.terms import Terms, share_of
from hansa.errors import DeadlineExpired, QuorumNotReached
from hansa.horizontal.engine.scoring import NO_SCORES, EvaluateTask, Scores, is_unweighted, request_scores
from hansa.learners.evaluation.metric_checks import release_names
from hansa.learners.evaluation.metric_distribution import TOTAL_WEIGHT
from hansa.learners.evaluation.site_metrics import POOLED_ONLY, Reports, compute_means, list_poolable, tabulate

_OFFER: Final = "@sum-offer"
_REQUEST: Final = "@sum-request"
_FIRST_NUMBER: Final = 2**30
"""The sums of metrics are numbered from here, so that a late message of a training round cannot pass for one of theirs."""
_MAX_VALUE: Final = 1e70
_MAX_LIMB: Final = 2.0**40
_MAX_WITHOUT_DROPOUT: Final = 3
"""A secure sum of up to this many sites needs all of them."""


def can_sum_scores(aggregation: Aggregation[Any, Any]) -> bool:
    """Return whether an aggregation has ``secure_sum``. The other secure sums are bound to the cohort of the training."""
    if not aggregation.is_secure:
        return False

    from hansa.aggregation.secure.secagg import SecureSum  # it imports cryptography

    return any(isinstance(stage, SecureSum) for stage in stages(aggregation))


def offer_sum(task: EvaluateTask, seconds: float) -> EvaluateTask:
    """Return the task with an offer to sum. ``seconds`` is the timeout of the evaluation, and again of a sum."""
    return replace(task, shared={**task.shared, _OFFER: Tensor(np.array([seconds], np.float64))})


def is_sum_request(task: EvaluateTask) -> bool:
    """Return whether a task is the second one of an evaluation, which has no model."""
    return _REQUEST in task.shared


@final
@dataclass(frozen=True)
class _Request:
    """The entries to sum, the number of sites that are asked, whether these count equally, and whether all consent."""

    names: Sequence[str] = ()
    parties: int = 0
    is_unweighted: bool = False
    is_open: bool = False

    def to_task(self, number: int) -> EvaluateTask:
        encoded = np.frombuffer(json.dumps(vars(self)).encode(), np.uint8)
        return EvaluateTask(number, Params.of({"none": np.zeros(1)}), {_REQUEST: Tensor(encoded)})

    def make_sum(self, aggregation: Aggregation[Any, Any], task: EvaluateTask, seconds: float) -> ExactSum:
        """Return the sum. It has wide limbs, because a squared error in the target's own units can have any magnitude."""
        from hansa.aggregation.statistics.wide_sums import LIMBS  # most runs never sum their metrics

        quorum = 1.0 if self.parties <= _MAX_WITHOUT_DROPOUT else 0.5
        return ExactSum(
            make_summation(aggregation, Terms(1, seconds, self.parties, quorum)),
            round=task.round,
            size=3 * len(self.names) * LIMBS,
            parties=self.parties,
            quorum=share_of(self.parties, quorum),
            seconds=seconds,
            largest=_MAX_LIMB,
            told=task.shared,
            integers=True,
            may_omit_recovery=True,
        )


async def send_scores(
    aggregation: Aggregation[Any, Any], me: Party, server: str, task: EvaluateTask, scores: Scores
) -> None:
    """Run a site's side: send its scores, or hold them for the sum that the task offers."""
    if _OFFER not in task.shared:
        await me.send(server, scores)
        return

    names_only = Scores(scores.round, release_names(scores.metrics), min(scores.examples, 1))
    await me.send(server, names_only)

    seconds = task.shared[_OFFER].array.item()
    second_task = task
    while not is_sum_request(second_task) or second_task.round % _FIRST_NUMBER != task.round:
        try:
            # The server may first wait for the other sites, and then for the sum of the other group.
            _, second_task = await me.recv(EvaluateTask, within=3 * seconds, sender=server)
        except DeadlineExpired:
            return

    request = _Request(**json.loads(second_task.shared[_REQUEST].array.tobytes()))
    if request.is_open and POOLED_ONLY not in scores.metrics:
        await me.send(server, replace(scores, round=second_task.round))
    if not request.names:
        return

    from hansa.aggregation.statistics.wide_sums import sum_to_limbs

    report = {**scores.metrics, "examples": float(scores.examples)}
    if request.is_unweighted and scores.examples:
        report[TOTAL_WEIGHT] = 1.0

    try:
        terms = tabulate(report, request.names, _MAX_VALUE).ravel()
        limbs = sum_to_limbs(terms, np.arange(len(terms)), len(terms))
        await request.make_sum(aggregation, second_task, seconds).contribute(me, server, limbs.ravel())
    except Exception as error:
        await me.send(server, Withdraw(second_task.round, type(error).__name__))
        raise


async def decline_sum(me: Party, server: str, task: EvaluateTask) -> None:
    """Withdraw from a requested sum, so that the server stops waiting. A dismissal needs no answer."""
    if task.round >= _FIRST_NUMBER:
        await me.send(server, Withdraw(task.round, NO_SCORES))


async def dismiss(me: Party, sites: Sequence[str], round: int) -> None:
    """Tell sites that no sum follows."""
    await broadcast(me, sites, _Request().to_task(round))


async def request_values(me: Party, sites: Sequence[str], round: int, seconds: float) -> dict[str, Scores]:
    """Return the scores of sites that have answered an offer, and that all consent."""
    return await request_scores(me, sites, _Request(is_open=True).to_task(_FIRST_NUMBER + round), seconds)


async def sum_scores(
    aggregation: Aggregation[Any, Any], me: Party, sites: Sequence[str], reports: Reports, round: int, seconds: float
) -> tuple[dict[str, float], Reports]:
    """Return the joint report of the ``sites`` that have answered an offer, and those of their ``reports`` that it covers.

    Raises:
        QuorumNotReached: too few of them took part.
    """
    names = list_poolable(reports, len(me.roster["client"]))
    if not names:
        await dismiss(me, sites, round)
        return {}, reports

    min_sites = max(get_stage_facts(stage).min_parties for stage in stages(aggregation))
    if len(sites) < min_sites:
        await dismiss(me, sites, round)
        raise QuorumNotReached(f"their secure sum needs {min_sites} parties, and {len(sites)} evaluated")

    request = _Request(names, len(sites), is_unweighted(reports))
    task = request.to_task(_FIRST_NUMBER + round)
    await broadcast(me, sites, task)
    limbs, contributors, _ = await request.make_sum(aggregation, task, seconds).collect(me, sites, NOTHING)

    from hansa.aggregation.statistics.wide_sums import from_limbs

    covered = {site: reports[site] for site in contributors if site in reports}
    total = from_limbs(limbs).reshape(3, -1)
    joint = compute_means(total, names, digits=None)
    joint[TOTAL_WEIGHT] = float(total[1, names.index("examples")])

    # After a dropout, an entry may be that of a single site.
    kept = {"examples", TOTAL_WEIGHT, *list_poolable(covered, len(me.roster["client"]))}
    return {name: value for name, value in joint.items() if name in kept}, covered
