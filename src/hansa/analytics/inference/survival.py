"""Kaplan-Meier survival curves by group, with Greenwood confidence intervals and the log-rank test.

With d_j events among n_j rows at risk at time t_j,

    S(t) = prod_{t_j <= t} (1 - d_j / n_j)        Var S(t) = S(t)^2 sum_{t_j <= t} d_j / (n_j (n_j - d_j))

The rows are counted at each time of the axis and in the open intervals between. The order of events and censoring
within an interval is unknown, so its censored rows count as half at risk (the actuarial estimator). The curve is exact
if no interval has both.

With k times there are 2k + 1 bins: bin 2j is the open interval before time j, bin 2j + 1 is time j itself, and the last
bin is everything after the last time.

Once the groups are settled, the query goes through these phases:

    summary   one round pools the number of rows and their weight, and sets ``unit``, by which weights are then divided
    times     without a grid, the parties find the times that have an event (see the module ``event_times``)
    counts    one round pools, per group and bin, the weight of the events (``died``) and of the censored rows
              (``left``), and per time the number of rows ``at risk``, which decides where a curve is suppressed

References: Kaplan and Meier, "Nonparametric Estimation from Incomplete Observations", Journal of the American
Statistical Association 53, 1958; Greenwood, "The Natural Duration of Cancer", 1926 (the variance); Mantel, "Evaluation
of survival data and two new rank order statistics", Cancer Chemotherapy Reports 50, 1966 (the log-rank test).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from typing import ClassVar, Final, Literal, NamedTuple, final

import numpy as np

from hansa.analytics.inference import event_times, events, wide_sums
from hansa.analytics.inference.events import EventValue
from hansa.analytics.inference.factors import PREPARATION_ROUNDS, Design, FactorQuery
from hansa.analytics.inference.labels import Label, encode_levels, format_level, format_number, normalize_labels
from hansa.analytics.p_values import run_chi_squared_test
from hansa.analytics.query import Answer, State, Sums, get_suppressed, require_finite
from hansa.analytics.table import TARGET, Table
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Steps, Subset, Support
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.tensor import Array
from hansa.errors import ConfigError, RunError

THREAT_MODEL: Final = ThreatModel(
    "The server sees each group's pooled number of events and of censored rows at and between the times, even one."
    " Without a grid, the server, all parties and the answer's readers learn the exact time of each event, though not"
    " whose it is. A grid as fine as the recorded times, such as a daily one, reveals them too.",
    extends="hansa.analytics.inference.factors",
)

_Z: Final = 1.959963984540054
"""The 97.5% quantile of the standard normal distribution."""

_BEFORE_TIMES: Final = slice(None, -1, 2)
_AT_TIMES: Final = slice(1, None, 2)
"""The bins of the intervals before the times, and those of the times themselves."""


class _Rows(NamedTuple):
    """The rows that a party counts. Each array has one entry per row.

    Args:
        time: the time to the event or to censoring.
        died: whether the row ends in an event.
        weights: the weights, divided by the state's ``unit``.
        group_codes: the index of each row's group; None if there is a single group.
    """

    time: Array
    died: Array
    weights: Array
    group_codes: Array | None


@final
@dataclass(frozen=True)
class Survival(FactorQuery):
    """Each group's Kaplan-Meier survival curve and median, with 95% confidence intervals and the log-rank test.

    A curve ends at its group's last follow-up, and is suppressed once too few rows are at risk. A step reveals the
    number of events between two times, so nodes show a curve only at times that are ``min_rows`` events apart. Weights
    count as frequencies.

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
        preparation_rounds = 0 if self.by is None else PREPARATION_ROUNDS
        search_rounds = 0 if self.grid else event_times.MAX_ATTEMPTS
        summary_and_count_rounds = 2
        return preparation_rounds + search_rounds + summary_and_count_rounds

    @property
    def exposes_rows(self) -> bool:
        return not self.grid

    def _declare_levels(self) -> Mapping[str, Sequence[Label]]:
        return {} if self.by is None else {self.by: self.groups}

    def list_labels(self) -> Sequence[tuple[str, Label]]:
        return [*super().list_labels(), *events.list_event_labels(self.event, self.event_value)]

    def _name_numbers(self) -> Sequence[str]:
        return (self.time, self.event)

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

    def _get_phase(self, state: State) -> Literal["summary", "times", "counts"]:
        """Return what the next round pools: the rows' number and weight, the event times, or the counts per bin."""
        if "unit" not in state:
            return "summary"
        if not self.grid and "times" not in state:
            return "times"
        return "counts"

    def _get_shapes(self, design: Design, state: State) -> Mapping[str, tuple[int, ...]]:
        phase = self._get_phase(state)
        if phase == "summary":
            shapes = {"rows": (), "weight": wide_sums.MOMENTS_SHAPE, "weighted": (), "event": events.SPELLING_SHAPE}
            return shapes if self.grid else {**shapes, "distinct": ()}
        if phase == "times":
            return {"times": event_times.get_shape(state)}

        groups = len(self._name_groups(design))
        times = len(self.grid or state["times"])
        bins = 2 * times + 1
        return {"died": (groups, bins), "left": (groups, bins), "at risk": (groups, times)}

    def _declare_supports(self, design: Design, state: State) -> Sequence[Support[Table]]:
        def find_events(table: Table) -> Array:
            mask, _, _ = self._select_rows(table, design)
            has_event: Array = mask & (self._read_numbers(table)[:, 1] == 1)
            return has_event

        def find_intervals(table: Table) -> Array:
            intervals = np.searchsorted(table.round(self.grid, self.time), self._read_numbers(table)[:, 0])
            is_within_grid = intervals < len(self.grid)
            if self.by is not None:
                intervals += encode_levels(table, self.by, design.levels[self.by]) * len(self.grid)
            return np.where(find_events(table) & is_within_grid, intervals, -1)

        supports: list[Support[Table]] = [
            replace(self._declare_rows(design), only_at_nodes=True),
            Subset("events", find_events, description="rows with the event", is_fixed=True, only_at_nodes=True),
        ]
        if self.grid:
            shape = (len(self._name_groups(design)), len(self.grid))
            supports.append(Steps("steps", shape, find_intervals, is_fixed=True, only_at_nodes=True))
        return supports

    def _compute_sums(self, table: Table, design: Design, state: State) -> Sums:
        """Return this party's sums for the current phase."""
        mask, codes, weights = self._select_rows(table, design)
        time, indicator = self._read_numbers(table)[mask].T
        died = indicator == 1

        phase = self._get_phase(state)
        if phase == "summary":
            summary = {
                "rows": np.asarray(len(time)),
                "weight": wide_sums.encode_moments(np.zeros(len(time)), weights),  # only the total weight is needed
                "weighted": np.asarray(table.weights is not None),
                "event": events.spell_event(table, self.event, self.event_value),
            }
            if not self.grid:
                summary["distinct"] = np.asarray(len(np.unique(time[died])))
            return summary
        if phase == "times":
            return {"times": event_times.encode_times(time[died], state)}

        group_codes = None if self.by is None else codes[self.by]
        rows = _Rows(time=time, died=died, weights=weights / state["unit"], group_codes=group_codes)
        return self._count_by_bin(table, design, state, rows)

    def _count_by_bin(self, table: Table, design: Design, state: State, rows: _Rows) -> Sums:
        """Return the sums of the counts phase."""
        time, died, weights, group_codes = rows

        # The two searches agree between the axis's times and differ by one at a time, so their sum is the bin.
        axis = table.round(self.grid, self.time) if self.grid else state["times"]
        bins = np.searchsorted(axis, time) + np.searchsorted(axis, time, side="right")

        # Each group gets its own range of bins, so that one bincount covers all groups.
        n_groups = len(self._name_groups(design))
        n_bins = 2 * len(axis) + 1
        if group_codes is not None:
            bins += group_codes * n_bins

        def sum_by_bin(values: Array | None) -> Array:
            """Sum one value per row, or count the rows; shape (groups, bins)."""
            return np.bincount(bins, values, n_groups * n_bins).reshape(n_groups, n_bins)

        remaining_rows = _reverse_cumsum(sum_by_bin(None))
        return {
            "died": sum_by_bin(weights * died),
            "left": sum_by_bin(weights * ~died),
            "at risk": self._pick_at_risk(remaining_rows),
        }

    def _pick_at_risk(self, remaining: Array) -> Array:
        """Return the rows at risk per time, from those that remain at the start of each bin.

        On a grid, these are the rows that enter the interval before the time.
        """
        return remaining[:, _BEFORE_TIMES] if self.grid else remaining[:, _AT_TIMES]

    def _advance(self, design: Design, state: State, total: Sums) -> State | Answer:
        """Return the next state or the answer, from the pooled sums of the current phase."""
        phase = self._get_phase(state)
        if phase == "summary":
            return self._start(design, total)
        if phase == "times":
            # The result has either the times, or the state of another attempt. The counts come later, by group.
            decoded = event_times.decode_times(total["times"], state)
            return {**state, **{name: value for name, value in decoded.items() if name != "counts"}}
        return self._report(design, state, total)

    def _report(self, design: Design, state: State, total: Sums) -> Answer:
        """Build the answer from the pooled events and censored rows per group and bin."""
        axis = np.array(self.grid) if self.grid else state["times"]
        died = _round_counts(total["died"] * state["unit"])
        censored = _round_counts(total["left"] * state["unit"])
        remaining = _reverse_cumsum(died + censored)  # at the start of each bin

        # The rows that are censored between two times count as half at risk. The last bin is past the curve's end.
        is_time_bin = np.arange(2 * len(axis)) % 2 == 1
        at_risk = remaining[:, :-1] - np.where(is_time_bin, 0.0, censored[:, :-1] / 2)
        curves = _estimate_curves(died[:, :-1], at_risk, self.interval)
        survival, low, high = (curve[:, _AT_TIMES] for curve in curves)

        # The test uses all rows, while a curve is suppressed from the first time at which too few are at risk.
        notes = _log_rank(died[:, :-1], at_risk) if len(died) > 1 else {}
        is_suppressed = np.isnan(total["at risk"]).cumsum(axis=1) > 0
        has_ended = (remaining[:, _AT_TIMES] == 0) & (survival > 0)
        is_hidden = is_suppressed | has_ended
        series = {
            "at_risk": np.where(is_suppressed, np.nan, self._pick_at_risk(remaining)),
            "survival": np.where(is_hidden, np.nan, survival),
            "low": np.where(is_hidden, np.nan, low),
            "high": np.where(is_hidden, np.nan, high),
        }

        remarks = [*design.remarks, *_describe_grid(died, censored), *_describe_hidden(is_suppressed, has_ended)]
        if self.event_value is not None and not died.any():
            remarks.append("No row has the event; check event_value.")

        # The medians are quantiles of the whole curves, so they are found before the curves are thinned.
        for group, curve in zip(self._name_groups(design), series["survival"], strict=True):
            notes[f"{group}median"] = _find_median(axis, curve)

        is_thinned = get_suppressed(total, "steps", is_hidden.shape)
        if (is_thinned & ~is_hidden).any():
            series = {name: np.where(is_thinned, np.nan, values) for name, values in series.items()}
            remarks.append("A curve is shown only at times that are at least min_rows events apart.")

        # An exact event time is listed only if some group's count at risk is shown there.
        is_listed: Array = np.full(len(axis), True)
        if not self.grid:
            is_listed = np.asarray((total["at risk"] > 0.5).any(axis=0))
        return self._tabulate(design, axis, is_listed, series, notes, remarks)

    def _tabulate(
        self,
        design: Design,
        axis: Array,
        is_listed: Array,
        series: Mapping[str, Array],
        notes: Mapping[str, float],
        remarks: Sequence[str],
    ) -> Answer:
        """Return the answer, with a row per listed time, and a column per group and series.

        Args:
            design: the groups.
            axis, is_listed: the times, and which of them get a row.
            series: the curves by name, each of shape (groups, times).
            notes, remarks: those of the answer.
        """
        columns: dict[str, list[float]] = {}
        for index, group in enumerate(self._name_groups(design)):
            for name, values in series.items():
                columns[f"{group}{name}"] = values[index, is_listed].tolist()

        format_time = format_level if self.grid else format_number
        labels = [format_time(time) for time in axis[is_listed].tolist()]
        return Answer.of(labels, columns, notes, remarks=remarks)

    def _start(self, design: Design, total: Sums) -> State:
        """Check the pooled summary, and return the state of the search for event times or of the counts."""
        min_groups = min(2, len(self.groups))  # of the groups that the plan lists, two must remain to be compared
        if not total["rows"] > 0.5 or len(self._name_groups(design)) < min_groups:
            raise RunError(f"Survival: a group has too few rows. {' '.join(design.remarks)}".rstrip(" ."))

        design = design.add_remarks(*events.describe_event(self.event, self.event_value, total["event"]))
        if total["weighted"] > 0.5:
            design = design.add_remarks("Weights count as frequencies, also in the intervals and the log-rank test.")

        weight = wide_sums.decode_moments(total["weight"][None]).weight[0]
        unit = wide_sums.choose_weight_unit(weight, total["rows"].item())
        state = design.to_state({"unit": np.array(unit)})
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
        greenwood_terms = np.where(at_risk > died, died / (at_risk * (at_risk - died)), 0.0)
        margin = _Z * np.sqrt(greenwood_terms.cumsum(axis=1))  # the half-width of the interval of log S
        if interval == "linear":
            low = (survival * (1 - margin)).clip(0, 1)
            high = (survival * (1 + margin)).clip(0, 1)
        else:
            # The interval is symmetric on the scale of log(-log S).
            exponent = np.where(survival < 1, np.exp(-margin / np.log(survival)), 1.0)
            low = survival**exponent
            high = survival ** (1 / exponent)
    return survival, low, high


def _find_median(times: Array, survival: Array) -> float:
    """Return the first time at which a curve is at most one half; NaN if there is none."""
    reached = times[survival <= 0.5 + 1e-12]
    return float(reached[0]) if len(reached) else np.nan


def _describe_hidden(is_suppressed: Array, has_ended: Array) -> list[str]:
    """Return the remarks on why parts of the curves are not shown."""
    remarks = []
    if is_suppressed.any():
        remarks.append("A curve is suppressed from the time at which fewer than min_rows rows are at risk.")
    if has_ended.any():
        remarks.append("A curve ends at its group's last follow-up.")
    return remarks


def _describe_grid(died: Array, censored: Array) -> list[str]:
    """Return the remarks on what the grid has changed."""
    has_test = len(died) > 1
    has_events_between = died[:, _BEFORE_TIMES] > 0
    has_censoring_between = censored[:, _BEFORE_TIMES] > 0

    remarks = []
    if has_events_between.any():
        effect_on_test = ", the log-rank test ties the events between them" if has_test else ""
        remarks.append(f"The grid is coarser than the times: medians are rounded up to grid times{effect_on_test}.")
    if (has_events_between & has_censoring_between).any():
        remarks.append(
            "Rows censored between grid times count as half at risk (actuarial estimate), so the curve only approximates"
            " Kaplan-Meier; use a finer grid, or none for the exact times."
        )
    if has_test and died[:, -1].any():
        remarks.append("The log-rank test counts events after the end of the grid as censored.")

    return remarks


def _log_rank(died: Array, at_risk: Array) -> dict[str, float]:
    """Run the log-rank test of equal hazards. ``died`` and ``at_risk`` have the shape (groups, bins)."""
    has_events = died.sum(axis=0) > 0
    died = died[:, has_events]
    at_risk = at_risk[:, has_events]

    # Under equal hazards, the d events among n rows at risk fall on the groups hypergeometrically.
    d = died.sum(axis=0)
    n = at_risk.sum(axis=0)
    fraction = at_risk / n
    excess = (died - fraction * d).sum(axis=1)  # each group's observed minus expected events
    variance = d * np.divide(n - d, n - 1, out=np.ones_like(n), where=n > 1)
    covariance = np.diag(fraction @ variance) - (fraction * variance) @ fraction.T

    # The excesses sum to zero, so the first group is left out.
    statistic = float(excess[1:] @ np.linalg.pinv(covariance[1:, 1:]) @ excess[1:])
    return run_chi_squared_test(statistic, len(died) - 1)
