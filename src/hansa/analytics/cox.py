"""Cox proportional hazards regression on a time grid, with Breslow's method for ties.

The first round computes the covariate means, for centering. In each later round the parties send, for each grid time t,
the number of events d(t) and the risk-set sums S0(t), S1(t) and S2(t) of exp(x b) times 1, x and x x^T, as well as the
sum s of x over all events. The server takes a Newton step on the partial likelihood:

    log-likelihood   s . b - sum_t d log S0
    gradient         s - sum_t d S1 / S0
    information      sum_t d (S2 / S0 - S1 S1^T / S0^2)

References: Cox, "Regression Models and Life-Tables", Journal of the Royal Statistical Society B 34(2), 1972; Breslow's
contribution to its discussion (the likelihood with ties).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, final

import numpy as np

from hansa.analytics import newton
from hansa.analytics.p_values import tabulate_coefficients
from hansa.analytics.query import (
    Answer,
    Query,
    State,
    Sums,
    parse_events,
    require_columns,
    require_finite,
    require_rows,
    select_complete_rows,
)
from hansa.analytics.table import TARGET, Table
from hansa.config.settings import coerce_fields
from hansa.errors import ConfigError, RunError


@final
@dataclass(frozen=True)
class Cox(Query):
    """Cox proportional hazards regression: the log hazard ratios of the pooled fit, with Breslow's method for ties.

    Args:
        columns: the covariates.
        time: the column with the time to the event or to censoring.
        grid: strictly increasing times. Each time is rounded up to the grid; rows beyond the last are censored.
        event: the event indicator column: 1 for an event, 0 if censored.
    """

    columns: tuple[str, ...]
    time: str
    grid: tuple[float, ...]
    event: str = TARGET

    cells: ClassVar[frozenset[str]] = frozenset({"rows", "died"})
    tests: ClassVar[bool] = True
    searches: ClassVar[bool] = True

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_finite(self, "grid")
        require_columns(self, self.columns)
        if not self.grid or not (np.diff(self.grid) > 0).all():
            raise ConfigError(f"Cox: grid must be non-empty and strictly increasing, got {self.grid}")

    @property
    def rounds(self) -> int:
        return 2 + newton.MAX_STEPS

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        size, times = len(self.columns), len(self.grid)
        if not state:
            return {"rows": (), "died": (), "sum": (size,)}
        return {"events": (times,), "of events": (size,), "0": (times,), "1": (times, size), "2": (times, size, size)}

    def sums(self, table: Table, state: State) -> Sums:
        rows = select_complete_rows(table, [*self.columns, self.time, self.event])
        x, cells = rows[:, :-2], np.searchsorted(table.round(self.grid), rows[:, -2])
        times, died = len(self.grid), parse_events(rows[:, -1], self.event)
        died &= cells < times
        if not state:
            return {"rows": np.asarray(len(rows)), "died": died.sum(), "sum": x.sum(axis=0)}
        x = x - state["centre"]
        with np.errstate(over="ignore"):
            risk_score = np.exp(x @ state["at"])
        parts = {
            "0": risk_score,
            "1": risk_score[:, None] * x,
            "2": risk_score[:, None, None] * x[:, :, None] * x[:, None, :],
        }
        sums = {"events": np.bincount(cells[died], minlength=times), "of events": x[died].sum(axis=0)}
        for name, part in parts.items():
            per_time = np.zeros((times + 1, *part.shape[1:]))
            np.add.at(per_time, cells, part)
            sums[name] = per_time[::-1].cumsum(axis=0)[::-1][:times]  # a row is at risk at all times up to its own
        return sums

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        if not state:
            require_rows(np.nan_to_num(total["rows"]).item(), len(self.columns) + 1)
            if not total["died"] > 0:
                raise RunError(
                    "Cox: too few rows have an event within the grid", remedy="extend the grid to later times"
                )
            return {**newton.start(len(self.columns)), "centre": total["sum"] / total["rows"], "rows": total["rows"]}
        has_events = np.rint(total["events"]) > 0
        events, s0 = total["events"][has_events], total["0"][has_events]
        mean = total["1"][has_events] / s0[:, None]
        covariance = total["2"][has_events] / s0[:, None, None] - mean[:, :, None] * mean[:, None, :]
        result = newton.step(
            state,
            {
                "likelihood": total["of events"] @ state["at"] - events @ np.log(s0),
                "gradient": total["of events"] - events @ mean,
                "information": np.tensordot(events, covariance, 1),
            },
            self.columns,
        )
        if not isinstance(result, newton.Maximum):
            return {**result, "centre": state["centre"], "rows": state["rows"]}
        table = tabulate_coefficients(result.coefficients, np.sqrt(np.diag(result.covariance)), math.inf)
        return Answer.of(
            [*self.columns],
            {**table, "hazard_ratio": np.exp(result.coefficients).tolist()},
            {"rows": state["rows"].item(), "events": float(events.sum()), "log_likelihood": result.likelihood},
        )
