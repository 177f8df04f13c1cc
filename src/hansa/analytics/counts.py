"""Histograms. Bin edges are fixed in the plan, because deriving them from the data would reveal rows."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import ClassVar, final

import numpy as np

from hansa.analytics.inference.contingency import Contingency as Contingency  # noqa: PLC0414 - its module in 0.2.0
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
