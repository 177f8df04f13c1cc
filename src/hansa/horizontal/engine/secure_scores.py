"""Federated evaluation through the plan's secure sum.

A secure sum needs a vector of one shape at every site, but only the sites know which metrics there are:

1. The server marks its ``EvaluateTask`` as an offer to sum.
2. Each site answers with the outline of its evaluation, which names its metrics and says whether it consents. A
   consenting site holds its values back too, because the server could subtract them from the sum.
3. A second ``EvaluateTask`` lists the names to sum. If all sites consent, it asks for their values instead. With neither,
   it dismisses a site.

The metrics are followed in the same vector by the counts of people who stand out, and by the sites' score totals, which
replace their own AUCs. Consenting sites sum their totals too, before they are asked for their values.

If the protocol demands a minimum of people behind each total, a further sum comes first. It has the totals without the
classes, from which the server chooses the bands of the real ones; see :mod:`hansa.learners.evaluation.score_bands`.
The evaluation of a finished model has messages of its own for steps 1 and 2, and then makes the same two sums.

A site with an output checker refuses a task without an offer.
The sites trust the server to sum totals only over enough sites, and to apply their ``min_rows`` to the result.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple, final

import msgspec
import numpy as np
from msgspec.structs import replace

from hansa.aggregation.statistics.exact_sum import ExactSum, make_summation
from hansa.core.assessment import Source
from hansa.core.capabilities import get_stage_facts
from hansa.core.params import Params
from hansa.core.party import Party, broadcast
from hansa.core.pipeline import stages
from hansa.core.protocol import NOTHING, Aggregation, Withdraw
from hansa.core.protocol.role import TEST_METRICS
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms, share_of
from hansa.errors import DeadlineExpired, MessageRefused, QuorumNotReached
from hansa.horizontal.engine.scoring import NO_SCORES, EvaluateTask, request_evaluations
from hansa.learners.evaluation.metric_checks import hide_values
from hansa.learners.evaluation.outlier_counts import OutlierCounts, count_own_outliers
from hansa.learners.evaluation.pooled_totals import (
    PooledScores,
    assess_sum,
    get_common_layout,
    hides_each_site,
    list_replaced,
    restore_accuracy,
    select_offers,
)
from hansa.learners.evaluation.score_bands import ScoreBands, add_rank_correction, choose_bands, hide_classes
from hansa.learners.evaluation.score_totals import ScoreTotals
from hansa.learners.evaluation.site_evaluation import (
    Offer,
    Reports,
    SiteEvaluation,
    make_empty_evaluation,
    make_evaluation,
)
from hansa.learners.evaluation.site_metrics import compute_means, is_unweighted, list_poolable, tabulate
from hansa.learners.evaluation.site_totals import SiteTotals, add_open_totals, match_weights
from hansa.learners.metrics import TOTAL_WEIGHT, find_metric_name

if TYPE_CHECKING:
    from hansa.horizontal.engine.packed_totals import Packing

_OFFER: Final = "@sum-offer"
_REQUEST: Final = "@sum-request"
_PACKING: Final = "@sum-totals"
_DESTINATIONS: Final = "@sum-bands"
_RANK_OFFSETS: Final = "@sum-ranks"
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


def list_score_summands(aggregation: Aggregation[Any, Any]) -> tuple[str, ...]:
    """Return what the evaluation adds to a server's :attr:`~hansa.core.protocol.Role.summands`."""
    return (TEST_METRICS,) if can_sum_scores(aggregation) else ()


def offer_sum(task: EvaluateTask, seconds: float) -> EvaluateTask:
    """Return the task with an offer to sum. ``seconds`` is the timeout of the evaluation, and again of a sum."""
    return replace(task, shared={**task.shared, _OFFER: Tensor(np.array([seconds], np.float64))})


async def require_offer(me: Party, server: str, task: EvaluateTask, aggregation: Aggregation[Any, Any]) -> None:
    """Refuse a task that asks a checked site for its own metrics, although the plan sums them securely.

    Raises:
        MessageRefused: the task has no offer to sum.
    """
    if _OFFER in task.shared or me.data.output_checker is None or not can_sum_scores(aggregation):
        return

    await me.send(server, Withdraw(task.round, NO_SCORES))
    raise MessageRefused("the server asks for this site's metrics outside the plan's secure sum")


def is_sum_request(task: EvaluateTask) -> bool:
    """Return whether a task is the second one of an evaluation, which has no model."""
    return _REQUEST in task.shared


@final
@dataclass(frozen=True)
class _Request:
    """What the second task asks of a site.

    Args:
        names: the entries to sum.
        parties: the number of sites in the sum; 0 if there is none.
        is_unweighted: whether these count equally.
        is_open: whether all consent, and are asked for their values.
        counts_outliers: whether the sum has the :class:`OutlierCounts`.
        hides_classes: whether this is the earlier sum, which has only the totals without their classes.
        rank_sums: the number of the sums of rank offsets, which follow the outliers.
        has_matrix: whether totals in bands keep their confusion matrix.
        omits_within_sites: whether they lose their sums for the score within sites.
        row_counts: the number of the counts of rows that the evaluation of a finished model adds, before the rank offsets.
    """

    names: Sequence[str] = ()
    parties: int = 0
    is_unweighted: bool = False
    is_open: bool = False
    counts_outliers: bool = False
    hides_classes: bool = False
    rank_sums: int = 0
    has_matrix: bool = False
    omits_within_sites: bool = False
    row_counts: int = 0

    @property
    def n_terms(self) -> int:
        """The number of terms that precede the totals."""
        if self.hides_classes:
            return 0

        outlier_terms = len(OutlierCounts._fields) if self.counts_outliers else 0
        return 3 * len(self.names) + outlier_terms + self.row_counts + self.rank_sums

    @staticmethod
    def from_task(task: EvaluateTask) -> _Request:
        return _Request(**json.loads(task.shared[_REQUEST].array.tobytes()))

    def to_task(self, number: int, packing: Packing | None = None, bands: ScoreBands | None = None) -> EvaluateTask:
        shared = {_REQUEST: Tensor(np.frombuffer(json.dumps(vars(self)).encode(), np.uint8))}
        if packing is not None:
            shared[_PACKING] = Tensor(np.frombuffer(msgspec.json.encode(packing), np.uint8))
        if bands is not None:
            shared[_DESTINATIONS] = Tensor(bands.destinations)
            shared[_RANK_OFFSETS] = Tensor(bands.rank_offsets)
        return EvaluateTask(number, Params.of({"none": np.zeros(1)}), shared)

    def make_sum(
        self, aggregation: Aggregation[Any, Any], task: EvaluateTask, seconds: float, packing: Packing | None
    ) -> ExactSum:
        """Return the sum. It has wide limbs, because a squared error in the target's own units can have any magnitude."""
        from hansa.aggregation.statistics.wide_sums import LIMBS  # most runs never sum their metrics

        size = self.n_terms * LIMBS
        largest = _MAX_LIMB
        if packing is not None:
            size += packing.size
            largest = packing.largest

        # Bands have enough people only with all the sites from whose scores they were chosen.
        needs_all = self.parties <= _MAX_WITHOUT_DROPOUT or self.hides_classes or _DESTINATIONS in task.shared
        quorum = 1.0 if needs_all else 0.5
        return ExactSum(
            make_summation(aggregation, Terms(1, seconds, self.parties, quorum)),
            round=task.round,
            size=size,
            parties=self.parties,
            quorum=share_of(self.parties, quorum),
            seconds=seconds,
            largest=largest,
            told=task.shared,
            integers=True,
            may_omit_recovery=True,
        )


async def send_scores(
    aggregation: Aggregation[Any, Any],
    me: Party,
    server: str,
    task: EvaluateTask,
    evaluation: SiteEvaluation,
    totals: SiteTotals | None = None,
) -> None:
    """Run a site's side: send its evaluation and totals, or hold them for the sum that the task offers."""
    if _OFFER not in task.shared:
        await me.send(server, add_open_totals(evaluation, totals))
        return

    outline = evaluation.outline()
    if totals is not None:
        offer, _ = totals.release(is_summed=True)
        outline = replace(outline, offer=offer)
    await me.send(server, outline)

    seconds = task.shared[_OFFER].array.item()
    has_contributed = False
    while True:
        try:
            # The server may first wait for the other sites, and then for the sum of the other group.
            _, next_task = await me.recv(EvaluateTask, within=3 * seconds, sender=server)
        except DeadlineExpired:
            return
        if not is_sum_request(next_task) or next_task.round % _FIRST_NUMBER != task.round:
            continue

        request = _Request.from_task(next_task)
        if not request.parties:
            break
        if request.hides_classes:
            await _contribute(aggregation, me, server, next_task, request, seconds, evaluation, totals)
            continue

        if not has_contributed:
            has_contributed = True
            await _contribute(aggregation, me, server, next_task, request, seconds, evaluation, totals)
        if request.names:
            return

    if request.is_open and not evaluation.is_pooled_only:
        answer = evaluation if has_contributed else add_open_totals(evaluation, totals)
        await me.send(server, replace(answer, round=next_task.round))


async def send_banded_totals(
    aggregation: Aggregation[Any, Any],
    me: Party,
    server: str,
    site: SiteTotals,
    row_counts: Sequence[int],
    seconds: float,
) -> None:
    """Run a site's side of :func:`sum_banded_totals`."""
    while True:
        _, task = await me.recv(EvaluateTask, within=3 * seconds, sender=server)
        request = _Request.from_task(task)
        if not request.parties:
            return

        no_metrics = make_empty_evaluation(task.round)
        await _contribute(aggregation, me, server, task, request, seconds, no_metrics, site, row_counts)
        if not request.hides_classes:
            return


async def _contribute(
    aggregation: Aggregation[Any, Any],
    me: Party,
    server: str,
    task: EvaluateTask,
    request: _Request,
    seconds: float,
    evaluation: SiteEvaluation,
    site: SiteTotals | None,
    row_counts: Sequence[int] = (),
) -> None:
    """Add a site's metrics to the requested sum, followed by its totals if the task asks for them."""
    from hansa.aggregation.statistics.wide_sums import sum_to_limbs
    from hansa.horizontal.engine.packed_totals import Packing

    try:
        report = dict(evaluation.flatten())
        packing = None
        packed = np.zeros(0)
        if _PACKING in task.shared:
            packing = msgspec.json.decode(task.shared[_PACKING].array.tobytes(), type=Packing)
            packed = np.zeros(packing.size)

        rank_sums = np.zeros(request.rank_sums)
        if packing is not None and site is not None:
            offer, totals = site.release(is_summed=True)
            # A finished model's evaluation has no metrics outside the sum, so its small sites always join.
            if totals is not None and (row_counts or _may_join(offer, sums_metrics=bool(request.names))):
                if site.min_people:
                    totals, rank_sums = _protect_totals(totals, task, request)
                packed = packing.pack(match_weights(totals, packing.layout))
                report |= site.means  # the loss then describes the same rows as the totals

        if request.is_unweighted and evaluation.examples:
            report[TOTAL_WEIGHT] = 1.0

        terms = np.zeros(0)
        if not request.hides_classes:
            outliers = count_own_outliers(me.data) if request.counts_outliers else ()
            metric_terms = tabulate(report, request.names, _MAX_VALUE).ravel()
            terms = np.concatenate([metric_terms, outliers, row_counts, rank_sums])

        limbs = sum_to_limbs(terms, np.arange(len(terms)), len(terms))
        await request.make_sum(aggregation, task, seconds, packing).contribute(me, server, np.append(limbs, packed))
    except Exception as error:
        await me.send(server, Withdraw(task.round, type(error).__name__))
        raise


def _protect_totals(totals: ScoreTotals, task: EvaluateTask, request: _Request) -> tuple[ScoreTotals, Array]:
    """Return a site's totals without their classes, or else in the server's bands, with their sums of rank offsets.

    Raises:
        MessageRefused: the server asks for neither.
    """
    if request.hides_classes:
        return hide_classes(totals, hides_weights=True), np.zeros(0)
    if _DESTINATIONS not in task.shared:
        raise MessageRefused("the server asks for the classes of single scores, although the plan sums them in bands")

    destinations = task.shared[_DESTINATIONS].array
    bands = ScoreBands(destinations, task.shared[_RANK_OFFSETS].array, request.has_matrix, request.omits_within_sites)
    return bands.apply(totals, hides_weights=True)


def _may_join(offer: Offer, *, sums_metrics: bool) -> bool:
    """Return whether a site adds its totals. If the others' metrics are named, a small site's would be the difference."""
    return sums_metrics or not offer.is_small


async def decline_sum(me: Party, server: str, task: EvaluateTask) -> None:
    """Withdraw from a requested sum, so that the server stops waiting. A dismissal needs no answer."""
    if task.round >= _FIRST_NUMBER:
        await me.send(server, Withdraw(task.round, NO_SCORES))


async def dismiss(me: Party, sites: Sequence[str], round: int) -> None:
    """Tell sites that no sum follows."""
    await broadcast(me, sites, _Request().to_task(round))


async def request_values(me: Party, sites: Sequence[str], round: int, seconds: float) -> dict[str, SiteEvaluation]:
    """Return the evaluations of sites that have answered an offer, and that all consent."""
    return await request_evaluations(me, sites, _Request(is_open=True).to_task(_FIRST_NUMBER + round), seconds)


class SummedScores(NamedTuple):
    """The result of a secure sum.

    Args:
        joint: the sites' results together, in a learner's form.
        covered: the outlines of the sites that it covers.
        scores: their pooled scores, if they have totals.
        outliers: their counts of people who stand out, if the sum has those.
    """

    joint: dict[str, float]
    covered: Reports
    scores: PooledScores | None = None
    outliers: OutlierCounts | None = None


async def sum_scores(
    aggregation: Aggregation[Any, Any],
    me: Party,
    sites: Sequence[str],
    reports: Reports,
    round: int,
    seconds: float,
    source: Source,
    *,
    min_people: int = 0,
) -> SummedScores:
    """Sum the metrics and the totals of the ``sites`` that have answered an offer with these ``reports``.

    Unless ``min_people`` is 0, the classes are counted only in bands of scores with that many people.

    Raises:
        QuorumNotReached: too few of them took part.
    """
    offers = _select_summable(reports, sums_metrics=True)
    reports = dict(reports)
    for site, offer in offers.items():
        reports[site] = _add_offered_means(reports[site], offer)

    replaced = list_replaced(offers)
    poolable = list_poolable(reports, len(me.roster["client"]))
    names = [name for name in poolable if find_metric_name(name, poolable) not in replaced]
    if not names:
        await dismiss(me, sites, round)
        return SummedScores({}, reports)

    min_sites = _count_needed(aggregation)
    if len(sites) < min_sites:
        await dismiss(me, sites, round)
        raise QuorumNotReached(f"their secure sum needs {min_sites} parties, and {len(sites)} evaluated")

    counts_outliers = source == "parties"
    request = _Request(names, len(sites), is_unweighted(reports), counts_outliers=counts_outliers)
    terms, covered, scores = await _collect(
        aggregation, me, sites, reports, offers, request, round, seconds, source, min_people
    )

    metric_terms, outlier_terms = np.split(terms, [3 * len(names)])
    outliers = OutlierCounts(*map(int, np.nan_to_num(outlier_terms))) if counts_outliers else None

    table = metric_terms.reshape(3, -1)
    joint = compute_means(table, names, digits=None)
    joint[TOTAL_WEIGHT] = float(table[1, names.index("examples")])

    if scores is not None:
        if not scores.assessment.rows and any(offer.is_small for offer in offers.values()):
            return SummedScores({}, covered, outliers=outliers)
        joint |= scores.metrics
        if scores.offers.keys() == covered.keys():
            scores = restore_accuracy(scores, {"": joint})

    # After a dropout, an entry may be that of a single site.
    kept = [*list_poolable(covered, len(me.roster["client"])), "examples", TOTAL_WEIGHT]
    return SummedScores({name: joint[name] for name in kept if name in joint}, covered, scores, outliers)


def _add_offered_means(outline: SiteEvaluation, offer: Offer) -> SiteEvaluation:
    """Return a site's outline with the means that it adds to a sum of totals, even if it withholds them otherwise."""
    names = [name for name in offer.means if name != "examples"]
    means = make_evaluation(outline.round, hide_values(dict.fromkeys(names, 0.0)), examples=1)

    metrics = hide_values({**outline.metrics, **means.metrics})
    return replace(outline, metrics=metrics, sums=outline.sums | means.sums, examples=1)


async def sum_totals(
    aggregation: Aggregation[Any, Any],
    me: Party,
    sites: Sequence[str],
    reports: Reports,
    round: int,
    seconds: float,
    source: Source,
    *,
    min_people: int = 0,
) -> PooledScores | None:
    """Sum only the totals of consenting sites, which then wait on. Arguments and errors are as for :func:`sum_scores`."""
    offers = _select_summable(reports, sums_metrics=False)
    if not offers or len(sites) < _count_needed(aggregation):
        return None

    request = _Request(parties=len(sites))
    _, _, scores = await _collect(aggregation, me, sites, reports, offers, request, round, seconds, source, min_people)
    return scores


async def sum_banded_totals(
    aggregation: Aggregation[Any, Any],
    me: Party,
    offers: Mapping[str, Offer],
    round: int,
    seconds: float,
    *,
    min_people: int,
    n_row_counts: int,
) -> tuple[ScoreTotals, list[int]]:
    """Return the totals of all sites with these ``offers`` in bands of ``min_people``, and the sums of their counts of rows.

    Raises:
        QuorumNotReached: a site dropped out, or all together have too few people.
    """
    request = _Request(parties=len(offers), row_counts=n_row_counts)
    terms, totals, _ = await _run_sums(aggregation, me, list(offers), offers, request, round, seconds, min_people)

    assert totals is not None, "there are offers"
    return totals, [int(count) for count in terms]


async def sum_scores_without_classes(
    aggregation: Aggregation[Any, Any],
    me: Party,
    offers: Mapping[str, Offer],
    round: int,
    seconds: float,
    *,
    n_row_counts: int,
) -> tuple[ScoreTotals, list[int]]:
    """Do as :func:`sum_banded_totals` does, but return the totals of its first sum. The second has only the counts."""
    sites = list(offers)
    request = _Request(parties=len(sites), row_counts=n_row_counts)
    hidden = await _sum_hidden(aggregation, me, sites, request, round, seconds, _choose_packing(offers, len(sites)))

    terms, _, contributors = await _run_sums(aggregation, me, sites, {}, request, round, seconds, min_people=0)
    if len(contributors) < len(sites):
        raise QuorumNotReached(f"only {len(contributors)} of {len(sites)} sites stayed for their secure sum")
    return hidden, [int(count) for count in terms]


def _count_needed(aggregation: Aggregation[Any, Any]) -> int:
    return max(get_stage_facts(stage).min_parties for stage in stages(aggregation))


def _select_summable(reports: Reports, *, sums_metrics: bool) -> dict[str, Offer]:
    """Return the offers whose totals are to be summed; none if the sum would expose a site."""
    offers = select_offers(reports)
    joining = {site: offer for site, offer in offers.items() if _may_join(offer, sums_metrics=sums_metrics)}
    return joining if hides_each_site(joining.values()) else {}


async def _collect(
    aggregation: Aggregation[Any, Any],
    me: Party,
    sites: Sequence[str],
    reports: Reports,
    offers: Mapping[str, Offer],
    request: _Request,
    round: int,
    seconds: float,
    source: Source,
    min_people: int,
) -> tuple[Array, Reports, PooledScores | None]:
    """Run a sum, and return the terms of the metrics and the outliers, the contributors' reports and the pooled scores."""
    terms, totals, contributors = await _run_sums(aggregation, me, sites, offers, request, round, seconds, min_people)

    covered = {site: reports[site] for site in contributors if site in reports}
    if totals is None:
        return terms, covered, None

    remaining = {site: offers[site] for site in contributors if site in offers}
    if not hides_each_site(remaining.values()):
        raise QuorumNotReached(f"only {len(remaining)} of the sites with test rows stayed for their secure sum")

    return terms, covered, assess_sum(totals, remaining, len(covered), source)


async def _run_sums(
    aggregation: Aggregation[Any, Any],
    me: Party,
    sites: Sequence[str],
    offers: Mapping[str, Offer],
    request: _Request,
    round: int,
    seconds: float,
    min_people: int,
) -> tuple[Array, ScoreTotals | None, list[str]]:
    """Run a request's sum, after the one that chooses any bands, and return its terms, totals and contributors."""
    packing = _choose_packing(offers, len(sites)) if offers else None

    bands = None
    if packing is not None and min_people:
        min_people = max(min_people, *(offer.min_rows for offer in offers.values()))
        hidden = await _sum_hidden(aggregation, me, sites, request, round, seconds, packing)
        if hidden.people < min_people:
            await dismiss(me, sites, round)
            raise QuorumNotReached(f"the sites together hold out fewer than {min_people} people")

        bands = choose_bands(hidden, min_people)
        request = dataclasses.replace(
            request,
            rank_sums=len(bands.destinations),
            has_matrix=bands.has_matrix,
            omits_within_sites=bands.omits_within_sites,
        )

    task = request.to_task(_FIRST_NUMBER + round, packing, bands)
    all_terms, packed, contributors = await _run_sum(aggregation, me, sites, request, task, seconds, packing)
    terms, rank_sums = np.split(all_terms, [len(all_terms) - request.rank_sums])

    if packing is None:
        return terms, None, contributors

    totals = packing.unpack(packed)
    if bands is not None:
        add_rank_correction(totals, rank_sums, hides_weights=True)
    return terms, totals, contributors


def _choose_packing(offers: Mapping[str, Offer], n_sites: int) -> Packing:
    from hansa.horizontal.engine.packed_totals import choose_packing

    max_rows = sum(offer.max_rows for offer in offers.values())
    return choose_packing(get_common_layout(offers), max_rows, n_sites)


async def _sum_hidden(
    aggregation: Aggregation[Any, Any],
    me: Party,
    sites: Sequence[str],
    request: _Request,
    round: int,
    seconds: float,
    packing: Packing,
) -> ScoreTotals:
    """Run the sum that precedes a request's own, and return the totals without their classes."""
    first_request = dataclasses.replace(request, hides_classes=True)
    first_task = first_request.to_task(2 * _FIRST_NUMBER + round, packing)
    _, packed, _ = await _run_sum(aggregation, me, sites, first_request, first_task, seconds, packing)
    return packing.unpack(packed)


async def _run_sum(
    aggregation: Aggregation[Any, Any],
    me: Party,
    sites: Sequence[str],
    request: _Request,
    task: EvaluateTask,
    seconds: float,
    packing: Packing | None,
) -> tuple[Array, Array, list[str]]:
    """Send a request's task, and return the sum's terms, its packed totals and its contributors."""
    from hansa.aggregation.statistics.wide_sums import LIMBS, from_limbs

    await broadcast(me, sites, task)
    vector, contributors, _ = await request.make_sum(aggregation, task, seconds, packing).collect(me, sites, NOTHING)

    limbs, packed = np.split(vector, [request.n_terms * LIMBS])
    return from_limbs(limbs), packed, contributors
