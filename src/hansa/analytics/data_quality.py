"""Data quality checks: missing and out-of-range values, and distribution shift between parties (non-IID data).

References: Pearson, "On the criterion that a given system of deviations ...", Philosophical Magazine 50, 1900 (the
chi-squared test of homogeneity); Cramer, "Mathematical Methods of Statistics", 1946 (Cramer's V).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Final, final

import numpy as np

from hansa.analytics.counts import count_bins, label_bins
from hansa.analytics.p_values import run_chi_squared_test
from hansa.analytics.query import Answer, Query, State, Sums, require_columns, require_finite, select_complete_rows
from hansa.analytics.table import Table
from hansa.config.settings import coerce_fields
from hansa.errors import ConfigError, RunError

_FAULTS: Final = ("missing", "below", "above")
"""The ways in which a value can be invalid. Each value has exactly one of them or is valid (``"possible"``)."""


@final
@dataclass(frozen=True)
class Quality(Query):
    """The counts of missing and out-of-range values in each column.

    If a count is suppressed, the column's next smallest is suppressed too, since the total would otherwise reveal it.

    Args:
        columns: the column names.
        low, high: each column's valid range, inclusive.
    """

    columns: tuple[str, ...]
    low: tuple[float, ...]
    high: tuple[float, ...]

    cells: ClassVar[frozenset[str]] = frozenset({"rows", *_FAULTS, "possible"})

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_columns(self, self.columns)
        require_finite(self, "low", "high")
        if not len(self.columns) == len(self.low) == len(self.high) or (np.array(self.low) > self.high).any():
            raise ConfigError("Quality: low and high need one value per column, with low <= high")

    def reach(self, state: State) -> float:
        """Return the L2 sensitivity of a round's sums to one row."""
        return math.sqrt(2 * len(self.columns))  # per column, a row adds 1 to the total and 1 to one category

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return dict.fromkeys(("rows", *_FAULTS, "possible"), (len(self.columns),))

    def sums(self, table: Table, state: State) -> Sums:
        rows = table.columns(self.columns)
        return {
            "rows": np.full(len(self.columns), len(rows)),
            "missing": np.isnan(rows).sum(axis=0),
            "below": (rows < table.round(self.low)).sum(axis=0),
            "above": (rows > table.round(self.high)).sum(axis=0),
            "possible": ((rows >= table.round(self.low)) & (rows <= table.round(self.high))).sum(axis=0),
        }

    def next(self, state: State, total: Sums) -> Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        parts = np.array([total[name] for name in (*_FAULTS, "possible")])
        # Complementary suppression: the total and three categories determine the fourth.
        for column in np.flatnonzero(np.isnan(parts).any(axis=0)):
            parts[np.where(parts[:, column] > 0, parts[:, column], np.inf).argmin(), column] = np.nan
        counts = {"rows": total["rows"], **dict(zip(_FAULTS, parts, strict=False))}
        return Answer.of([*self.columns], {name: count.tolist() for name, count in counts.items()})


@final
@dataclass(frozen=True)
class Drift(Query):
    """Distribution shift between parties: Pearson's chi-squared test of homogeneity, and Cramer's V from 0 (none) to 1.

    Each party compares its local histogram with the pooled one and sends its term of the statistic. Under secure
    aggregation with three or more parties, only the party itself learns that it deviates.

    Args:
        column: the column's name.
        edges: strictly increasing bin edges. Each bin should have some rows from every party.
    """

    column: str
    edges: tuple[float, ...]

    cells: ClassVar[frozenset[str]] = frozenset({"count"})
    tests: ClassVar[bool] = True

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_finite(self, "edges")
        if not self.edges or not (np.diff(self.edges) > 0).all():
            raise ConfigError(f"Drift: edges must be non-empty and strictly increasing, got {self.edges}")

    @property
    def rounds(self) -> int:
        return 2

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return {"statistic": (), "parties": ()} if state else {"count": (len(self.edges) + 1,)}

    def sums(self, table: Table, state: State) -> Sums:
        observed = count_bins(select_complete_rows(table, [self.column])[:, 0], table.round(self.edges))
        if not state:
            return {"count": observed}
        expected = observed.sum() * state["count"] / state["count"].sum()
        nonempty = expected > 0
        statistic = ((observed - expected)[nonempty] ** 2 / expected[nonempty]).sum()
        return {"statistic": np.asarray(statistic), "parties": np.asarray(float(observed.any()))}

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        if not state:
            if np.isnan(total["count"]).any():
                raise RunError(f"Drift: a bin of '{self.column}' has too few rows", remedy="remove one of its edges")
            return {"count": total["count"]}
        count, parties, statistic = state["count"], round(total["parties"].item()), total["statistic"].item()
        min_dim = min(parties, int((count > 0).sum())) - 1
        if min_dim < 1:
            raise RunError("Drift: the test needs at least two parties with rows and two non-empty bins")
        test = run_chi_squared_test(statistic, (parties - 1) * (int((count > 0).sum()) - 1))
        cramers_v = math.sqrt(statistic / (count.sum() * min_dim))
        return Answer.of(label_bins(self.edges), {"count": count.tolist()}, {"cramers_v": cramers_v, **test})
