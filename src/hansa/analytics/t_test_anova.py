"""Comparison of group means: Welch's t-test for two groups, and one-way ANOVA for more.

The first round sums each group's count and values, and the second its squares about the group mean.

References: Welch, "The generalization of 'Student's' problem when several different population variances are involved",
Biometrika 34, 1947; Fisher, "Statistical Methods for Research Workers", 1925 (the analysis of variance).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, final

import numpy as np

from hansa.analytics.p_values import import_scipy_stats
from hansa.analytics.query import Answer, Query, State, Sums, format_label, require_finite, select_complete_rows
from hansa.analytics.table import Table
from hansa.config.settings import coerce_fields
from hansa.core.tensor import Array
from hansa.errors import ConfigError, RunError


@final
@dataclass(frozen=True)
class Comparison(Query):
    """A column's count, mean and standard deviation by group, with Welch's t-test for two groups or ANOVA for more.

    Args:
        column: the column to compare.
        by: the grouping column.
        groups: the values of ``by`` to include. Rows with other values are excluded.
    """

    column: str
    by: str
    groups: tuple[float, ...]

    cells: ClassVar[frozenset[str]] = frozenset({"count"})
    tests: ClassVar[bool] = True

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_finite(self, "groups")
        if len({*self.groups}) < len(self.groups) or len(self.groups) < 2:
            raise ConfigError("Comparison: groups must be at least two different numbers")

    @property
    def rounds(self) -> int:
        return 2

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        size = (len(self.groups),)
        return {"squares": size} if state else {"count": size, "sum": size}

    def sums(self, table: Table, state: State) -> Sums:
        values, group = select_complete_rows(table, [self.column, self.by]).T
        member = group[:, None] == table.round(self.groups)
        if state:
            return {"squares": (member * (values[:, None] - state["mean"]) ** 2).sum(axis=0)}
        return {"count": member.sum(axis=0), "sum": values @ member}

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        if not state:
            if not (total["count"] > 1).all():
                raise RunError("Comparison: a group has too few rows", remedy="remove it from groups")
            return {"count": total["count"], "mean": total["sum"] / total["count"]}
        count, mean, squares = state["count"], state["mean"], total["squares"]
        test = _run_welch_test if len(count) == 2 else _run_anova
        columns = {"count": count, "mean": mean, "deviation": np.sqrt(squares / (count - 1))}
        with np.errstate(divide="ignore", invalid="ignore"):  # the test is undefined for a constant column
            notes = test(count, mean, squares)
        return Answer.of(
            [f"{self.by} {format_label(group)}" for group in self.groups],
            {name: column.tolist() for name, column in columns.items()},
            notes,
        )


def _run_welch_test(count: Array, mean: Array, squares: Array) -> dict[str, float]:
    mean_variances = squares / (count - 1) / count
    statistic = float((mean[0] - mean[1]) / np.sqrt(mean_variances.sum()))
    dof = float(mean_variances.sum() ** 2 / (mean_variances**2 / (count - 1)).sum())
    return {
        "t": statistic,
        "degrees_of_freedom": dof,
        "p_value": 2 * float(import_scipy_stats().t.sf(abs(statistic), dof)),
    }


def _run_anova(count: Array, mean: Array, squares: Array) -> dict[str, float]:
    rows, groups = float(count.sum()), len(count)
    between = float((count * (mean - count @ mean / rows) ** 2).sum())
    statistic = between / (groups - 1) / (float(squares.sum()) / (rows - groups))
    return {
        "f": statistic,
        "degrees_of_freedom": groups - 1.0,
        "p_value": float(import_scipy_stats().f.sf(statistic, groups - 1, rows - groups)),
    }
