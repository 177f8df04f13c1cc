"""The calibration plot: the observed outcome against the mean prediction, in bins of the prediction."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from hansa.presentation.answer_view import AnswerView
from hansa.presentation.number_formats import format_estimate
from hansa.presentation.plots.chart import (
    BLUE,
    REFERENCE_LINE,
    Chart,
    make_empty_chart,
)
from hansa.presentation.svg_charts import is_plottable, ticks

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_SIDE: Final = 280
_Z: Final = 1.959963984540054
"""The 97.5% quantile of the standard normal distribution."""
_STATISTICS: Final = {
    "auc": "AUC",
    "brier": "Brier score",
    "calibration_intercept": "Calibration intercept",
    "calibration_slope": "Calibration slope",
}


def plot_calibration(answer: AnswerView, _: Mapping[str, Any]) -> list[Chart]:
    """Plot the table ``calibration``, with the statistics of the answer's last row, which covers all predictions."""
    if "calibration" not in answer.tables:
        return []

    bins = answer.tables["calibration"].get_matrix(["predicted", "observed", "rows"])
    shown_bins = [(x, y, rows) for x, y, rows in bins if is_plottable(x) and is_plottable(y)]
    if not shown_bins:
        return [make_empty_chart("Calibration")]

    points = [(predicted, observed) for predicted, observed, _ in shown_bins]
    intervals = [_compute_wilson_interval(observed, rows) for _, observed, rows in shown_bins]
    has_intervals = "auc" in answer.names and None not in intervals

    statistics = _list_statistics(answer)
    if len(shown_bins) < len(bins):
        statistics.append(f"{len(bins) - len(shown_bins)} of {len(bins)} bins are empty or suppressed")

    title = "Calibration with 95% confidence intervals" if has_intervals else "Calibration"
    quantity = "probability" if "auc" in answer.names else "mean"
    shown_intervals = list(filter(None, intervals)) if has_intervals else []
    draw = partial(_draw, points, shown_intervals, statistics, quantity)
    return [Chart(title, "; ".join(statistics), (_SIDE, _SIDE), draw)]


def _draw(
    points: Sequence[tuple[float, float]],
    intervals: Sequence[tuple[float, float]],
    statistics: Sequence[str],
    quantity: str,
    axes: Axes,
) -> None:
    predicted, observed = zip(*points, strict=True)
    axes.plot(predicted, observed, "o-", color=BLUE, markersize=6)
    values = [*predicted, *observed]
    if intervals:
        lows, highs = zip(*intervals, strict=True)
        axes.vlines(predicted, lows, highs, color="black", linewidth=1, zorder=1)
        values += [0.0, *highs]

    # Both axes have the same range, so that the diagonal is perfect calibration.
    low, *_, high = ticks(min(values), max(values), 5)
    axes.plot([low, high], [low, high], **REFERENCE_LINE)
    axes.set(xlim=(low, high), ylim=(low, high), xlabel=f"Predicted {quantity}", ylabel=f"Observed {quantity}")
    axes.spines["left"].set_visible(True)  # A grid would strike through the statistics.
    axes.tick_params(left=True)

    for row, line in enumerate(statistics, 1):
        axes.annotate(line, (8, _SIDE - 15 * row), xycoords="axes points")


def _list_statistics(answer: AnswerView) -> list[str]:
    if not answer.rows:
        return []

    overall = {label: answer.get_column(name)[-1] for name, label in _STATISTICS.items()}
    return [f"{label} {format_estimate(value)}" for label, value in overall.items() if not math.isnan(value)]


def _compute_wilson_interval(share: float, rows: float) -> tuple[float, float] | None:
    """Return the 95% Wilson interval of a proportion; None if it is no count out of ``rows``, as with sample weights."""
    if not (0 <= share <= 1 and 1 <= rows < 1e15):
        return None

    events = share * rows
    if abs(events - round(events)) > 1e-3 or abs(rows - round(rows)) > 1e-3:
        return None

    centre = (events + _Z**2 / 2) / (rows + _Z**2)
    margin = _Z * math.sqrt(events * (1 - share) + _Z**2 / 4) / (rows + _Z**2)
    return max(0.0, centre - margin), min(1.0, centre + margin)
