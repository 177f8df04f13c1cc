"""Histograms, and contingency tables with Pearson's chi-squared test of independence.

Bin edges and category values are fixed in the plan, because deriving them from the data would reveal rows.

Reference: Pearson, "On the criterion that a given system of deviations ...", Philosophical Magazine 50, 1900.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import ClassVar, final

import numpy as np

from hansa.analytics.p_values import run_chi_squared_test
from hansa.analytics.query import Answer, Query, State, Sums, format_label, require_finite, select_complete_rows
from hansa.analytics.table import Table
from hansa.config.settings import coerce_fields
from hansa.core.tensor import Array
from hansa.errors import ConfigError


@final
@dataclass(frozen=True)
class Histogram(Query):
    """A histogram of one column, with an underflow bin below the first edge and an overflow bin from the last.

    Args:
        column: the column's name.
        edges: strictly increasing bin edges. Each bin includes its left edge.
    """

    column: str
    edges: tuple[float, ...]

    cells: ClassVar[frozenset[str]] = frozenset({"count"})
    divided: ClassVar[frozenset[str]] = frozenset({"count"})

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_finite(self, "edges")
        if not self.edges or not (np.diff(self.edges) > 0).all():
            raise ConfigError(f"Histogram: edges must be non-empty and strictly increasing, got {self.edges}")

    def reach(self, state: State) -> float:
        """Return the L2 sensitivity of a round's sums to one row."""
        return 1.0

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return {"count": (len(self.edges) + 1,)}

    def sums(self, table: Table, state: State) -> Sums:
        return {"count": count_bins(select_complete_rows(table, [self.column])[:, 0], table.round(self.edges))}

    def next(self, state: State, total: Sums) -> Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        return Answer.of(label_bins(self.edges), {"count": total["count"].tolist()})


def count_bins(values: Array, edges: Array) -> Array:
    """Return the histogram of ``values``, including the underflow and overflow bins."""
    bins = np.searchsorted(edges, values, side="right")
    return np.bincount(bins, minlength=len(edges) + 1)


def label_bins(edges: Sequence[float]) -> list[str]:
    """Return the labels of the bins that ``edges`` define.

    >>> label_bins([1.0, 2.5])
    ['below 1', '1 to 2.5', 'from 2.5']
    """
    names = [*map(format_label, edges)]
    return [f"below {names[0]}", *map(" to ".join, pairwise(names)), f"from {names[-1]}"]


@final
@dataclass(frozen=True)
class Contingency(Query):
    """A contingency table of two columns, with Pearson's chi-squared test of independence.

    Args:
        rows, columns: the names of the two columns.
        row_values, column_values: the categories to count. Rows with other values are excluded.
    """

    rows: str
    columns: str
    row_values: tuple[float, ...]
    column_values: tuple[float, ...]

    cells: ClassVar[frozenset[str]] = frozenset({"count"})
    divided: ClassVar[frozenset[str]] = frozenset({"count"})
    tests: ClassVar[bool] = True

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_finite(self, "row_values", "column_values")
        for name, values in (("row_values", self.row_values), ("column_values", self.column_values)):
            if len({*values}) < len(values) or len(values) < 2:
                raise ConfigError(f"Contingency: {name} must be at least two different numbers")

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return {"count": (len(self.row_values) * len(self.column_values),)}

    def sums(self, table: Table, state: State) -> Sums:
        row_variable, column_variable = select_complete_rows(table, [self.rows, self.columns]).T
        row_indicators = (row_variable[:, None] == table.round(self.row_values)).astype(float)
        return {"count": (row_indicators.T @ (column_variable[:, None] == table.round(self.column_values))).ravel()}

    def next(self, state: State, total: Sums) -> Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        count = total["count"].reshape(len(self.row_values), -1)
        with np.errstate(divide="ignore", invalid="ignore"):
            expected = np.outer(count.sum(axis=1), count.sum(axis=0)) / count.sum()
            statistic = float(((count - expected) ** 2 / expected).sum())
        return Answer.of(
            [f"{self.rows} {format_label(value)}" for value in self.row_values],
            {
                f"{self.columns} {format_label(value)}": column.tolist()
                for value, column in zip(self.column_values, count.T, strict=True)
            },
            run_chi_squared_test(statistic, (len(self.row_values) - 1) * (len(self.column_values) - 1)),
        )
