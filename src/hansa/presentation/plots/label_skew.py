"""The label counts of each party, as stacked bars."""

from __future__ import annotations

import colorsys
from collections.abc import Sequence
from functools import partial
from typing import Final

from matplotlib.axes import Axes
from matplotlib.patches import Patch

from hansa.presentation.plots.chart import Cell, Chart, Plot, draw_cells, make_label
from hansa.presentation.plots.inline_svg import make_document
from hansa.presentation.plots.rendering import render_svg

_MAX_LEGEND_LABELS: Final = 40
_LEGEND_ROWS: Final = 14


def render_label_counts(title: str, parties: Sequence[tuple[str, Sequence[int]]], labels: Sequence[str]) -> str:
    """Return an SVG document with a bar for each party, given as its name and its count of each label."""
    chart = Chart(title, "", (max(280, 14 * len(parties)), 240), partial(_draw, parties, labels))
    return make_document(render_svg([Plot((), chart)]))


def _draw(parties: Sequence[tuple[str, Sequence[int]]], labels: Sequence[str], axes: Axes) -> None:
    cells = []
    for x, (name, counts) in enumerate(parties):
        bottom = 0
        for label, count in enumerate(counts):
            if count:
                cells.append(Cell(x, bottom, bottom + count, _get_colour(label), f"{name}: {count} of {labels[label]}"))
                bottom += count
    draw_cells(axes, cells, 0.85)

    names = [make_label(name, 14) for name, _ in parties]
    axes.set_xticks(range(len(names)), names, rotation=90, rotation_mode="anchor", ha="right", va="center")
    axes.set(xlim=(-0.6, len(names) - 0.4), ylim=(0, None), ylabel="examples")
    axes.locator_params("y", integer=True)
    axes.grid(axis="y")

    entries = [make_label(label, 20) for label in labels[:_MAX_LEGEND_LABELS]]
    if entries:
        swatches = [Patch(color=_get_colour(label)) for label in range(len(entries))]
        n_columns = 1 + len(entries) // _LEGEND_ROWS
        axes.legend(swatches, entries, loc="upper left", bbox_to_anchor=(1, 1), ncols=n_columns, handlelength=0.8)


def _get_colour(label: int) -> str | tuple[float, float, float]:
    if label < 10:
        return f"C{label}"  # Matplotlib's ten standard colours
    return colorsys.hls_to_rgb(label * 137 / 360, 0.55, 0.55)  # steps of the golden angle keep neighbouring hues apart
