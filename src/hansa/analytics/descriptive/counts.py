"""Histograms. Bin edges are fixed in the plan, because deriving them from the data would reveal rows."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import pairwise
from typing import Any, ClassVar, cast, final

import numpy as np

from hansa.analytics.factors.labels import Label, normalize_label
from hansa.analytics.noise import add_count_uncertainty
from hansa.analytics.options import Groupable, Weightable
from hansa.analytics.query import (
    Answer,
    State,
    Sums,
    declare_table,
    format_label,
    get_weighted,
    get_weights,
    if_weighted,
    list_weight_remarks,
)
from hansa.analytics.row_selection import RowSelection, require_all_columns
from hansa.analytics.table import Table
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Cells, Support
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.tensor import Array
from hansa.errors import ConfigError


@final
@dataclass(frozen=True)
class Histogram(Groupable, Weightable):
    """A histogram of one column, with an underflow bin below the first edge and an overflow bin from the last.

    Args:
        column: the column's name.
        edges: strictly increasing bin edges. Each bin includes its left edge. For a date column they may be dates.
    """

    column: str
    edges: tuple[Label, ...]

    cells: ClassVar[frozenset[str]] = frozenset({"count"})
    divided: ClassVar[frozenset[str]] = frozenset({"count"})
    supports_weights: ClassVar[bool] = True
    dynamic_range: ClassVar[int] = 64

    def __post_init__(self) -> None:
        coerce_fields(self)
        object.__setattr__(self, "edges", normalize_edges("Histogram", self.edges))

    def facts(self) -> QueryFacts:
        return replace(super().facts(), analysed_columns=drop_unset(self.column, self.by))

    def reach(self, state: State) -> float:
        """Return the L2 sensitivity of a round's sums to one row."""
        return 1.0

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return {"count": (len(self.edges) + 1,)}

    def optional_shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return {"weight": (len(self.edges) + 1,)}

    def select_rows(self, state: State) -> RowSelection:
        return RowSelection([require_all_columns([self.column])])

    def supports(self, state: State) -> Sequence[Support[Table]]:
        return declare_bins(self.column, self.edges)

    def sums(self, table: Table, state: State) -> Sums:
        """Return the number of this party's rows in each bin and, if it has weights, their sum."""
        count, weight = count_weighted(table, self.column, self.edges)
        return {"count": count, **if_weighted(table, weight)}

    def next(self, state: State, total: Sums) -> Answer:
        """Return the answer, since a histogram takes a single round."""
        columns = {"count": get_weighted(total).tolist()}
        answer = Answer.of(label_bins(self.edges), columns, remarks=list_weight_remarks("weight" in total))
        return add_count_uncertainty(answer, total)


def normalize_edges(owner: str, edges: Sequence[Label]) -> tuple[float | str, ...]:
    """Return bin edges in the form that a plan stores.

    Raises:
        ConfigError: they are not finite numbers or dates in strictly increasing order.
    """
    if any(isinstance(edge, float) and not math.isfinite(edge) for edge in edges):
        raise ConfigError(f"{owner}: edges must be finite numbers")

    stored = tuple(normalize_label(f"{owner}: edges", edge) for edge in edges)
    try:
        values: list[Any] = [_parse_edge(edge) for edge in stored]
        increasing = all(left < right for left, right in pairwise(values))
    except ValueError, TypeError:
        raise ConfigError(
            f"{owner}: edges must be all numbers, or all dates such as 2024-01-31, got {stored}"
        ) from None

    if not stored or not increasing:
        raise ConfigError(f"{owner}: edges must be non-empty and strictly increasing, got {stored}")
    return stored


def _parse_edge(edge: float | str) -> float | datetime:
    """Return a stored edge as a value that can be compared: a string is an integer or a date."""
    if isinstance(edge, float):
        return edge
    if edge.lstrip("-").isdecimal():
        return int(edge)
    return datetime.fromisoformat(edge)


def find_bins(table: Table, name: str, edges: Sequence[Label]) -> Array:
    """Return each row's bin; -1 if its value is missing or its weight is zero."""
    bins = table.locate(name, cast("Sequence[float | str]", edges))
    return np.where(get_weights(table) > 0, bins, -1)


def declare_bins(name: str, edges: Sequence[Label]) -> list[Support[Table]]:
    """Return the supports of a histogram whose sums are called ``count`` and ``weight``."""
    size = len(edges) + 1
    bins = Cells[Table](
        "count",
        (size,),
        lambda table: find_bins(table, name, edges),
        covers=("count", "weight"),
        margins="rows",
        is_fixed=True,
    )
    return [declare_table(bins=size), bins]


def count_weighted(table: Table, name: str, edges: Sequence[Label]) -> Array:
    """Return the rows and the weight in each bin, including the underflow and overflow bins; shape (2, bins)."""
    bins = find_bins(table, name, edges)
    weights = get_weights(table)
    kept = bins >= 0

    size = len(edges) + 1
    rows_per_bin = np.bincount(bins[kept], minlength=size)
    weight_per_bin = np.bincount(bins[kept], weights=weights[kept], minlength=size)
    return np.array([rows_per_bin, weight_per_bin], np.float64)


def label_bins(edges: Sequence[Label]) -> list[str]:
    """Return the labels of the bins that ``edges`` define.

    >>> label_bins([1.0, 2.5])
    ['below 1', '1 to 2.5', 'from 2.5']
    """
    names = [format_label(edge) if isinstance(edge, int | float) else str(edge) for edge in edges]
    inner_bins = [f"{left} to {right}" for left, right in pairwise(names)]
    return [f"below {names[0]}", *inner_bins, f"from {names[-1]}"]
