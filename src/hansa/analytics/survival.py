"""Kaplan-Meier survival curves by group, with Greenwood confidence intervals and the log-rank test.

With d_j events among n_j rows at risk at grid time t_j,

    S(t) = prod_{t_j <= t} (1 - d_j / n_j)        Var S(t) = S(t)^2 sum_{t_j <= t} d_j / (n_j (n_j - d_j))

References: Kaplan and Meier, "Nonparametric Estimation from Incomplete Observations", Journal of the American
Statistical Association 53, 1958; Greenwood, "The Natural Duration of Cancer", 1926 (the variance); Mantel, "Evaluation
of survival data and two new rank order statistics", Cancer Chemotherapy Reports 50, 1966 (the log-rank test).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, final

import numpy as np

from hansa.analytics.p_values import run_chi_squared_test
from hansa.analytics.query import (
    Answer,
    Query,
    State,
    Sums,
    format_label,
    parse_events,
    require_finite,
    select_complete_rows,
)
from hansa.analytics.table import TARGET, Table
from hansa.config.settings import coerce_fields
from hansa.core.tensor import Array
from hansa.errors import ConfigError, RunError


@final
@dataclass(frozen=True)
class Survival(Query):
    """Each group's Kaplan-Meier survival curve on a time grid, with 95% confidence intervals and the log-rank test.

    Times are rounded up to the grid. If all times lie on the grid, the curve equals that of the pooled rows exactly.

    The curve is suppressed once too few rows are at risk. Its steps reveal the number of events between two grid times,
    even a single one; a coarser grid reveals less.

    Args:
        time: the column with the time to the event or to censoring.
        grid: strictly increasing times.
        event: the event indicator column: 1 for an event, 0 if censored.
        by: the grouping column; None for a single group.
        groups: the values of ``by`` to include.
    """

    time: str
    grid: tuple[float, ...]
    event: str = TARGET
    by: str | None = None
    groups: tuple[float, ...] = ()

    cells: ClassVar[frozenset[str]] = frozenset({"at risk"})
    tests: ClassVar[bool] = True
    searches: ClassVar[bool] = True

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_finite(self, "grid", "groups")
        if not self.grid or not (np.diff(self.grid) > 0).all():
            raise ConfigError(f"Survival: grid must be non-empty and strictly increasing, got {self.grid}")
        if (self.by is None) != (not self.groups):
            raise ConfigError(
                "Survival: by and groups belong together; set both the grouping column and its values, or neither"
            )
        if len({*self.groups}) < len(self.groups):
            raise ConfigError("Survival: groups must be different numbers")

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        size = (max(1, len(self.groups)), len(self.grid) + 1)
        return {"died": size, "left": size, "at risk": size}

    def sums(self, table: Table, state: State) -> Sums:
        rows = select_complete_rows(table, [self.time, self.event, *([self.by] if self.by is not None else [])])
        cells = np.searchsorted(table.round(self.grid), rows[:, 0])
        member = np.ones((1, len(rows)), bool) if self.by is None else rows[:, 2] == table.round(self.groups)[:, None]
        died = parse_events(rows[:, 1], self.event)
        counts = {
            name: np.array([np.bincount(cells[group & outcome], minlength=len(self.grid) + 1) for group in member])
            for name, outcome in (("died", died), ("left", ~died))
        }
        return {**counts, "at risk": _reverse_cumsum(counts["died"] + counts["left"])}

    def next(self, state: State, total: Sums) -> Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        events, censored = (np.rint(total[name]) for name in ("died", "left"))
        if not (total["at risk"][:, 0] > 0).all():
            raise RunError("Survival: a group has too few rows", remedy="remove it from groups")
        # The test uses all rows, while the curve is suppressed where too few are at risk.
        test = _log_rank(events[:, :-1], _reverse_cumsum(events + censored)[:, :-1]) if len(events) > 1 else {}
        events, at_risk = events[:, :-1], np.rint(total["at risk"])[:, :-1]
        with np.errstate(divide="ignore", invalid="ignore"):
            survival = np.where(at_risk == 0, 1.0, 1 - events / at_risk).cumprod(axis=1)
            std_error = (
                np.sqrt(np.where(at_risk > events, events / (at_risk * (at_risk - events)), 0.0).cumsum(axis=1))
                * survival
            )
        columns = dict[str, list[float]]()
        groups = [""] if self.by is None else [f"{self.by} {format_label(value)} " for value in self.groups]
        for k, group in enumerate(groups):
            columns[f"{group}at_risk"] = at_risk[k].tolist()
            columns[f"{group}survival"] = survival[k].tolist()
            columns[f"{group}low"] = np.clip(survival[k] - 1.959964 * std_error[k], 0, 1).tolist()
            columns[f"{group}high"] = np.clip(survival[k] + 1.959964 * std_error[k], 0, 1).tolist()
        return Answer.of([*map(format_label, self.grid)], columns, test)


def _reverse_cumsum(counts: Array) -> Array:
    """Return the reverse cumulative sum over time: each time's count plus all later ones."""
    return counts[:, ::-1].cumsum(axis=1)[:, ::-1]


def _log_rank(events: Array, at_risk: Array) -> dict[str, float]:
    """Run the log-rank test of equal hazards. ``events`` and ``at_risk`` have the shape (groups, times)."""
    total_events, total_at_risk = events.sum(axis=0), at_risk.sum(axis=0)
    nonempty = total_at_risk > 0
    fraction = at_risk[:, nonempty] / total_at_risk[nonempty]
    excess = (events[:, nonempty] - fraction * total_events[nonempty]).sum(axis=1)[1:]
    variance = (
        total_events[nonempty]
        * (total_at_risk[nonempty] - total_events[nonempty])
        / np.maximum(total_at_risk[nonempty] - 1, 1)
    )
    covariance = np.diag((fraction * variance).sum(axis=1)) - (fraction * variance) @ fraction.T
    statistic = float(excess @ np.linalg.pinv(covariance[1:, 1:]) @ excess)
    return run_chi_squared_test(statistic, len(events) - 1)
