"""The choice of the points of a survival curve, so that ``min_rows`` events lie between any two that are shown.

The points are taken in the order in which a reader needs them: the last reported time, the times of the risk table, and then
all others. Each is kept if it is far enough from those that were kept before it.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, final

import numpy as np

from hansa.analytics.table import Table
from hansa.core.disclosure import Criteria, Support
from hansa.core.disclosure.suppression import find_small_cells
from hansa.core.tensor import Array
from hansa.presentation.risk_table import choose_columns

_MAX_TABLE_TIMES: Final = 13
"""With at most this many times, such as each month of a year, the answer as a whole is the risk table."""


def list_table_times(times: Sequence[float]) -> list[int]:
    """Return the indices of the reported times that always get a number at risk, in increasing order."""
    if len(times) <= _MAX_TABLE_TIMES:
        return list(range(len(times)))
    return sorted({0, *choose_columns(times), len(times) - 1})


@final
@dataclass(frozen=True)
class CurvePoints(Support[Table]):
    """The points of the groups' curves. The finding has two masks: where a curve is omitted, and where its counts are.

    Args:
        times: the reported times.
        n_groups: the number of curves.
        count: returns, by group and time, the rows at risk, and the people who have had an event, been censored and entered
            since the time before.
    """

    times: Sequence[float]
    n_groups: int
    count: Callable[[Table], Array]

    @property
    def tally_shape(self) -> tuple[int, ...]:
        return (4, self.n_groups, len(self.times))

    def tally(self, source: Table) -> Array:
        return self.count(source)

    def assess(self, tally: Array, criteria: Criteria) -> Array:
        min_rows = criteria.min_rows
        table_times = list_table_times(self.times)

        is_omitted = ~self.pass_all()
        for group, counts in enumerate(np.rint(tally).swapaxes(0, 1)):
            at_risk, events = counts[:2]
            cumulative = counts[1:].cumsum(axis=1).T

            # The end of a flat stretch would tell the time of the next event. That a curve starts at 1 tells nothing.
            may_be_flat = (np.array(self.times) <= 0) & (cumulative[:, 0] == 0)
            if not criteria.hide_empty_cells:
                may_be_flat[table_times if find_small_cells(events, min_rows).any() else slice(None)] = True

            candidates = _rank_points(table_times, has_enough_at_risk=at_risk >= min_rows)
            on_curve = _keep_apart(candidates, cumulative[:, :1], may_be_flat, min_rows)
            with_counts = _keep_apart(on_curve, cumulative, np.ones(len(events), bool), min_rows)
            is_omitted[0, group, on_curve] = False
            is_omitted[1, group, with_counts] = False
        return is_omitted

    def pass_all(self) -> Array:
        return np.zeros((2, self.n_groups, len(self.times)), bool)


def _rank_points(table_times: Sequence[int], has_enough_at_risk: Array) -> list[int]:
    """Return all points, the most wanted first. One with too few rows at risk is suppressed anyway, and must displace none."""
    in_table = [point for point in table_times if has_enough_at_risk[point]]
    on_curve = np.flatnonzero(has_enough_at_risk).tolist()
    ranked = [*in_table[-1:], *in_table, *on_curve[-1:], *on_curve, *range(len(has_enough_at_risk))]
    return list(dict.fromkeys(ranked))


def _keep_apart(candidates: Sequence[int], cumulative: Array, may_be_flat: Array, min_rows: int) -> list[int]:
    """Return the candidates whose counts differ by ``min_rows`` from zero and from those of each one that was kept before.

    Args:
        candidates: the points, the most wanted first.
        cumulative: the counts up to each point, shape (points, kinds of counts).
        may_be_flat: the mask of the points at which a difference of zero passes too.
        min_rows: the least difference.
    """
    kept = []
    in_time_order: list[int] = []
    for point in candidates:
        position = bisect(in_time_order, point)
        neighbours = in_time_order[max(position - 1, 0) : position + 1]
        gaps = np.vstack([cumulative[point], np.abs(cumulative[neighbours] - cumulative[point])])

        if ((gaps >= min_rows) | ((gaps == 0) & may_be_flat[point])).all():
            kept.append(point)
            in_time_order.insert(position, point)
    return kept
