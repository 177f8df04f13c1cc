"""The evaluation of a finished model by subgroup, after the sites have offered their totals.

With a secure sum, the steps are these:

1. Each site names the values of the column that at least ten of its people have.
2. The sites sum their histograms of all scores without the classes, and rough counts of the people with each value. From these,
   the server chooses bands of ten people, and the subgroups; see :mod:`hansa.learners.evaluation.subgroups`.
3. The sites move each score to its band, because a subgroup's exact scores would show who belongs to it. Each subgroup then
   has the two sums of an evaluation, in which its bands grow until they hold ten of its own people.

A site that evaluates alone chooses the subgroups and their bands itself. In both cases, each total of outcomes is that of one
band of one subgroup. These do not overlap, so no difference of totals covers fewer than ten people.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

import numpy as np
from msgspec import structs

from hansa.core.assessment import Assessment
from hansa.core.examples import RowProblems
from hansa.core.party import Party, broadcast
from hansa.core.patterns.phase import at_least, gather
from hansa.core.protocol import Aggregation, Numbered
from hansa.core.tensor import Array, Tensor
from hansa.errors import QuorumNotReached
from hansa.horizontal.engine.secure_scores import send_banded_totals, sum_banded_totals, sum_scores_without_classes
from hansa.learners.evaluation import pooled_totals
from hansa.learners.evaluation.score_bands import MIN_PEOPLE, ScoreBands, choose_bands, hide_classes
from hansa.learners.evaluation.score_totals import ScoreTotals
from hansa.learners.evaluation.site_evaluation import Offer, SiteEvaluation
from hansa.learners.evaluation.site_totals import SiteTotals, restore_cells
from hansa.learners.evaluation.subgroups import (
    UNNAMED,
    GroupedScores,
    Grouping,
    add_subgroups,
    add_up_subgroups,
    choose_grouping,
    list_frequent_values,
)

_COUNT_UNIT: Final = 5
"""A site counts a value's people in whole multiples of this, so that the server gets no exact count of a few people."""
_FIRST_SUBGROUP_ROUND: Final = 2


class SubgroupValues(Numbered, frozen=True):
    """A site's frequent values of the column, or the server's union of them."""

    tag = "hansa.subgroup-values/1"
    discloses = "the values of one column that at least ten people have at one party"

    values: list[str]


class SumSubgroups(Numbered, frozen=True):
    """The server's subgroups, and the ``destinations`` of its bands of all scores."""

    tag = "hansa.sum-subgroups/1"
    discloses = "which values of one column form subgroups, and the bands of all parties' scores"

    grouping: Grouping
    destinations: Tensor


class OpenSubgroups(Numbered, frozen=True):
    """The totals of each subgroup at a site that evaluates alone."""

    tag = "hansa.open-subgroups/1"
    discloses = (
        "for each subgroup of one party, its value, and its counts of scores by class in groups of at least ten people, or"
        " its sums of errors"
    )

    grouping: Grouping
    evaluations: list[SiteEvaluation]


class _Tally(NamedTuple):
    """What the sites add up for one value of the column.

    Args:
        units: its people divided by :data:`_COUNT_UNIT`, which each site rounds down.
        sites: the sites that have anybody with the value, even if their rules withhold these people's totals.
        large_sites: the sites that release the totals of at least their own ``min_rows`` such people.
    """

    units: int
    sites: int
    large_sites: int


async def send_subgroups(
    aggregation: Aggregation[Any, Any],
    me: Party,
    server: str,
    site: SiteTotals,
    scored: GroupedScores,
    problems: RowProblems,
    seconds: float,
) -> None:
    """Run a site's side of :func:`sum_subgroups`. ``site`` has the totals of all its ``scored`` rows."""
    offer, _ = site.release(is_summed=True)
    await me.send(server, SubgroupValues(1, list_frequent_values(me.data, max(MIN_PEOPLE, offer.min_rows))))
    _, named = await me.recv(SubgroupValues, within=3 * seconds, sender=server)

    tallies: list[int] = []
    for mask in Grouping(named.values, "others").divide(scored.values):
        _, released = replace(site, exact=scored.sum_rows(mask)).release(is_summed=True)
        people = 0 if released is None else released.people  # a site that withholds its rows hides no other site
        tallies += _Tally(people // _COUNT_UNIT, int(people > 0), int(people >= offer.min_rows))
    await send_banded_totals(aggregation, me, server, site, [*problems, *tallies], seconds)

    _, task = await me.recv(SumSubgroups, within=3 * seconds, sender=server)
    for mask in task.grouping.divide(scored.values):
        totals = _move_to_bands(scored.sum_rows(mask), task.destinations.array)
        await send_banded_totals(aggregation, me, server, replace(site, exact=totals), [0], seconds)


def _move_to_bands(totals: ScoreTotals, destinations: Array) -> ScoreTotals:
    """Return a subgroup's totals in the bands of all scores, without the confusion matrix, which would cut across them."""
    banded, _ = ScoreBands(destinations, np.zeros(destinations.shape), has_matrix=False).apply(totals)
    return banded


async def sum_subgroups(
    aggregation: Aggregation[Any, Any], me: Party, offers: Mapping[str, Offer], column: str, seconds: float
) -> tuple[pooled_totals.PooledScores, RowProblems]:
    """Return the scores of all sites with their subgroups, and the sum of their problems.

    Raises:
        QuorumNotReached: a site dropped out, or all together have too few people.
    """
    sites = list(offers)
    min_people = max(MIN_PEOPLE, *(offer.min_rows for offer in offers.values()))
    answers = await _gather_all(me, SubgroupValues, sites, seconds)
    values = sorted({value for answer in answers for value in answer.values} - {UNNAMED})
    await broadcast(me, sites, SubgroupValues(1, values))

    n_problems = len(RowProblems._fields)
    n_counts = n_problems + (len(values) + 1) * len(_Tally._fields)
    hidden, counts = await sum_scores_without_classes(aggregation, me, offers, 1, seconds, n_row_counts=n_counts)
    if hidden.people < min_people:
        raise QuorumNotReached(f"the sites together hold out fewer than {min_people} people")

    rows = np.reshape(counts[n_problems:], (-1, len(_Tally._fields))).tolist()
    tallies = {value: _Tally(*row) for value, row in zip([*values, UNNAMED], rows, strict=True)}
    sizes = {value: tally.units for value, tally in tallies.items() if tally.sites}
    grouping = choose_grouping(sizes, lambda some: _can_stand([tallies[value] for value in some], offers, min_people))
    await broadcast(me, sites, SumSubgroups(1, grouping, Tensor(choose_bands(hidden, min_people).destinations)))

    parts = []
    for round, _ in enumerate(grouping.names, _FIRST_SUBGROUP_ROUND):
        part, _ = await sum_banded_totals(
            aggregation, me, offers, round, seconds, min_people=min_people, n_row_counts=1
        )
        parts.append(part)

    pooled = _assess(parts, offers, column, grouping)
    if pooled.totals.rows < hidden.rows:
        caveat = "some sites have left out their rows of a subgroup, because they have too few"
        if hidden.layout.horizon is not None:
            caveat += ", or follow none of them up to the horizon"
        pooled = replace(pooled, assessment=_add_caveat(pooled.assessment, caveat))
    return pooled, RowProblems(*counts[:n_problems])


def _can_stand(tallies: Sequence[_Tally], offers: Mapping[str, Offer], min_people: int) -> bool:
    """Return whether some values together surely have enough people, and hide each site as the whole must."""
    people = sum(max(tally.units * _COUNT_UNIT, tally.sites) for tally in tallies)
    sites = max(tally.sites for tally in tallies)
    large_sites = max(tally.large_sites for tally in tallies)

    has_enough_sites = sites >= max(offer.min_parties for offer in offers.values())
    hides_each_site = large_sites >= 2 or sites > max(offer.min_rows for offer in offers.values())
    return people >= min_people and has_enough_sites and hides_each_site


def make_open_subgroups(
    site: SiteTotals, scored: GroupedScores, release: Callable[[SiteTotals], SiteEvaluation]
) -> OpenSubgroups:
    """Return the subgroups of a site that evaluates alone. ``release`` gives what the server may read of some totals."""
    offer, _ = site.release(is_summed=False)
    min_people = max(MIN_PEOPLE, offer.min_rows)
    if site.exact.people < min_people:
        return OpenSubgroups(1, Grouping([]), [])

    destinations = choose_bands(hide_classes(site.exact), min_people).destinations

    def release_part(totals: ScoreTotals) -> SiteEvaluation:
        return release(replace(site, exact=_move_to_bands(totals, destinations)))

    grouping = scored.choose_own_grouping(lambda totals: bool(release_part(totals).cells))
    return OpenSubgroups(1, grouping, [release_part(scored.sum_rows(mask)) for mask in grouping.divide(scored.values)])


async def read_open_subgroups(me: Party, site: str, column: str, seconds: float) -> pooled_totals.PooledScores | None:
    """Return the scores of the only site with its subgroups; None if its rules allow no result."""
    (answer,) = await _gather_all(me, OpenSubgroups, [site], seconds)

    parts = []
    offers = {}
    for evaluation in answer.evaluations:
        offers = pooled_totals.select_offers({site: evaluation})
        totals = restore_cells(dict(evaluation.cells), offers[site].layout) if offers else None
        if totals is None:
            return None
        parts.append(totals)

    return _assess(parts, offers, column, answer.grouping) if parts else None


def _assess(
    parts: Sequence[ScoreTotals], offers: Mapping[str, Offer], column: str, grouping: Grouping
) -> pooled_totals.PooledScores:
    pooled = pooled_totals.assess_sum(add_up_subgroups(parts), offers, len(offers), "parties")
    whole = pooled.assessment
    if len(parts) > 1 and pooled.totals.layout.classes:
        whole = _add_caveat(whole, "the overall AUC is approximate, because it follows from the subgroups' bands")

    results = []
    for part in parts:
        result = pooled_totals.assess_sum(part, offers, len(offers), "parties").assessment
        own_caveats = [caveat for caveat in result.caveats if caveat not in whole.caveats]
        results.append(structs.replace(result, sites=0, caveats=own_caveats))

    return replace(pooled, assessment=add_subgroups(whole, column, grouping, parts, results))


def _add_caveat(assessment: Assessment, caveat: str) -> Assessment:
    return structs.replace(assessment, caveats=[*assessment.caveats, caveat])


async def _gather_all[Answer: Numbered](
    me: Party, kind: type[Answer], sites: Sequence[str], seconds: float
) -> list[Answer]:
    answers: dict[str, Answer] = {}
    until = me.now() + seconds
    await gather(me, (kind,), sites, round=1, until=until, take=answers.__setitem__, has_quorum=at_least(len(sites)))
    if len(answers) < len(sites):
        raise QuorumNotReached(f"{len(answers)} of {len(sites)} sites described their subgroups", party=me.name)
    return list(answers.values())
