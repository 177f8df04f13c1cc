"""The answer of :class:`~hansa.analytics.Survival`: its curves, the numbers at risk below them, and what they hide."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, final

import numpy as np

from hansa.analytics.factors.labels import format_level
from hansa.analytics.inference import kaplan_meier
from hansa.analytics.inference.curve_checks import Thinning
from hansa.analytics.inference.curve_thinning import list_table_times
from hansa.analytics.inference.kaplan_meier import AT_TIMES, BEFORE_TIMES, LifeTable, Variances
from hansa.analytics.query import Answer
from hansa.core.tensor import Array
from hansa.presentation.answer_view import FULL_CURVE
from hansa.presentation.rounded_numbers import MARK


@final
@dataclass(frozen=True, kw_only=True)
class CurveReport:
    """The estimates from a pooled life table, as far as they may be shown.

    Args:
        table: the life table, without strata.
        axis: its times.
        variances: the variances of the estimates.
        median_method: the query's setting.
        has_competing: whether the curves are cumulative incidences, and not survival curves.
        interval: the scale of the confidence intervals.
        is_suppressed: where too few rows are at risk, shape (groups, times).
    """

    table: LifeTable
    axis: Array
    variances: Variances
    has_competing: bool
    interval: str
    median_method: str
    is_suppressed: Array

    @cached_property
    def _estimate(self) -> Array:
        return self.table.estimate_incidence(self.table.died) if self.has_competing else self.table.survival

    @cached_property
    def _curves(self) -> kaplan_meier.Curves:
        return kaplan_meier.add_intervals(self._estimate[AT_TIMES], self.variances.of_curves, self.interval)

    @cached_property
    def _has_ended(self) -> Array:
        return np.asarray((self.table.remaining[AT_TIMES] == 0) & (self.table.survival[AT_TIMES] > 0))

    @cached_property
    def _is_hidden(self) -> Array:
        return np.asarray(self.is_suppressed | self._has_ended)

    def list_series(self, listed: Array, thinning: Thinning) -> tuple[dict[str, Array], list[str]]:
        """Return the answer's columns for all groups, each of shape (groups, listed times), and remarks on their gaps.

        Args:
            listed: the indices of the times that get a row.
            thinning: the output checker's findings on them.
        """
        is_thinned, has_small_step, _ = thinning
        is_suppressed = self.is_suppressed[:, listed]
        has_ended = self._has_ended[:, listed]
        lacks_at_risk = is_suppressed | is_thinned
        lacks_curve = lacks_at_risk | has_ended
        lacks_counts = lacks_at_risk | has_small_step

        def select(values: Array, is_omitted: Array) -> Array:
            return np.where(is_omitted, np.nan, values[:, listed])

        series = {
            "at_risk": select(self.table.at_risk[AT_TIMES], lacks_at_risk),
            "incidence" if self.has_competing else "survival": select(self._curves.estimate, lacks_curve),
            "ci_lower": select(self._curves.low, lacks_curve),
            "ci_upper": select(self._curves.high, lacks_curve),
            "events": select(self.table.died.cumsum(axis=1)[AT_TIMES], lacks_counts),
            "censored": select(self.table.censored.cumsum(axis=1)[AT_TIMES], lacks_counts),
        }
        if self.has_competing:
            series["competing_events"] = select(self.table.competed.cumsum(axis=1)[AT_TIMES], lacks_counts)
            errors = np.sqrt(self.variances.of_curves) * (self._curves.estimate > 0)
            series["standard_error"] = select(errors, lacks_curve)

        remarks = []
        if is_suppressed.any():
            remarks.append("A curve is suppressed where fewer than min_rows rows are at risk.")
        if has_ended.any():
            remarks.append("A curve ends at its group's last follow-up.")
        if (is_thinned & ~is_suppressed & ~has_ended).any():
            events = "events, and as many competing events," if self.has_competing else "events"
            remarks.append(f"A curve is shown only at times that are at least min_rows {events} apart.")
        if (has_small_step & ~lacks_at_risk).any():
            remarks.append("The counts of events and censored rows are shown only in steps of at least min_rows.")
        return series, remarks

    def tabulate_full_curves(self, prefixes: Sequence[str], listed: Array, is_thinned: Array) -> Answer:
        """Return the estimates and limits for a figure, at those of the ``listed`` times at which some group has one."""
        is_omitted = is_thinned | self._is_hidden[:, listed]
        has_row = ~is_omitted.all(axis=0)

        names = ("incidence" if self.has_competing else "survival", "ci_lower", "ci_upper")
        series = {}
        for name, values in zip(names, self._curves, strict=True):
            series[name] = np.where(is_omitted, np.nan, values[:, listed])[:, has_row]

        remarks = []
        if is_thinned.any():
            remarks.append("To protect individuals, each step combines several events, and is drawn after the last.")
        elif self.table.died[BEFORE_TIMES].any():
            remarks.append("Each step combines the events of an interval, and is drawn at its end.")

        labels = [format_level(time) for time in self.axis[listed][has_row].tolist()]
        return Answer.of(labels, arrange_columns(prefixes, series), remarks=remarks, kind=FULL_CURVE)

    def fill_gaps(
        self, series: Mapping[str, Array], listed: Array, thinning: Thinning, step: float
    ) -> tuple[dict[str, Array], list[str]]:
        """Put rounded numbers where thinning has removed a time of the risk table. Return their texts by series, and remarks.

        Args:
            series: the result of :meth:`list_series`, which this method updates.
            listed, thinning: its arguments.
            step: the unit of rounding, which is about the weight of ``min_rows`` rows.
        """
        remarks = []
        texts = self._fill_incidence(series, listed, thinning, step)
        if texts:
            remarks.append("At other times, an incidence is rounded to about the effect of min_rows events (~).")

        at_risk = series["at_risk"]
        is_rounded = self._fill_risk_table(at_risk, listed, list_table_times(self.axis[listed].tolist()), step)
        if is_rounded.any():
            texts["at_risk"] = np.where(is_rounded, np.char.mod(f"{MARK}%.0f", at_risk), "")
            remarks.append(f"Where the curve is omitted, a number at risk is rounded to a multiple of {step:g} (~).")
        return texts, remarks

    def _fill_risk_table(self, at_risk: Array, listed: Array, table_times: Sequence[int], step: float) -> Array:
        """Fill the gaps that thinning has left in the risk table, and return the mask of the numbers that are rounded.

        Without censoring, exact numbers at risk would count the events that the curve omits.
        """
        exact = self.table.at_risk[AT_TIMES][:, listed]
        is_gap = np.isnan(at_risk) & ~self.is_suppressed[:, listed] & np.isin(range(len(listed)), table_times)
        is_group_size = (self.axis[listed] <= 0) & (exact == self.table.remaining[:, :1])
        is_rounded: Array = is_gap & ~is_group_size & (exact > 0)

        at_risk[is_gap] = np.where(is_rounded, np.rint(exact / step) * step, exact)[is_gap]
        return is_rounded

    def _fill_incidence(
        self, series: Mapping[str, Array], listed: Array, thinning: Thinning, step: float
    ) -> dict[str, Array]:
        """Put rounded estimates into the gaps that few competing events have left, and return their texts by series.

        Subtracted from the curve of all causes, an exact estimate would count those events.
        """
        events = self.table.died.cumsum(axis=1)[AT_TIMES][:, listed]
        is_rounded = thinning.may_be_rounded & ~self._is_hidden[:, listed] & (events > 0)
        if not is_rounded.any():
            return {}

        texts = {name: np.full(events.shape, "", object) for name in ("incidence", "ci_lower", "ci_upper")}
        for group, point in np.argwhere(is_rounded):
            estimate, low, high = (values[group, listed[point]] for values in self._curves)
            least_unit = min(step * estimate / events[group, point], 0.5)
            decimals = -math.floor(math.log10(least_unit))
            unit = math.ceil(least_unit * 10**decimals) / 10**decimals

            # The curve must not fall.
            shown = series["incidence"][group]
            bounds = np.nanmax(shown[:point], initial=0), np.nanmin(shown[point:], initial=1)
            middle = np.clip(round(estimate / unit) * unit, *bounds)

            # Limits that were rounded on their own would narrow the estimate down, so their distances from it are rounded.
            below, above = np.ceil(np.array([estimate - low, high - estimate]) / unit) * unit
            for name, value in zip(texts, np.clip([middle, middle - below, middle + above], 0, 1), strict=True):
                series[name][group, point] = value = round(value, decimals)
                texts[name][group, point] = "" if np.isnan(value) else f"{MARK}{value:.{decimals}f}"
        return texts

    def summarize(self, labels: Sequence[str], horizon: float | None, has_few_events: Array) -> Answer:
        """Return each group's size and median and, up to a ``horizon``, its restricted mean.

        An event that not everyone can have has no median time, and the area under its incidence is the time lost to it.

        Args:
            labels: the groups.
            horizon: one of the axis's times; None for no restricted mean.
            has_few_events: the groups whose restricted mean would reveal the times of a few events.
        """
        # The median's interval holds the times at which the curve's interval includes one half.
        columns = {"rows": self.table.remaining[:, 0]}
        if not self.has_competing:
            for name, curves in zip(("median", "median_low", "median_high"), self._curves, strict=True):
                columns[name] = kaplan_meier.find_medians(self.axis, curves, self._is_hidden, self.median_method)

        remarks = []
        if np.isnan(list(columns.values())).any():
            remarks.append("A median or a limit is missing if its curve does not reach one half where it can be shown.")

        if horizon is not None:
            is_omitted = self._is_hidden[:, np.searchsorted(self.axis, horizon)] | has_few_events
            widths = kaplan_meier.measure_widths(self.axis, horizon)
            share = self._estimate @ widths if self.has_competing else 1 - (1 - self._estimate) @ widths
            mean, error = np.where(is_omitted, np.nan, horizon * np.array([share, np.sqrt(self.variances.of_areas)]))

            name = "mean_time_lost" if self.has_competing else "restricted_mean"
            columns[name] = mean
            columns[f"{name}_standard_error"] = error
            columns[f"{name}_low"] = mean - kaplan_meier.Z * error
            columns[f"{name}_high"] = mean + kaplan_meier.Z * error

            remarks.append(f"The {name.replace('_', ' ')} is the area under the curve from 0 to {horizon:g}.")
            if is_omitted.any():
                remarks.append("It is missing if the curve does not reach that time, or has too few events before it.")

        return Answer.of(labels, {name: values.tolist() for name, values in columns.items()}, remarks=remarks)

    def describe_grid(self, *, has_test: bool, has_horizon: bool) -> list[str]:
        """Return the remarks on what a grid has changed."""
        died, censored, competed, entered = self.table
        has_events_between = (died + competed)[BEFORE_TIMES] > 0
        has_others_between = (censored + entered)[BEFORE_TIMES] > 0

        remarks = []
        if has_events_between.any():
            effects = [f"{'event times' if self.has_competing else 'medians'} are rounded up to grid times"]
            if has_horizon:
                effects.append(
                    "the times lost are too small" if self.has_competing else "the restricted means are too large"
                )
            if has_test:
                effects.append("the log-rank test ties the events between them")
            remarks.append(f"The grid is coarser than the times: {', '.join(effects)}.")
        if (has_events_between & has_others_between).any():
            rows = "Rows that are censored or enter" if entered.any() else "Rows censored"
            estimator = "Aalen-Johansen" if self.has_competing else "Kaplan-Meier"
            remarks.append(
                f"{rows} between grid times count as half at risk (actuarial estimate), so the curve only approximates"
                f" {estimator}; use a finer grid, or none for the exact times."
            )
        if has_test and died[:, -1].any():
            remarks.append("The log-rank test counts events after the end of the grid as censored.")
        return remarks


def arrange_columns(prefixes: Sequence[str], series: Mapping[str, Array]) -> dict[str, list[Any]]:
    """Return a column for each group and series, whose name begins with the group's prefix."""
    columns = {}
    for index, prefix in enumerate(prefixes):
        for name, values in series.items():
            columns[f"{prefix}{name}"] = values[index].tolist()
    return columns
