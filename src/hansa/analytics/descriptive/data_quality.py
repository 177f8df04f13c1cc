"""Data quality checks: missing and out-of-range values, and distribution shift between parties (non-IID data).

References: Pearson, "On the criterion that a given system of deviations ...", Philosophical Magazine 50, 1900 (the
chi-squared test of homogeneity); Cramer, "Mathematical Methods of Statistics", 1946 (Cramer's V).
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import ClassVar, Final, final

import numpy as np

from hansa.analytics.descriptive.counts import count_weighted, declare_bins, label_bins, normalize_edges
from hansa.analytics.factors.labels import Label
from hansa.analytics.noise import Noise, add_count_uncertainty
from hansa.analytics.options import Groupable, Weightable
from hansa.analytics.p_values import run_chi_squared_test
from hansa.analytics.query import (
    HIDES_EMPTY_CELLS,
    REPEATED_PEOPLE,
    Answer,
    Reveals,
    State,
    Sums,
    declare_table,
    get_min_rows,
    get_suppressed,
    get_weighted,
    get_weights,
    if_weighted,
    list_weight_remarks,
    require_columns,
    require_finite,
)
from hansa.analytics.row_selection import RowSelection, require_all_columns
from hansa.analytics.table import Table
from hansa.analytics.vectors import snap_to_integers
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Cells, Support
from hansa.core.disclosure.suppression import find_small_cells
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.tensor import Array
from hansa.errors import ConfigError, RunError

_FAULTS: Final = ("missing", "below", "above")
"""The ways in which a value can be invalid. Each value has exactly one of them or is valid (``"possible"``)."""
_CATEGORIES: Final = (*_FAULTS, "possible")


@final
@dataclass(frozen=True)
class DataQuality(Groupable, Weightable):
    """The counts of missing and out-of-range values in each column.

    The number of missing values is suppressed if it, or that of the other rows, is a small cell. If a count of values is suppressed, the column's next smallest is
    suppressed too, since the total would otherwise reveal it.

    Args:
        columns: the column names.
        low, high: each column's valid range, inclusive. Without them only missing values are counted, in columns of any type.
    """

    columns: tuple[str, ...]
    low: tuple[float, ...] = ()
    high: tuple[float, ...] = ()

    cells: ClassVar[frozenset[str]] = frozenset({"rows", "below", "above", "possible"})
    reveals: ClassVar[Reveals] = "no sums"
    can_omit_columns: ClassVar[bool] = True
    supports_weights: ClassVar[bool] = True
    dynamic_range: ClassVar[int] = 64

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_columns(self, self.columns)
        require_finite(self, "low", "high")
        if self.low or self.high:
            has_all_ranges = len(self.columns) == len(self.low) == len(self.high)
            if not has_all_ranges or (np.array(self.low) > self.high).any():
                raise ConfigError("DataQuality: low and high need one value per column, with low <= high")

    def facts(self) -> QueryFacts:
        return replace(
            super().facts(),
            analysed_columns=drop_unset(*self.columns, self.by),
            listed_columns=self.columns,
            counts_only_missing=self.counts_only_missing,
        )

    @property
    def counts_only_missing(self) -> bool:
        """Whether the answer says nothing about the values, so that it may cover a column of a single site."""
        return not self.low

    def reach(self, state: State) -> float:
        """Return the L2 sensitivity of a round's sums to one row."""
        return math.sqrt(2 * len(self.columns))  # per column, a row adds 1 to the total and 1 to one category

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return dict.fromkeys(("rows", *_CATEGORIES), (len(self.columns),))

    def optional_shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return {"weight": (len(_CATEGORIES), len(self.columns))}

    def select_rows(self, state: State) -> RowSelection:
        return RowSelection()

    def supports(self, state: State) -> Sequence[Support[Table]]:
        def list_members(table: Table, category: int) -> Array:
            members: Array = self._classify_rows(table)[category].T

            # Unless rows differ from people or weights, the server judges the missing values by their pooled count.
            is_plain_count = _CATEGORIES[category] == "missing" and table.weights is None and table.persons is None
            return np.zeros_like(members) if is_plain_count else members

        # A site cannot withhold one count alone, because its others and their total would give it away.
        supports: list[Support[Table]] = [declare_table()]
        for category, name in enumerate(_CATEGORIES):
            members = partial(list_members, category=category)
            supports.append(Cells(name, (len(self.columns),), members, are_categories=False, is_required_locally=True))
        return supports

    def sums(self, table: Table, state: State) -> Sums:
        members = self._classify_rows(table)
        counts = dict(zip(_CATEGORIES, members.sum(axis=2), strict=True))
        return {"rows": members.sum(axis=(0, 2)), **counts, **if_weighted(table, members @ get_weights(table))}

    def _classify_rows(self, table: Table) -> Array:
        """Return whether each value belongs to each category, shape (categories, columns, rows)."""
        masks = [self._classify_values(table, index) for index in range(len(self.columns))]
        members: Array = np.stack(masks, axis=1) & (get_weights(table) > 0)
        return members

    def _classify_values(self, table: Table, index: int) -> list[Array]:
        """Return, for each category, the mask of the rows whose value in one column belongs to it."""
        name = self.columns[index]
        missing = ~table.read_column(name).valid
        if self.low:
            (values,) = table.columns([name]).T
            low, high = table.round([self.low[index], self.high[index]], name)
            below = values < low
            above = values > high
        else:
            below = np.zeros(len(table), bool)
            above = np.zeros(len(table), bool)
        return [missing, below, above, ~(missing | below | above)]

    def next(self, state: State, total: Sums) -> Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        counts = np.array([total[name] for name in _CATEGORIES])
        counts[0] = snap_to_integers(counts[0])
        if Noise.of(total) is None:
            counts[0, self._find_revealing_missing(counts[0], total)] = np.nan

        # Complementary suppression: the total and three categories determine the fourth. Where every empty cell is
        # suppressed, that would leave nothing of a clean column. The count of valid values, which no answer shows, is then
        # the complement, unless it is suppressed itself.
        of_values = counts[1:]  # a view, through which `counts` is updated
        needs_complement = np.isnan(of_values).any(axis=0)
        if HIDES_EMPTY_CELLS in total:
            of_values[of_values == 0] = np.nan
            needs_complement = np.isnan(counts[_CATEGORIES.index("possible")])

        for column in np.flatnonzero(needs_complement):
            smallest = np.where(of_values[:, column] > 0, of_values[:, column], np.inf).argmin()
            of_values[smallest, column] = np.nan

        rows = total["rows"]
        if "weight" in total:
            # The weights replace the counts. Multiplying by zero keeps the NaN of a suppressed count.
            rows = 0 * rows + total["weight"].sum(axis=0)
            counts = 0 * counts + total["weight"]

        columns = {"rows": rows.tolist()}
        reported_faults = _FAULTS if self.low else ("missing",)
        for index, fault in enumerate(reported_faults):
            columns[fault] = counts[index].tolist()
        answer = Answer.of(list(self.columns), columns, remarks=list_weight_remarks("weight" in total))
        return add_count_uncertainty(answer, total)

    def _find_revealing_missing(self, missing: Array, total: Sums) -> Array:
        """Return the mask of the columns in which a few people lack a value, or a few have one."""
        min_rows = get_min_rows(total)
        is_small = find_small_cells(missing, min_rows) | find_small_cells(np.rint(total["rows"]) - missing, min_rows)

        # Without weights, a site that tallies no members makes every column look empty, which some rules suppress.
        is_suppressed = get_suppressed(total, "missing", (len(self.columns),))
        has_tallies = "weight" in total or REPEATED_PEOPLE in total
        return np.asarray(is_small | (is_suppressed & has_tallies))


@final
@dataclass(frozen=True)
class Drift(Groupable, Weightable):
    """Distribution shift between parties: Pearson's chi-squared test of homogeneity, and Cramer's V from 0 (none) to 1.

    The first round, in which the state is empty, computes the pooled histogram. In the second, each party compares its
    local histogram with the pooled one and sends its term of the statistic. Under secure aggregation with three or more
    parties, only the party itself learns that it deviates.

    Args:
        column: the column's name.
        edges: strictly increasing bin edges. Each bin should have some rows from every party.
    """

    column: str
    edges: tuple[Label, ...]

    cells: ClassVar[frozenset[str]] = frozenset({"count"})
    tests: ClassVar[bool] = True
    supports_weights: ClassVar[bool] = True
    dynamic_range: ClassVar[int] = 64

    def __post_init__(self) -> None:
        coerce_fields(self)
        object.__setattr__(self, "edges", normalize_edges("Drift", self.edges))

    def facts(self) -> QueryFacts:
        return replace(super().facts(), analysed_columns=drop_unset(self.column, self.by))

    @property
    def rounds(self) -> int:
        return 2

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        if state:
            return {"statistic": (), "parties": ()}
        return {"count": (len(self.edges) + 1,)}

    def optional_shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return {} if state else {"weight": (len(self.edges) + 1,)}

    def select_rows(self, state: State) -> RowSelection:
        return RowSelection([require_all_columns([self.column])])

    def supports(self, state: State) -> Sequence[Support[Table]]:
        return declare_bins(self.column, self.edges)

    def sums(self, table: Table, state: State) -> Sums:
        count, observed = count_weighted(table, self.column, self.edges)
        if not state:
            return {"count": count, **if_weighted(table, observed)}

        expected = observed.sum() * state["count"] / state["count"].sum()
        nonempty = expected > 0
        statistic = ((observed - expected)[nonempty] ** 2 / expected[nonempty]).sum()
        has_rows = observed.any()  # The sum of these flags is the number of parties in the test.
        return {"statistic": np.asarray(statistic), "parties": np.asarray(float(has_rows))}

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        if not state:
            if np.isnan(total["count"]).any():
                raise RunError(f"Drift: a bin of '{self.column}' has too few rows", remedy="remove one of its edges")
            return {"count": get_weighted(total), "weighted": np.array("weight" in total)}

        count = state["count"]
        parties = round(total["parties"].item())
        statistic = total["statistic"].item()
        nonempty_bins = int((count > 0).sum())
        min_dim = min(parties, nonempty_bins) - 1
        if min_dim < 1:
            raise RunError("Drift: the test needs at least two sites with rows and two non-empty bins")

        test = run_chi_squared_test(statistic, dof=(parties - 1) * (nonempty_bins - 1))
        cramers_v = math.sqrt(statistic / (count.sum() * min_dim))

        return Answer.of(
            rows=label_bins(self.edges),
            columns={"count": count.tolist()},
            notes={"cramers_v": cramers_v, **test},
            remarks=list_weight_remarks(bool(state["weighted"])),
        )
