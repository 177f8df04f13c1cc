"""The choice of the points of a survival curve, so that ``min_rows`` events lie between any two that are shown.

The points are taken in the order in which a reader needs them: the last reported time, the times of the risk table, and then
all others. Each is kept if it is far enough from those that were kept before it.

A cumulative incidence can be subtracted from the curve of all causes, and from that of the competing cause. So its points are
among those that the former would have, and the rule that chooses them treats both causes alike.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple, final

import numpy as np

from hansa.analytics.table import Table
from hansa.core.disclosure import Criteria, Support
from hansa.core.tensor import Array
from hansa.presentation.risk_table import choose_columns

TRANSITIONS: Final = ("event", "competing event", "censoring", "entry")
"""What can happen to a row between two times."""
_MAX_TABLE_TIMES: Final = 13
"""With at most this many times, such as each month of a year, the answer as a whole is the risk table."""
_DECIMALS: Final = 6
"""Counts are compared at this precision, because they may be sums of fractions of people."""


def list_table_times(times: Sequence[float]) -> list[int]:
    """Return the indices of the reported times that always get a number at risk, in increasing order."""
    if len(times) <= _MAX_TABLE_TIMES:
        return list(range(len(times)))
    return sorted({0, *choose_columns(times), len(times) - 1})


class _CauseSteps(NamedTuple):
    """The people with one kind of event in each step: those of one group, and those of all groups, shape (groups, times)."""

    in_group: Array
    by_group: Array


@final
@dataclass(frozen=True)
class CurvePoints(Support[Table]):
    """The points of the groups' curves. The finding has the masks of a ``curve_checks.Thinning``.

    Args:
        times: the reported times.
        n_groups: the number of curves.
        count: returns, by group and time, the people at risk, and those with each of ``TRANSITIONS`` since the time before.
        has_competing: whether the curves are cumulative incidences.
    """

    times: Sequence[float]
    n_groups: int
    count: Callable[[Table], Array]
    has_competing: bool

    @property
    def tally_shape(self) -> tuple[int, ...]:
        return (1 + len(TRANSITIONS), self.n_groups, len(self.times))

    def tally(self, source: Table) -> Array:
        return self.count(source)

    def assess(self, tally: Array, criteria: Criteria) -> Array:
        finding = self.pass_all()
        for group, counts in enumerate(tally.swapaxes(0, 1)):
            for mask, points in zip(finding, self.choose_points(counts, tally, criteria), strict=True):
                mask[group, points] = True

        finding[:2] = ~finding[:2]
        return finding

    def choose_points(self, counts: Array, tally: Array, criteria: Criteria) -> tuple[list[int], list[int], list[int]]:
        """Return the points at which one group has an exact estimate, those with counts, and those with a rounded estimate."""
        table_times = list_table_times(self.times)
        at_risk, events, competing, censored, entered = counts
        event_steps = _CauseSteps(events, tally[1])
        competing_steps = _CauseSteps(competing, tally[2])
        combined_steps = _CauseSteps(events + competing, tally[1] + tally[2])

        def thin_curve(points: Sequence[int], *causes: _CauseSteps) -> list[int]:
            # The end of a flat stretch would tell the time of the next event. That a curve starts at 1 tells nothing.
            steps = np.column_stack([cause.in_group for cause in causes])
            may_be_flat = (np.array(self.times) <= 0) & (steps.sum(axis=1).cumsum().round(_DECIMALS) == 0)
            if not criteria.hide_empty_cells:
                rounded = steps.round(_DECIMALS)
                has_small_step = ((rounded > 0) & (rounded < criteria.min_rows)).any()
                may_be_flat[table_times if has_small_step else slice(None)] = True

            by_group = np.stack([cause.by_group for cause in causes], axis=-1).cumsum(axis=1)
            shows_inner_zeros = criteria.hide_empty_cells and not criteria.hide_inner_zeros
            risk_table = {point: by_group[:, point] for point in table_times} if shows_inner_zeros else {}
            return _keep_apart(points, steps.cumsum(axis=0), may_be_flat, criteria.min_rows, risk_table)

        candidates = _rank_points(table_times, has_enough_at_risk=np.rint(at_risk) >= criteria.min_rows)
        on_curve = thin_curve(candidates, combined_steps)
        cumulative = np.column_stack([events + competing, censored, entered]).cumsum(axis=0)
        with_counts = _keep_apart(on_curve, cumulative, np.ones(len(events), bool), criteria.min_rows, {})
        if not self.has_competing:
            return on_curve, with_counts, []

        # A few competing events should not cost the estimates that a paper reports, so those are rounded instead.
        exact = thin_curve(on_curve, event_steps, competing_steps)
        wanted = thin_curve([point for point in candidates if point in table_times], event_steps)
        return exact, sorted({*with_counts} & {*exact}), sorted({*wanted} - {*exact})

    def pass_all(self) -> Array:
        return np.zeros((3, self.n_groups, len(self.times)), bool)


@final
@dataclass(frozen=True)
class FigurePoints(Support[Table]):
    """The points of the curves in a figure: those of the table, and as many other times as keep their distance from these.

    The finding is the mask of the omitted points, shape (groups, times).

    Args:
        reported: the support of the table.
        fine: the same for all times, which include the reported ones.
    """

    reported: CurvePoints
    fine: CurvePoints

    @property
    def tally_shape(self) -> tuple[int, ...]:
        return (*self.fine.tally_shape[:-1], len(self.reported.times) + len(self.fine.times))

    def tally(self, source: Table) -> Array:
        return np.concatenate([self.reported.tally(source), self.fine.tally(source)], axis=-1)

    def assess(self, tally: Array, criteria: Criteria) -> Array:
        is_omitted = ~self.pass_all()
        for group in range(self.fine.n_groups):
            is_omitted[group, self._choose_points(tally, group, criteria)] = False
        return is_omitted

    def _choose_points(self, tally: Array, group: int, criteria: Criteria) -> list[int]:
        reported_tally, fine_tally = np.split(tally, [len(self.reported.times)], axis=-1)
        at_risk, events, competing = fine_tally[:3, group]
        positions = np.searchsorted(self.fine.times, self.reported.times)

        def add_points(table: CurvePoints, candidates: Sequence[int], *causes: Array) -> list[int]:
            in_table, _, _ = table.choose_points(reported_tally[:, group], reported_tally, criteria)
            cumulative = np.column_stack(causes).cumsum(axis=0)
            never_flat = np.zeros(len(events), bool)
            return _keep_apart(candidates, cumulative, never_flat, criteria.min_rows, {}, positions[in_table].tolist())

        is_candidate = np.rint(at_risk) >= criteria.min_rows
        is_candidate[positions] = False
        candidates = np.flatnonzero(is_candidate).tolist()

        of_all_causes = replace(self.reported, has_competing=False)
        points = add_points(of_all_causes, [*candidates[-1:], *candidates], events + competing)
        if not self.reported.has_competing:
            return points
        return add_points(self.reported, [point for point in points if is_candidate[point]], events, competing)

    def pass_all(self) -> Array:
        return np.zeros((self.fine.n_groups, len(self.fine.times)), bool)


def _rank_points(table_times: Sequence[int], has_enough_at_risk: Array) -> list[int]:
    """Return all points, the most wanted first. One with too few rows at risk is suppressed anyway, and must displace none."""
    in_table = [point for point in table_times if has_enough_at_risk[point]]
    on_curve = np.flatnonzero(has_enough_at_risk).tolist()
    ranked = [*in_table[-1:], *in_table, *on_curve[-1:], *on_curve, *range(len(has_enough_at_risk))]
    return list(dict.fromkeys(ranked))


def _keep_apart(
    candidates: Sequence[int],
    cumulative: Array,
    may_be_flat: Array,
    min_rows: int,
    risk_table: Mapping[int, Array],
    settled: Sequence[int] = (),
) -> list[int]:
    """Return the candidates whose counts differ by ``min_rows`` from zero and from those of each one that was kept before.

    Args:
        candidates: the points, the most wanted first.
        cumulative: the counts up to each point, shape (points, kinds of counts).
        may_be_flat: the mask of the points at which a difference of zero passes too.
        min_rows: the least difference.
        risk_table: for some points, the counts of all groups, shape (groups, kinds of counts). A difference of zero between
            two of them passes if another group has ``min_rows`` there, which makes it an inner zero of that table.
        settled: the points that are kept in any case, with which the result begins.
    """
    chosen_points = list(settled)
    in_time_order = sorted(settled)
    for point in candidates:
        position = bisect(in_time_order, point)
        neighbours = in_time_order[max(position - 1, 0) : position + 1]
        gaps = np.vstack([cumulative[point], np.abs(cumulative[neighbours] - cumulative[point])]).round(_DECIMALS)

        may_be_zero = np.full(gaps.shape, may_be_flat[point])
        if point in risk_table:
            here = risk_table[point]
            differences = [here, *(risk_table.get(neighbour, here) - here for neighbour in neighbours)]
            may_be_zero |= np.abs(differences).max(axis=1).round(_DECIMALS) >= min_rows

        if ((gaps >= min_rows) | ((gaps == 0) & may_be_zero)).all():
            chosen_points.append(point)
            in_time_order.insert(position, point)
    return chosen_points
