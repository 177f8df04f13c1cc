"""The answer of :class:`~hansa.analytics.Survival`: its curves, the numbers at risk below them, and what they hide."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import final

import numpy as np

from hansa.analytics.inference import kaplan_meier
from hansa.analytics.inference.kaplan_meier import AT_TIMES, BEFORE_TIMES, LifeTable
from hansa.analytics.query import Answer
from hansa.core.tensor import Array
from hansa.presentation.rounded_numbers import MARK


@final
@dataclass(frozen=True, kw_only=True)
class CurveReport:
    """The estimates from a pooled life table, as far as they may be shown.

    Args:
        table: the life table, without strata.
        axis: its times.
        interval: the scale of the confidence intervals.
        is_suppressed: where too few rows are at risk, shape (groups, times).
    """

    table: LifeTable
    axis: Array
    interval: str
    is_suppressed: Array

    @cached_property
    def _curves(self) -> kaplan_meier.Curves:
        return kaplan_meier.estimate_curves(self.table, self.interval)

    @cached_property
    def _has_ended(self) -> Array:
        return np.asarray((self.table.remaining[AT_TIMES] == 0) & (self._curves.survival > 0))

    @cached_property
    def _is_hidden(self) -> Array:
        return np.asarray(self.is_suppressed | self._has_ended)

    def list_series(
        self, listed: Array, is_thinned: Array, has_small_step: Array
    ) -> tuple[dict[str, Array], list[str]]:
        """Return the answer's columns for all groups, each of shape (groups, listed times), and remarks on their gaps.

        Args:
            listed: the indices of the times that get a row.
            is_thinned: where a curve is omitted, so that its steps have enough events.
            has_small_step: where the counts of events and censored rows are omitted, so that their steps are large enough.
        """
        is_suppressed = self.is_suppressed[:, listed]
        has_ended = self._has_ended[:, listed]
        lacks_at_risk = is_suppressed | is_thinned
        lacks_curve = lacks_at_risk | has_ended
        lacks_counts = lacks_at_risk | has_small_step

        def select(values: Array, is_omitted: Array) -> Array:
            return np.where(is_omitted, np.nan, values[:, listed])

        series = {
            "at_risk": select(self.table.at_risk[AT_TIMES], lacks_at_risk),
            "survival": select(self._curves.survival, lacks_curve),
            "low": select(self._curves.low, lacks_curve),
            "high": select(self._curves.high, lacks_curve),
            "events": select(self.table.died.cumsum(axis=1)[AT_TIMES], lacks_counts),
            "censored": select(self.table.censored.cumsum(axis=1)[AT_TIMES], lacks_counts),
        }

        remarks = []
        if is_suppressed.any():
            remarks.append("A curve is suppressed where fewer than min_rows rows are at risk.")
        if has_ended.any():
            remarks.append("A curve ends at its group's last follow-up.")
        if (is_thinned & ~is_suppressed & ~has_ended).any():
            remarks.append("A curve is shown only at times that are at least min_rows events apart.")
        if (has_small_step & ~lacks_at_risk).any():
            remarks.append("The counts of events and censored rows are shown only in steps of at least min_rows.")
        return series, remarks

    def fill_risk_table(self, at_risk: Array, listed: Array, table_times: Sequence[int], step: float) -> Array:
        """Fill the gaps that thinning has left in the risk table, and return the mask of the numbers that are rounded.

        Without censoring, exact numbers at risk would count the events that the curve omits.

        Args:
            at_risk: the series of :meth:`list_series`, which this method updates.
            listed: the indices of its times.
            table_times: the positions of the risk table's times among those.
            step: the unit of rounding, which is about the weight of ``min_rows`` rows.
        """
        exact = self.table.at_risk[AT_TIMES][:, listed]
        is_gap = np.isnan(at_risk) & ~self.is_suppressed[:, listed] & np.isin(range(len(listed)), table_times)
        is_group_size = (self.axis[listed] <= 0) & (exact == self.table.remaining[:, :1])
        is_rounded: Array = is_gap & ~is_group_size & (exact > 0)

        at_risk[is_gap] = np.where(is_rounded, np.rint(exact / step) * step, exact)[is_gap]
        return is_rounded

    def summarize(self, labels: Sequence[str], horizon: float | None, has_few_events: Array) -> Answer:
        """Return each group's size and median and, up to a ``horizon``, its restricted mean.

        Args:
            labels: the groups.
            horizon: one of the axis's times; None for no restricted mean.
            has_few_events: the groups whose restricted mean would reveal the times of a few events.
        """
        # The median's interval holds the times at which the curve's interval includes one half.
        columns = {"rows": self.table.remaining[:, 0]}
        for name, curves in zip(("median", "median_low", "median_high"), self._curves, strict=True):
            columns[name] = kaplan_meier.find_medians(self.axis, curves, self._is_hidden)

        remarks = []
        if np.isnan(list(columns.values())).any():
            remarks.append("A median or a limit is missing if its curve does not reach one half where it can be shown.")

        if horizon is not None:
            is_omitted = self._is_hidden[:, np.searchsorted(self.axis, horizon)] | has_few_events
            mean, error = np.where(
                is_omitted, np.nan, kaplan_meier.estimate_restricted_means(self.table, self.axis, horizon)
            )
            columns["restricted_mean"] = mean
            columns["restricted_mean_standard_error"] = error
            columns["restricted_mean_low"] = mean - kaplan_meier.Z * error
            columns["restricted_mean_high"] = mean + kaplan_meier.Z * error

            remarks.append(f"The restricted mean is the area under the curve from 0 to {horizon:g}.")
            if is_omitted.any():
                remarks.append("It is missing if the curve does not reach that time, or has too few events before it.")

        return Answer.of(labels, {name: values.tolist() for name, values in columns.items()}, remarks=remarks)

    def describe_grid(self, *, has_test: bool, has_horizon: bool) -> list[str]:
        """Return the remarks on what a grid has changed."""
        died, censored, entered, _ = self.table
        has_events_between = died[BEFORE_TIMES] > 0
        has_others_between = (censored + entered)[BEFORE_TIMES] > 0

        remarks = []
        if has_events_between.any():
            effects = ["medians are rounded up to grid times"]
            if has_horizon:
                effects.append("the restricted means are too large")
            if has_test:
                effects.append("the log-rank test ties the events between them")
            remarks.append(f"The grid is coarser than the times: {', '.join(effects)}.")
        if (has_events_between & has_others_between).any():
            rows = "Rows that are censored or enter" if entered.any() else "Rows censored"
            remarks.append(
                f"{rows} between grid times count as half at risk (actuarial estimate), so the curve only approximates"
                " Kaplan-Meier; use a finer grid, or none for the exact times."
            )
        if has_test and died[:, -1].any():
            remarks.append("The log-rank test counts events after the end of the grid as censored.")
        return remarks


def arrange_columns(prefixes: Sequence[str], series: Mapping[str, Array]) -> dict[str, list[float]]:
    """Return a column for each group and series, whose name begins with the group's prefix."""
    columns = {}
    for index, prefix in enumerate(prefixes):
        for name, values in series.items():
            columns[f"{prefix}{name}"] = values[index].tolist()
    return columns


def mark_rounded(prefixes: Sequence[str], at_risk: Array, is_rounded: Array) -> dict[str, list[str]]:
    """Return the texts of each group's column of numbers at risk."""
    texts = np.where(is_rounded, np.char.mod(f"{MARK}%.0f", at_risk), "")
    return {f"{prefix}at_risk": column.tolist() for prefix, column in zip(prefixes, texts, strict=True)}
