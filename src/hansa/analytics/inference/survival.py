"""Kaplan-Meier survival curves by group, with Greenwood confidence intervals and the log-rank test.

With d_j events among n_j rows at risk at time t_j,

    S(t) = prod_{t_j <= t} (1 - d_j / n_j)        Var S(t) = S(t)^2 sum_{t_j <= t} d_j / (n_j (n_j - d_j))

The rows are counted at each time of the axis and in the open intervals between. The order of events and censoring
within an interval is unknown, so its censored rows count as half at risk (the actuarial estimator). The curve is exact
if no interval has both.

References: Kaplan and Meier, "Nonparametric Estimation from Incomplete Observations", Journal of the American
Statistical Association 53, 1958; Greenwood, "The Natural Duration of Cancer", 1926 (the variance); Mantel, "Evaluation
of survival data and two new rank order statistics", Cancer Chemotherapy Reports 50, 1966 (the log-rank test).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import ClassVar, Final, Literal, final

import numpy as np

from hansa.analytics.inference import event_times, events, wide_sums
from hansa.analytics.inference.events import EventValue
from hansa.analytics.inference.factors import PREPARATION_ROUNDS, Design, FactorQuery
from hansa.analytics.inference.labels import Label, format_level, format_number, normalize_labels
from hansa.analytics.p_values import run_chi_squared_test
from hansa.analytics.query import Answer, State, Sums, require_finite
from hansa.analytics.table import TARGET, Table
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.tensor import Array
from hansa.errors import ConfigError, RunError

THREAT_MODEL: Final = ThreatModel(
    "The server sees each group's pooled number of events and of censored rows at and between the times, even one."
    " Without a grid, the server, all parties and the answer's readers learn the exact time of each event, though not"
    " whose it is.",
    extends="hansa.analytics.inference.factors",
)

_Z: Final = 1.959963984540054


@final
@dataclass(frozen=True)
class Survival(FactorQuery):
    """Each group's Kaplan-Meier survival curve and median, with 95% confidence intervals and the log-rank test.

    A curve ends at its group's last follow-up, and is suppressed once too few rows are at risk. Its steps reveal the
    number of events between two times, even a single one; a coarser grid reveals less. Weights count as frequencies.

    Args:
        time: the column with the time to the event or to censoring.
        grid: the strictly increasing times at which to report the curve. Empty for the exact event times, which need
            ``min_rows = 1`` in a node's policy.
        event: the column that tells an event from censoring.
        by: the grouping column; None for a single group.
        groups: the values of ``by`` to include. By default, all with at least ``min_rows`` rows.
        event_value: the value or values of ``event`` that are the event; all others are censored. Not needed for 0/1,
            booleans, or an unambiguous pair such as alive/dead.
        interval: the scale of the confidence intervals: ``"linear"``, or ``"log-log"`` as in lifelines.
    """

    time: str
    grid: tuple[float, ...] = ()
    event: str = TARGET
    by: str | None = None
    groups: tuple[Label, ...] = ()
    _: KW_ONLY
    event_value: EventValue = None
    interval: Literal["linear", "log-log"] = "linear"

    cells: ClassVar[frozenset[str]] = frozenset({"rows", "at risk", "level rows"})
    searches: ClassVar[bool] = True

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_finite(self, "grid")
        event_times.require_increasing("Survival", self.grid)
        validation.choice("Survival.interval", self.interval, ("linear", "log-log"))
        if self.by is None and self.groups:
            raise ConfigError("Survival: by and groups belong together; set by to the grouping column")

        object.__setattr__(self, "groups", normalize_labels("Survival: groups", self.groups))
        object.__setattr__(self, "event_value", events.normalize_event("Survival", self.event_value))

    @property
    def rounds(self) -> int:
        return PREPARATION_ROUNDS * (self.by is not None) + event_times.MAX_ATTEMPTS * (not self.grid) + 2

    @property
    def exposes_rows(self) -> bool:
        return not self.grid

    def _declare_levels(self) -> Mapping[str, Sequence[Label]]:
        return {} if self.by is None else {self.by: self.groups}

    def _read_numbers(self, table: Table) -> Array:
        """Return the time and the event indicator."""
        died = events.read_events(table, self.event, self.event_value)
        events.require_indicator(died, self.event)
        return np.column_stack([table.columns([self.time]), died])

    def _name_groups(self, design: Design) -> list[str]:
        """Return the prefix of each group's columns in the answer."""
        if self.by is None:
            return [""]
        return [f"{self.by} {format_level(level)} " for level in design.levels[self.by]]

    def _get_shapes(self, design: Design, state: State) -> Mapping[str, tuple[int, ...]]:
        if "unit" not in state:
            shapes = {"rows": (), "weight": wide_sums.MOMENTS_SHAPE, "weighted": (), "event": events.SPELLING_SHAPE}
            return {**shapes, **({} if self.grid else {"distinct": ()})}

        if not self.grid and "times" not in state:
            return {"times": event_times.get_shape(state)}

        groups = len(self._name_groups(design))
        times = len(self.grid or state["times"])
        return {"died": (groups, 2 * times + 1), "left": (groups, 2 * times + 1), "at risk": (groups, times)}

    def _compute_sums(self, table: Table, design: Design, state: State) -> Sums:
        mask, codes, weights = self._select_rows(table, design)
        time, indicator = self._read_numbers(table)[mask].T
        died = indicator == 1
        if "unit" not in state:
            return {
                "rows": np.asarray(len(time)),
                "weight": wide_sums.encode_moments(np.zeros(len(time)), weights),
                "weighted": np.asarray(table.weights is not None),
                "event": events.spell_event(table, self.event, self.event_value),
                **({} if self.grid else {"distinct": np.asarray(len(np.unique(time[died])))}),
            }
        if not self.grid and "times" not in state:
            return {"times": event_times.encode_times(time[died], state)}

        axis = table.round(self.grid, self.time) if self.grid else state["times"]

        # Bin 2k is the open interval before time k, and bin 2k + 1 is time k itself.
        bins = np.searchsorted(axis, time) + np.searchsorted(axis, time, side="right")
        groups = len(self._name_groups(design))
        width = 2 * len(axis) + 1
        bins += 0 if self.by is None else codes[self.by] * width
        dead, left, rows = (
            np.bincount(bins, part, groups * width).reshape(groups, width)
            for part in (weights / state["unit"] * died, weights / state["unit"] * ~died, None)
        )

        return {"died": dead, "left": left, "at risk": self._pick_at_risk(_reverse_cumsum(rows))}

    def _pick_at_risk(self, remaining: Array) -> Array:
        """Return the rows at risk per time; on a grid, those that enter the interval before it."""
        return remaining[:, :-1:2] if self.grid else remaining[:, 1::2]

    def _advance(self, design: Design, state: State, total: Sums) -> State | Answer:
        if "unit" not in state:
            return self._start(design, total)

        if not self.grid and "times" not in state:
            decoded = event_times.decode_times(total["times"], state)
            return {**state, **{name: value for name, value in decoded.items() if name != "counts"}}

        died, left = (_round_counts(total[name] * state["unit"]) for name in ("died", "left"))
        remaining = _reverse_cumsum(died + left)
        axis = np.array(self.grid) if self.grid else state["times"]
        at_risk = remaining[:, :-1] - np.where(np.arange(2 * len(axis)) % 2, 0.0, left[:, :-1] / 2)
        survival, low, high = (curve[:, 1::2] for curve in _estimate_curves(died[:, :-1], at_risk, self.interval))
        suppressed = np.isnan(total["at risk"]).cumsum(axis=1) > 0
        ended = (remaining[:, 1::2] == 0) & (survival > 0)

        # The test uses all rows, while the curve is suppressed where too few are at risk.
        notes = _log_rank(died[:, :-1], at_risk) if len(died) > 1 else {}
        shown = np.full(len(axis), True) if self.grid else (total["at risk"] > 0.5).any(axis=0)

        columns = dict[str, list[float]]()
        entering = np.where(suppressed, np.nan, self._pick_at_risk(remaining))
        survival, low, high = (np.where(suppressed | ended, np.nan, curve) for curve in (survival, low, high))
        for k, group in enumerate(self._name_groups(design)):
            for name, values in (("at_risk", entering), ("survival", survival), ("low", low), ("high", high)):
                columns[f"{group}{name}"] = values[k, shown].tolist()
            notes[f"{group}median"] = float(next(iter(axis[survival[k] <= 0.5 + 1e-12]), np.nan))

        remarks = [*design.remarks, *_describe_grid(died, left)]
        if suppressed.any():
            remarks.append("A curve is suppressed from the time at which fewer than min_rows rows are at risk.")
        if ended.any():
            remarks.append("A curve ends at its group's last follow-up.")
        if self.event_value is not None and not died.any():
            remarks.append("No row has the event; check event_value.")

        labels = map(format_level if self.grid else format_number, axis[shown].tolist())
        return Answer.of(list(labels), columns, notes, remarks=remarks)

    def _start(self, design: Design, total: Sums) -> State:
        if not total["rows"] > 0.5 or len(self._name_groups(design)) < min(2, len(self.groups)):
            raise RunError(f"Survival: a group has too few rows. {' '.join(design.remarks)}".rstrip(" ."))

        design = design.add_remarks(*events.describe_event(self.event, self.event_value, total["event"]))
        if total["weighted"] > 0.5:
            design = design.add_remarks("Weights count as frequencies, also in the intervals and the log-rank test.")

        weight = wide_sums.decode_moments(total["weight"][None]).weight[0]
        state = design.to_state({"unit": np.array(wide_sums.choose_weight_unit(weight, total["rows"].item()))})
        if self.grid:
            return state
        if not total["distinct"] > 0.5:
            raise RunError(f"Survival: no row has the event in '{self.event}'", remedy="check event_value")

        return {**state, **event_times.start_search(total["distinct"].item())}


def _round_counts(sums: Array) -> Array:
    """Remove the rounding error of the aggregation from sums that are all integers."""
    if np.allclose(sums, np.rint(sums), rtol=1e-13, atol=0):
        return np.rint(sums)
    return sums


def _reverse_cumsum(counts: Array) -> Array:
    """Return the reverse cumulative sum over time: each time's count plus all later ones."""
    return counts[:, ::-1].cumsum(axis=1)[:, ::-1]


def _estimate_curves(died: Array, at_risk: Array, interval: str) -> tuple[Array, Array, Array]:
    """Return the product-limit estimates and their confidence limits, each of shape (groups, bins)."""
    with np.errstate(divide="ignore", invalid="ignore", over="ignore"):
        survival = np.where(at_risk > 0, 1 - died / at_risk, 1.0).cumprod(axis=1)
        margin = _Z * np.sqrt(np.where(at_risk > died, died / (at_risk * (at_risk - died)), 0.0).cumsum(axis=1))
        if interval == "linear":
            return survival, (survival * (1 - margin)).clip(0, 1), (survival * (1 + margin)).clip(0, 1)
        exponent = np.where(survival < 1, np.exp(-margin / np.log(survival)), 1.0)
        return survival, survival**exponent, survival ** (1 / exponent)


def _describe_grid(died: Array, left: Array) -> list[str]:
    """Return the remarks on what the grid has changed."""
    between = died[:, :-1:2] > 0
    remarks = []
    if between.any():
        test = ", the log-rank test ties the events between them" * (len(died) > 1)
        remarks.append(f"The grid is coarser than the times: medians are rounded up to grid times{test}.")

    if (between & (left[:, :-1:2] > 0)).any():
        remarks.append(
            "Rows censored between grid times count as half at risk (actuarial estimate), so the curve only approximates"
            " Kaplan-Meier; use a finer grid, or none for the exact times."
        )
    if len(died) > 1 and died[:, -1].any():
        remarks.append("The log-rank test counts events after the end of the grid as censored.")

    return remarks


def _log_rank(died: Array, at_risk: Array) -> dict[str, float]:
    """Run the log-rank test of equal hazards. ``died`` and ``at_risk`` have the shape (groups, bins)."""
    has_events = died.sum(axis=0) > 0
    died = died[:, has_events]
    at_risk = at_risk[:, has_events]
    d = died.sum(axis=0)
    n = at_risk.sum(axis=0)
    fraction = at_risk / n
    excess = (died - fraction * d).sum(axis=1)[1:]
    variance = d * np.divide(n - d, n - 1, out=np.ones_like(n), where=n > 1)
    covariance = np.diag(fraction @ variance) - (fraction * variance) @ fraction.T
    statistic = float(excess @ np.linalg.pinv(covariance[1:, 1:]) @ excess)

    return run_chi_squared_test(statistic, len(died) - 1)
