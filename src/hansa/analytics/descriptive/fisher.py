"""Fisher's exact test of a two-way table of any size, as R's ``fisher.test`` defines it.

Given its margins, a table's probability is proportional to its *weight*, 1 / prod(x_ij!). The two-sided p-value is the total
probability of the tables that are no more likely than the observed one. They are too many to list, so the upper and the
lower rows are listed separately, and paired by their column totals (meet in the middle). If even those are too many, the
p-value is estimated from random tables.

Reference: Freeman and Halton, "Note on an exact treatment of contingency, goodness of fit and other problems of
significance", Biometrika 38, 1951.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from hansa.analytics.p_values import compute_log_factorials
from hansa.core.rng import Key
from hansa.core.tensor import Array

MAX_TOTAL: Final = 10**9
"""A table's total must be below this limit of NumPy's hypergeometric sampler."""
_MAX_LISTED_TOTALS: Final = 2_000_000
"""The limit on the ways to fill one half of a table, times its columns."""
_MAX_DRAWS: Final = 100_000
_MAX_DRAWN_CELLS: Final = 10_000_000


class FisherTest(NamedTuple):
    """A p-value, and the number of random tables behind it, which is 0 if it is exact."""

    p_value: float
    draws: int = 0


class _Fillings(NamedTuple):
    """The ways to fill some rows: what each leaves of the column totals, shape (ways, columns), and its log-weight."""

    remaining: Array
    log_weights: Array


def run_fisher_test(count: Array) -> FisherTest:
    """Test a table of integers that has no empty row or column.

    >>> round(run_fisher_test(np.array([[3, 1], [1, 3]])).p_value, 4)
    0.4857
    """
    rows, columns = sorted((np.sort(count.sum(axis=axis)) for axis in (1, 0)), key=len, reverse=True)

    # Rounding must not decide whether an equally likely table counts.
    observed = -compute_log_factorials(count).sum()
    threshold = observed + 1e-7 + 1e-15 * abs(observed)

    upper, lower = (_list_fillings(half, columns) for half in _split_rows(rows, columns))
    if upper is None or lower is None:
        return _simulate(rows, columns, threshold)

    log_margins = compute_log_factorials(np.append(rows, columns)).sum()
    log_total_weight = compute_log_factorials(count.sum()) - log_margins
    p_value = np.exp(_sum_unlikely_pairs(upper, lower, columns, threshold) - log_total_weight)
    return FisherTest(min(float(p_value), 1.0))


def _split_rows(rows: Array, columns: Array) -> list[list[int]]:
    """Divide the row totals into two halves that can be filled in about equally many ways. Both margins are ascending."""
    halves: list[list[int]] = [[], []]
    log_ways = np.zeros(2)
    for total in rows[::-1].tolist():
        smaller = log_ways.argmin()
        halves[smaller].insert(0, total)
        log_ways[smaller] += np.log1p(np.minimum(columns[:-1], total)).sum()
    return halves


def _list_fillings(rows: list[int], columns: Array) -> _Fillings | None:
    """Return all ways to fill rows with these totals, cell by cell; None if they are too many."""
    remaining = columns[None].copy()
    log_weights: Array = np.zeros(1)
    for total in rows:
        rest_of_row: Array = np.full(len(remaining), total)
        for column in range(len(columns)):
            lowest = np.maximum(rest_of_row - remaining[:, column + 1 :].sum(axis=1), 0)
            choices = np.minimum(rest_of_row, remaining[:, column]) - lowest + 1
            if choices.sum() * len(columns) > _MAX_LISTED_TOTALS:
                return None

            parents = np.repeat(np.arange(len(choices)), choices)
            first_children = np.cumsum(choices) - choices
            cells = lowest[parents] + np.arange(len(parents)) - first_children[parents]

            remaining = remaining[parents]
            remaining[:, column] -= cells
            rest_of_row = rest_of_row[parents] - cells
            log_weights = log_weights[parents] - compute_log_factorials(cells)
    return _Fillings(remaining, log_weights)


def _sum_unlikely_pairs(upper: _Fillings, lower: _Fillings, columns: Array, threshold: float) -> float:
    """Return the logarithm of the total weight of the tables whose log-weight is at most ``threshold``."""
    # The lower half must use exactly what the upper one leaves.
    upper_groups = _group_by_totals(upper.remaining, upper.log_weights)
    lower_groups = _group_by_totals(columns - lower.remaining, lower.log_weights)

    log_sums = []
    for upper_weights, lower_weights in zip(upper_groups, lower_groups, strict=True):
        partners = lower_weights.searchsorted(threshold - upper_weights, "right")
        cumulative = np.logaddexp.accumulate(np.append(-np.inf, lower_weights))
        log_sums.append(np.logaddexp.reduce(upper_weights + cumulative[partners]))
    return float(np.logaddexp.reduce(log_sums))


def _group_by_totals(totals: Array, log_weights: Array) -> list[Array]:
    """Return the ascending log-weights for each distinct row of ``totals``, in the order of those rows."""
    order = np.lexsort((log_weights, *totals.T))
    starts = 1 + np.flatnonzero(np.diff(totals[order], axis=0).any(axis=1))
    return np.split(log_weights[order], starts)


def _simulate(rows: Array, columns: Array, threshold: float) -> FisherTest:
    """Estimate the p-value from random tables with these margins. The observed table counts as one more, so it is never 0."""
    generator = Key.root(0).child("fisher").generator()
    draws = max(1, min(_MAX_DRAWS, _MAX_DRAWN_CELLS // (len(rows) * len(columns))))

    remaining = np.repeat(columns[:, None], draws, axis=1)
    log_weights = np.zeros(draws)
    for total in rows:
        rest_of_row = np.full(draws, total)
        in_later_columns = remaining.sum(axis=0)
        for column in range(len(columns)):
            in_later_columns -= remaining[column]
            cells = generator.hypergeometric(remaining[column], in_later_columns, rest_of_row)
            remaining[column] -= cells
            rest_of_row -= cells
            log_weights -= compute_log_factorials(cells)

    return FisherTest((1 + int((log_weights <= threshold).sum())) / (1 + draws), draws)
