"""The figure of experiments: a metric's mean, with a band of one standard deviation, against progress or a setting."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Final

from hansa.presentation.figure import Figure, make_figure
from hansa.presentation.plots.bands import Band, BandPoint, XAxis, choose_y_range, make_bands
from hansa.presentation.plots.chart import Plot
from hansa.reporting.experiments.experiment import Experiment, Label, format_label
from hansa.reporting.experiments.layout import Layout
from hansa.reporting.experiments.mean_curves import compute_mean_curve

_BYTE_UNITS: Final = (("GB", 1e9), ("MB", 1e6), ("kB", 1e3))
_MIN_LOG_RATIO: Final = 8
"""The ratio between a setting's largest and smallest value from which its axis is logarithmic."""


def plot_curves(layout: Layout, metric: str, axis: str) -> Figure:
    """Plot each experiment's mean curve against rounds, bytes or simulated time."""
    unit = 1.0
    x_axis = XAxis("round", whole=True)
    if axis == "time":
        x_axis = XAxis("simulated seconds")
    elif axis == "bytes":
        totals = [total or 0 for experiment in layout.experiments for total in experiment.list_final_values("bytes")]
        largest = max(totals, default=0)
        unit_name, unit = next(((name, size) for name, size in _BYTE_UNITS if largest >= size), ("bytes", 1.0))
        x_axis = XAxis(f"traffic ({unit_name})")

    def trace(experiments: Sequence[Experiment]) -> list[BandPoint]:
        (experiment,) = experiments
        curve = compute_mean_curve(experiment.runs, metric, axis)
        return [_make_point(point.x / unit, point.mean, point.deviation) for point in curve]

    return _draw_panels(layout, layout.varied, trace, x_axis, metric)


def plot_against_setting(layout: Layout, metric: str, setting: str) -> Figure:
    """Plot a metric's final values against one of the settings."""
    positions, scale_note = _place_levels(layout.list_levels(setting))
    marks = [(position, format_label(level)) for level, position in positions.items()]
    x_axis = XAxis(_spell_out(layout.short_names[setting]) + scale_note, marks=marks)

    def trace(experiments: Sequence[Experiment]) -> list[BandPoint]:
        points = []
        for experiment in experiments:
            x = positions[experiment.labels[setting]]
            spread = experiment.average(metric)
            if spread is None:
                points.append(BandPoint(x, math.nan, math.nan))
            else:
                points.append(_make_point(x, spread.mean, spread.deviation))
        return sorted(points, key=lambda point: point.x)

    other_settings = [other for other in layout.varied if other != setting]
    return _draw_panels(layout, other_settings, trace, x_axis, metric)


def _place_levels(levels: Sequence[Label]) -> tuple[dict[Label, float], str]:
    """Return the position of each value of a setting, and a note on the scale. Names are spaced evenly."""
    numbers = [level for level in levels if not isinstance(level, str) and math.isfinite(level)]
    if len(numbers) < len(levels):
        return {level: float(index) for index, level in enumerate(levels)}, ""

    if min(numbers) > 0 and max(numbers) >= _MIN_LOG_RATIO * min(numbers):
        return {number: math.log10(number) for number in numbers}, " (log scale)"
    return {number: float(number) for number in numbers}, ""


def _draw_panels(
    layout: Layout,
    settings: Sequence[str],
    trace: Callable[[Sequence[Experiment]], list[BandPoint]],
    x_axis: XAxis,
    metric: str,
) -> Figure:
    """Draw a line for each value of the first of ``settings``, in a panel for each combination of the others.

    ``trace`` returns the points of one line from its experiments. Unless all combinations exist, there is a single panel.
    """
    line_settings = settings[:1] if layout.is_factorial else settings
    panel_settings = settings[len(line_settings) :]

    # A line has the same style in every panel.
    styles: dict[str, int] = {}
    panels = []
    for panel_experiments in layout.group_by(panel_settings, layout.experiments):
        bands = []
        for experiments in layout.group_by(line_settings, panel_experiments):
            name = layout.describe(experiments[0], line_settings)
            style = styles.setdefault(name, len(styles))
            bands.append(Band(name + _mark_incomplete(experiments), trace(experiments), style))
        panels.append((layout.describe(panel_experiments[0], panel_settings), bands))

    y_range = choose_y_range([band for _, bands in panels for band in bands])
    plots = [Plot((), make_bands(title, bands, x_axis, _spell_out(metric), y_range)) for title, bands in panels]

    # The panels of the last setting stand side by side, as the columns of the table do.
    n_columns = len(layout.list_levels(panel_settings[-1])) if panel_settings else 1
    return make_figure(plots, columns=n_columns if n_columns <= 3 else math.ceil(math.sqrt(n_columns)))


def _mark_incomplete(experiments: Sequence[Experiment]) -> str:
    """Return the legend's note on a line that lacks runs, because a figure is often read without its table."""
    n_runs = sum(len(experiment.runs) for experiment in experiments)
    n_repetitions = sum(len(experiment.repetitions) for experiment in experiments)
    return "" if n_runs == n_repetitions else f" ({n_runs} of {n_repetitions} runs)"


def _make_point(x: float, mean: float, deviation: float) -> BandPoint:
    """Return a point of a band. That of a single run has no width."""
    return BandPoint(x, mean, 0.0 if math.isnan(deviation) else deviation)


def _spell_out(name: str) -> str:
    return name.replace("_", " ")
