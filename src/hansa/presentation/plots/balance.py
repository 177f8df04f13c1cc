"""The Love plot: each covariate's standardized mean difference before and after weighting."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from hansa.presentation.answer_view import AnswerView
from hansa.presentation.number_formats import format_estimate
from hansa.presentation.plots.chart import (
    BLUE,
    ORANGE,
    REFERENCE_LINE,
    Chart,
    draw_legend,
    label_rows,
    make_empty_chart,
    mask_extremes,
)
from hansa.presentation.svg_charts import is_plottable

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_TITLE: Final = "Covariate balance"
_THRESHOLD: Final = 0.1
"""The difference below which a covariate is conventionally called balanced."""
_MAX_ROWS: Final = 100
_ROW_HEIGHT: Final = 20
_PLOT_WIDTH: Final = 340
_MARKERS: Final = {"before": (ORANGE, "none"), "after": (BLUE, BLUE)}
"""The edge and face colours of each column's circles. One is hollow, so that they differ in greyscale too."""


def plot_balance(answer: AnswerView, _: Mapping[str, Any]) -> list[Chart]:
    """Plot the covariates from top to bottom, with dashed lines at the conventional threshold."""
    title = _TITLE if len(answer.rows) <= _MAX_ROWS else f"{_TITLE}, first {_MAX_ROWS}"
    rows = list(zip(answer.rows, answer.get_matrix(list(_MARKERS)), strict=True))[:_MAX_ROWS]
    if not any(is_plottable(value) for _, values in rows for value in values):
        return [make_empty_chart(title)]

    description = "; ".join(f"{label}: {' to '.join(map(format_estimate, values))}" for label, values in rows[:10])
    return [Chart(title, description, (_PLOT_WIDTH, _ROW_HEIGHT * len(rows)), partial(_draw, answer))]


def _draw(answer: AnswerView, axes: Axes) -> None:
    names = [name for name in _MARKERS if name in answer.names]
    for name in names:
        edge, face = _MARKERS[name]
        differences = mask_extremes(answer.get_column(name)[:_MAX_ROWS])
        axes.plot(differences, range(len(differences)), "o", color=edge, markerfacecolor=face, markeredgewidth=1.5)
    draw_legend(axes, list(axes.lines), [f"{name} weighting" for name in names])

    axes.axvline(0, **REFERENCE_LINE).set_linestyle("solid")
    axes.axvline(-_THRESHOLD, **REFERENCE_LINE)
    axes.axvline(_THRESHOLD, **REFERENCE_LINE)

    label_rows(axes, answer.rows[:_MAX_ROWS])
    axes.margins(x=0.08)
    axes.locator_params("x", nbins=8)
    axes.set_xlabel("Standardized mean difference")
    axes.grid(axis="y")
