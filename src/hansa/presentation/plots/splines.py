"""The curves of a model's splines, each within its pointwise confidence band."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from hansa.presentation.answer_view import CURVE, CURVE_PREFIX, AnswerView
from hansa.presentation.effects import list_effects, name_ratio
from hansa.presentation.plots.chart import (
    Chart,
    draw_legend,
    get_line_style,
    make_empty_chart,
    make_label,
    write_below,
)
from hansa.presentation.plots.effect_axis import choose_range, draw_effect_axis
from hansa.presentation.svg_charts import is_plottable

if TYPE_CHECKING:
    from matplotlib.axes import Axes


def plot_splines(model: AnswerView) -> list[Chart]:
    """Plot the curves among a model's tables. Those of one variable share a chart."""
    curves_by_argument = defaultdict[str, dict[str, AnswerView]](dict)
    for name, table in model.tables.items():
        if table.kind == CURVE and table.rows:
            argument = _name_argument(table)
            condition = name.removeprefix(CURVE_PREFIX + argument).removeprefix(" at ")
            curves_by_argument[argument][condition] = table
    return [_make_chart(curves) for curves in curves_by_argument.values()]


def plot_curve(curve: AnswerView, _: Mapping[str, Any]) -> list[Chart]:
    """Plot one of these tables alone."""
    return [_make_chart({"": curve})]


def _name_argument(curve: AnswerView) -> str:
    return curve.rows[0].rpartition("=")[0]


def _read_points(curve: AnswerView) -> list[float]:
    """Return the numbers in labels such as ``age=40``; NaN if the answer is damaged."""
    try:
        return [float(label.rpartition("=")[2]) for label in curve.rows]
    except ValueError:
        return [math.nan]


def _make_chart(curves: Mapping[str, AnswerView]) -> Chart:
    first = next(iter(curves.values()))
    scale = (name_ratio(first) or "difference").capitalize()
    title = f"{scale} by {_name_argument(first)} with pointwise 95% intervals"
    if not all(is_plottable(x) for curve in curves.values() for x in _read_points(curve)):
        return make_empty_chart(title)

    reference = int(np.argmin(first.get_column("standard_error")))
    description = f"Reference: {' '.join(first.rows[reference].rpartition('='))}"
    if len(curves) > 1:
        description += ", within each curve"
    return Chart(title, description, (380, 200), partial(_draw, curves, scale, reference, description))


def _draw(curves: Mapping[str, AnswerView], scale: str, reference: int, description: str, axes: Axes) -> None:
    first = next(iter(curves.values()))
    is_ratio = bool(name_ratio(first))
    is_rounded = bool(first.texts)
    limits = choose_range([effect for curve in curves.values() for effect in list_effects(curve)], is_ratio)

    for index, curve in enumerate(curves.values()):
        linear = np.array([(effect.coefficient, effect.low, effect.high) for effect in list_effects(curve)]).T
        visible = linear.clip(*limits)
        visible[0, visible[0] != linear[0]] = np.nan  # A band may end at the edge, but a line must not run along it.
        estimates, lows, highs = np.exp(visible) if is_ratio else visible

        style = get_line_style(index)
        x = _read_points(curve)
        axes.plot(x, estimates, marker="o" if is_rounded else "", markersize=5, **style)
        axes.fill_between(x, lows, highs, color=style["color"], alpha=0.15, linewidth=0)

    if any(curves):
        draw_legend(axes, list(axes.lines), list(curves))

    axes.plot(_read_points(first)[reference], 1 if is_ratio else 0, "ko", markersize=6)
    axes.margins(x=0.01)
    axes.set_xlabel(make_label(_name_argument(first)))
    axes.grid(axis="y")
    draw_effect_axis(axes, "y", scale, limits, is_ratio)

    write_below(axes, 0, 52, description)
    if is_rounded:
        write_below(axes, 0, 68, "Only the marked points are released, and they are rounded.")
