"""A chart that is ready to be drawn, and the drawing steps that several kinds share. All lengths are in points."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from hansa.presentation.answer_view import TablePath
from hansa.presentation.svg_charts import PALETTE, estimate_width, get_dashes, is_plottable, replace_forbidden, shorten

if TYPE_CHECKING:
    from matplotlib.artist import Artist
    from matplotlib.axes import Axes

BLUE: Final = PALETTE[0]
ORANGE: Final = PALETTE[1]
FAINT: Final = (0.0, 0.0, 0.0, 0.75)
"""The colour of secondary text. Every grey is a translucent black, so that a dark page can replace black alone."""
REFERENCE_LINE: Final[dict[str, Any]] = {"color": "black", "alpha": 0.6, "linewidth": 1, "dashes": (3, 3), "zorder": 1}


class Chart(NamedTuple):
    """One panel of a figure.

    Args:
        title: the heading.
        description: what it shows, for screen readers.
        size: the width and the height of its axes. Labels, legends and tables get the room that they need around them.
        draw: fills the axes. Nothing is clipped, so it must keep its marks within their limits.
    """

    title: str
    description: str
    size: tuple[float, float]
    draw: Callable[[Axes], None]


class Plot(NamedTuple):
    """A chart, and the table that it shows."""

    path: TablePath
    chart: Chart


def make_empty_chart(title: str) -> Chart:
    """Return the note that replaces a chart without values."""
    return Chart(title, "", (400, 24), _draw_empty)


def _draw_empty(axes: Axes) -> None:
    axes.set_axis_off()
    axes.text(0, 0, "no values to plot", color=FAINT)


def make_label(text: str, length: int = 120) -> str:
    """Return text from data as one line of at most ``length`` characters, all of which XML can hold."""
    return shorten(" ".join(replace_forbidden(text).expandtabs(1).splitlines()), length)


def mask_extremes(values: Iterable[float]) -> list[float]:
    """Replace infinite and huge values with NaN, which Matplotlib skips."""
    return [value if is_plottable(value) else math.nan for value in values]


def get_line_style(index: int) -> dict[str, Any]:
    """Return the colour and the dash pattern of a series, as arguments of ``Axes.plot``."""
    return {"color": PALETTE[index % len(PALETTE)], "linestyle": (0, get_dashes(index))}


def set_tooltips(artist: Artist, tooltips: Iterable[str]) -> None:
    """Give each shape of an artist a tooltip. Matplotlib has none, so they are passed to the SVG in the artist's id."""
    artist.set_gid(json.dumps(list(tooltips)))


def label_rows(axes: Axes, names: Sequence[str]) -> None:
    """Name the rows at y = 0, 1, ... from top to bottom."""
    axes.set_yticks(range(len(names)), [make_label(name) for name in names])
    axes.set_ylim(len(names) - 0.5, -0.5)


def draw_legend(axes: Axes, handles: Sequence[Artist], names: Sequence[str]) -> None:
    """Draw a legend above the axes, in as many columns as fit."""
    labels = [make_label(name, 60) for name in names]
    entry_width = 40 + max(map(estimate_width, labels))
    n_columns = max(1, int(axes.bbox.width / entry_width))
    axes.legend(handles, labels, loc="lower left", bbox_to_anchor=(0, 1), ncols=n_columns)


def write_below(axes: Axes, x: float, depth: float, text: str, **style: Any) -> None:
    """Write a line of text, ``x`` points to the right of the axes' lower left corner and ``depth`` points below it."""
    axes.annotate(make_label(text), (x, -depth), xycoords="axes points", **style)


class Cell(NamedTuple):
    """A rectangle around the position ``x``, such as a bar, in the units of the data."""

    x: float
    bottom: float
    top: float
    colour: Any
    tooltip: str


def draw_cells(axes: Axes, cells: Sequence[Cell], width: float) -> None:
    """Draw rectangles as one artist, because ``Axes.bar`` is slow for the thousands of a heat map."""
    from matplotlib.collections import PolyCollection

    outlines = []
    for cell in cells:
        left = cell.x - width / 2
        right = cell.x + width / 2
        outlines.append([(left, cell.bottom), (right, cell.bottom), (right, cell.top), (left, cell.top)])

    rectangles = PolyCollection(outlines, facecolors=[cell.colour for cell in cells], linewidths=0)
    set_tooltips(rectangles, [cell.tooltip for cell in cells])
    axes.add_collection(rectangles)
    axes.autoscale_view()
