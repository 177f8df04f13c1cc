"""Recognizes a *flag*, a column of numbers with only two values, whose mean and covariances are therefore counts."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from itertools import combinations
from typing import final

import numpy as np

from hansa.analytics.table import Table
from hansa.core.disclosure import Criteria, Support
from hansa.core.disclosure.suppression import find_small_cells
from hansa.core.disclosure.tallies import tally_cells
from hansa.core.tensor import Array


@final
@dataclass(frozen=True)
class FlagPairs(Support[Table]):
    """The people in the four cells of each pair of flags, since their moments count only rows.

    The finding marks the pairs (i, j) with i < j that have a small cell. It means nothing for columns that are no flags.

    Args:
        means: each column's pooled mean, which separates a flag's values.
        values: returns the columns, with NaN where a row is left out.
    """

    means: Array
    values: Callable[[Table], Array]

    @property
    def tally_shape(self) -> tuple[int, ...]:
        return (len(self.means), len(self.means), 4)

    def tally(self, source: Table) -> Array:
        values = self.values(source).T
        has_value = ~np.isnan(values)
        is_high = values > self.means[:, None]
        flags = [index for index, column in enumerate(values) if len(np.unique(column[has_value[index]])) <= 2]

        people = np.zeros(self.tally_shape)
        for i, j in combinations(flags, 2):
            cells = np.where(has_value[i] & has_value[j], 2 * is_high[i] + is_high[j], -1)
            people[i, j], _, _ = tally_cells(cells, 4, source.persons, None)
        return people

    def assess(self, tally: Array, criteria: Criteria) -> Array:
        return np.asarray(find_small_cells(np.rint(tally), criteria.min_rows).any(axis=-1))

    def pass_all(self) -> Array:
        return np.zeros(self.tally_shape[:-1], bool)


def find_flag_values(mean: float, variance: float) -> tuple[int, int] | None:
    """Return the two integers that a column with these moments can consist of; None if it is no such flag.

    A column with the values a and b has the population variance (mean - a) (b - mean). This tries adjacent integers, and
    any pair that begins with -1, 0 or 1.

    >>> find_flag_values(1.25, 0.1875), find_flag_values(10.0, 400.0), find_flag_values(54.3, 81.2)
    ((1, 2), (0, 50), None)
    """
    if not (1e-12 < variance < 1e12 and abs(mean) < 1e6):
        return None

    for low in (math.floor(mean), 0, 1, -1):
        if mean - low > 1e-9:
            high = mean + variance / (mean - low)
            if abs(high - round(high)) < 1e-7:
                return low, round(high)
    return None


def find_flag_share(mean: float, variance: float) -> float:
    """Return the share of the rows that have a flag's higher value; NaN if the moments are not those of a flag."""
    values = find_flag_values(mean, variance)
    if values is None:
        return math.nan

    low, high = values
    return (mean - low) / (high - low)


def has_small_count(cells: Array, min_rows: int) -> bool:
    """Return whether some numbers are all counts, and one of them is small."""
    counts = np.rint(cells)
    are_counts = (np.abs(cells - counts) < 1e-6).all() and (counts >= 0).all()
    return bool(are_counts and find_small_cells(counts, min_rows).any())


def find_revealing_correlations(
    correlation: Array, rows: Array, mean: Array, variance: Array, has_few_people: Array, min_rows: int
) -> Array:
    """Return the mask of the correlations of two flags whose two-way table has a small cell.

    In ``rows``, ``mean`` and ``variance``, entry (i, j) describes column i over the rows that also have column j.
    ``has_few_people`` is the finding of :class:`FlagPairs`.
    """
    is_revealing = np.zeros(correlation.shape, bool)
    for i, j in combinations(range(len(correlation)), 2):
        p = find_flag_share(mean[i, j], variance[i, j])
        q = find_flag_share(mean[j, i], variance[j, i])
        if 0 < p < 1 and 0 < q < 1:
            both = p * q + correlation[i, j] * math.sqrt(p * (1 - p) * q * (1 - q))
            cells = rows[i, j] * np.array([both, p - both, q - both, 1 - p - q + both])
            is_revealing[i, j] = has_few_people[i, j] or has_small_count(cells, min_rows)
    return is_revealing | is_revealing.T
