"""The axis of a model's effects. Its limits are coefficients, which are the logarithms of ratios."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, Literal

from hansa.presentation.effects import Effect
from hansa.presentation.plots.chart import REFERENCE_LINE
from hansa.presentation.svg_charts import is_plottable

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_MAX_LOG_RATIO: Final = math.log(1e4)
"""Ratios beyond 10,000 and its inverse usually come from separation. They would squeeze the other rows into a line."""


def choose_range(effects: Sequence[Effect], is_ratio: bool) -> tuple[float, float]:
    """Return the range of the axis, which covers the line of no effect and every interval that is not extreme."""
    values = [0.0]
    for effect in effects:
        values += filter(is_plottable, (effect.coefficient, effect.low, effect.high))
    if is_ratio:
        values = [value for value in values if abs(value) < _MAX_LOG_RATIO]

    span = max(values) - min(values)
    margin = 0.05 * span if span > 1e-9 else 1.0
    return min(values) - margin, max(values) + margin


def draw_effect_axis(
    axes: Axes, side: Literal["x", "y"], label: str, limits: tuple[float, float], is_ratio: bool
) -> None:
    """Draw the axis and the line of no effect."""
    from matplotlib.ticker import LogLocator, MaxNLocator

    axis = axes.xaxis if side == "x" else axes.yaxis
    axis.set_label_text(f"{label} (log scale)" if is_ratio else label)
    draw_line = axes.axvline if side == "x" else axes.axhline
    draw_line(1 if is_ratio else 0, **REFERENCE_LINE)
    if not is_ratio:
        axes.update({f"{side}lim": limits})
        return

    low, high = limits
    axes.update({f"{side}scale": "log", f"{side}lim": (math.exp(low), math.exp(high))})
    axes.minorticks_off()
    axis.set_major_formatter("{x:.10g}")

    # A wide range gets powers of ten, a medium one 1, 2 and 5 in each decade, and a narrow one evenly spaced ratios.
    if high - low > 1.5:
        axis.set_major_locator(LogLocator(subs=(1,) if high - low > 6 else (1, 2, 5), numticks=7))
    else:
        axis.set_major_locator(MaxNLocator(5, steps=[1, 2, 5, 10]))
