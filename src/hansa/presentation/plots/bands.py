"""Mean curves with a band around each, such as learning curves over several seeds."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from hansa.presentation.plots.chart import (
    Chart,
    draw_legend,
    get_line_style,
    make_empty_chart,
    make_label,
    mask_extremes,
)
from hansa.presentation.svg_charts import MAX_POINTS, is_plottable, ticks

if TYPE_CHECKING:
    from matplotlib.axes import Axes


class BandPoint(NamedTuple):
    """A mean at ``x``, and the half-width of the band there. A mean that is NaN breaks the line."""

    x: float
    mean: float
    spread: float


class Band(NamedTuple):
    """One curve: its name in the legend, its points in the order of x, and the index of its colour and dash pattern."""

    name: str
    points: Sequence[BandPoint]
    style: int


class XAxis(NamedTuple):
    """The x-axis of a plot.

    Args:
        label: its title, with the unit.
        whole: whether its ticks are integers, as for rounds.
        marks: the position and the text of each tick, if the axis shows the few values of a setting. The curves then have
            a marker at each point.
    """

    label: str
    whole: bool = False
    marks: Sequence[tuple[float, str]] = ()


def choose_y_range(bands: Sequence[Band]) -> tuple[float, float]:
    """Return round limits that cover all bands. Panels that share them can be compared by eye."""
    limits = [point.mean + sign * point.spread for band in bands for point in _list_known(band) for sign in (-1, 1)]
    low, *_, high = ticks(min(limits, default=0.0), max(limits, default=1.0), 5)
    return low, high


def make_bands(title: str, bands: Sequence[Band], x_axis: XAxis, y_label: str, y_range: tuple[float, float]) -> Chart:
    """Return a chart with each curve as a line within a translucent band."""
    if not any(map(_list_known, bands)):
        return make_empty_chart(title)

    description = "; ".join([f"{y_label} by {x_axis.label}", *(band.name for band in bands if band.name)])
    return Chart(title, description, (380, 200), partial(_draw, bands, x_axis, y_label, y_range))


def _draw(bands: Sequence[Band], x_axis: XAxis, y_label: str, y_range: tuple[float, float], axes: Axes) -> None:
    for band in bands:
        style = get_line_style(band.style)
        x, mean, spread = np.reshape(band.points, (-1, 3)).T
        mean = np.array(mask_extremes(mean))
        spread = np.array(mask_extremes(spread))

        # A point between two gaps has no line, so it needs a marker.
        is_gap = np.isnan([np.nan, *mean, np.nan])
        has_marker = (is_gap[:-2] & is_gap[2:]) | bool(x_axis.marks)
        axes.plot(x, mean, marker="o" if has_marker.any() else "", markersize=6, markevery=has_marker, **style)

        # Matplotlib simplifies long lines, but not areas.
        sample_indices = np.linspace(0, len(x) - 1, min(len(x), MAX_POINTS)).round().astype(int)
        low = (mean - spread)[sample_indices]
        high = (mean + spread)[sample_indices]
        axes.fill_between(x[sample_indices], low, high, color=style["color"], alpha=0.15, linewidth=0)

    if any(band.name for band in bands):
        draw_legend(axes, list(axes.lines), [band.name for band in bands])

    if x_axis.marks:
        axes.set_xticks([position for position, _ in x_axis.marks], [make_label(name, 14) for _, name in x_axis.marks])
    else:
        axes.margins(x=0)
        axes.locator_params("x", integer=x_axis.whole, min_n_ticks=1)
    axes.set(xlabel=make_label(x_axis.label), ylabel=make_label(y_label), ylim=y_range)
    axes.grid(axis="y")


def _list_known(band: Band) -> list[BandPoint]:
    return [point for point in band.points if is_plottable(point.mean) and is_plottable(point.spread)]
