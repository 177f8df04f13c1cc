"""The basic kinds of chart: bars, histograms, intervals and heat maps. NaN marks a missing or suppressed value."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from hansa.presentation.number_formats import DASH, format_cell
from hansa.presentation.plots.chart import (
    BLUE,
    FAINT,
    ORANGE,
    Cell,
    Chart,
    draw_cells,
    label_rows,
    make_empty_chart,
    make_label,
    mask_extremes,
    set_tooltips,
)
from hansa.presentation.svg_charts import MAX_BARS, estimate_width, is_plottable, number

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_MAX_ROWS: Final = 40
"""The maximum number of rows in an interval plot or a heat map, and of columns in the latter."""


def make_bars(
    title: str, labels: Sequence[str], values: Sequence[float], format_value: Callable[[float], str] = format_cell
) -> Chart:
    """Return horizontal bars from top to bottom, each with its value."""
    rows = [(label, value) for label, value in zip(labels, values, strict=True) if not math.isnan(value)]
    if not rows:
        return make_empty_chart(title)
    if len(rows) > MAX_BARS:
        title += f", first {MAX_BARS}"
        rows = rows[:MAX_BARS]

    description = "; ".join(f"{label}: {format_value(value)}" for label, value in rows[:10])
    return Chart(title, description, (280, 17 * len(rows)), partial(_draw_bars, rows, format_value))


def _draw_bars(rows: Sequence[tuple[str, float]], format_value: Callable[[float], str], axes: Axes) -> None:
    lengths = [value if is_plottable(value) else 0.0 for _, value in rows]
    bars = axes.barh(range(len(rows)), lengths, height=0.7, color=BLUE, edgecolor=BLUE, linewidth=0.5)
    for row, (label, value) in enumerate(rows):
        set_tooltips(bars[row], [label])
        end = (max(0.0, lengths[row]), row)
        axes.annotate(format_value(value), end, (4, -4), textcoords="offset points", color=FAINT, annotation_clip=False)

    label_rows(axes, [label for label, _ in rows])
    axes.set_xlim(left=min(0.0, *lengths))
    axes.set_xticks([])
    axes.spines["bottom"].set_visible(False)


def make_histogram(title: str, labels: Sequence[str], counts: Sequence[float], x_label: str) -> Chart:
    """Return a histogram of binned counts, with a cross in place of a suppressed one."""
    if not any(map(is_plottable, counts)):
        return make_empty_chart(title)

    described = [f"{label}: {_format(count)}" for label, count in zip(labels, counts, strict=True)]
    return Chart(title, "; ".join(described[:10]), (390, 170), partial(_draw_histogram, labels, counts, x_label))


def _draw_histogram(labels: Sequence[str], counts: Sequence[float], x_label: str, axes: Axes) -> None:
    bin_width = axes.bbox.width / len(counts)
    bars = [
        Cell(x, 0, count, BLUE, f"{labels[x]}: {number(count)}")
        for x, count in enumerate(counts)
        if is_plottable(count)
    ]
    draw_cells(axes, bars, 0.94)
    for bar in bars:
        if estimate_width(number(bar.top)) < bin_width:
            top = (bar.x, max(0.0, bar.top))
            axes.annotate(number(bar.top), top, (0, 3), textcoords="offset points", ha="center", color=FAINT)

    suppressed = [x for x, count in enumerate(counts) if not is_plottable(count)]
    if suppressed:
        heights = [0.05] * len(suppressed)
        axes.plot(suppressed, heights, "x", color=ORANGE, markeredgewidth=1.5, transform=axes.get_xaxis_transform())

    # Only so many bins get a label that labels do not overlap.
    names = [make_label(label, 18) for label in labels]
    stride = math.ceil((4 + max(map(estimate_width, names))) / bin_width)
    axes.set_xticks(range(0, len(names), stride), names[::stride])

    tops = [bar.top for bar in bars]
    axes.set(xlim=(-0.5, len(counts) - 0.5), ylim=(min(0, *tops), 1.1 * max(1, *tops)), xlabel=make_label(x_label))
    axes.locator_params("y", integer=True)
    axes.yaxis.set_major_formatter("{x:,.10g}")
    axes.grid(axis="y")


def make_intervals(title: str, rows: Mapping[str, tuple[float, float, float]], x_label: str) -> Chart:
    """Return a dot and a line for each (low, estimate, high), from top to bottom. A non-finite bound leaves only the dot."""
    rows = dict(list(rows.items())[:_MAX_ROWS])
    if not any(is_plottable(value) for row in rows.values() for value in row):
        return make_empty_chart(title)

    described = [
        f"{name}: {_format(estimate)} ({_format(low)} to {_format(high)})"
        for name, (low, estimate, high) in rows.items()
        if is_plottable(estimate)
    ]
    draw = partial(_draw_intervals, rows, described, x_label)
    return Chart(title, "; ".join(described[:10]), (330, 22 * len(rows) + 4), draw)


def _draw_intervals(rows: Mapping[str, Sequence[float]], tooltips: Sequence[str], x_label: str, axes: Axes) -> None:
    lows, estimates, highs = map(mask_extremes, zip(*rows.values(), strict=True))
    axes.hlines(range(len(rows)), lows, highs, color=BLUE)
    (dots,) = axes.plot(estimates, range(len(rows)), "o", color=BLUE)
    set_tooltips(dots, tooltips)

    label_rows(axes, list(rows))
    axes.margins(x=0.1)
    axes.set_xlabel(make_label(x_label))


def make_heatmap(
    title: str,
    rows: Sequence[str],
    columns: Sequence[str],
    values: Sequence[Sequence[float]],
    format_value: Callable[[float], str],
    full: float = 0.0,
) -> Chart:
    """Return a matrix whose cells are shaded by magnitude, and coloured by sign.

    Args:
        title: the heading.
        rows, columns: the labels.
        values: the values, by row.
        format_value: formats a finite value.
        full: the magnitude of the darkest shade; 0 for the largest in the matrix.
    """
    rows = rows[:_MAX_ROWS]
    columns = columns[:_MAX_ROWS]
    if not rows or not columns:
        return make_empty_chart(title)

    magnitudes = [abs(value) for row in values for value in row if is_plottable(value)]
    full = full or max(magnitudes, default=0.0) or 1.0

    cells = {}
    for y, row in enumerate(rows):
        for x, (column, value) in enumerate(zip(columns, values[y], strict=False)):
            label = format_value(value) if is_plottable(value) else DASH
            opacity = 0.05 + 0.5 * min(1.0, abs(value) / full) if is_plottable(value) else 0.01
            colour = (ORANGE if value < 0 else BLUE, opacity)
            cells[Cell(x, y - 0.485, y + 0.485, colour, f"{row}, {column}: {label}")] = label

    width = max(350, 12 * len(columns))
    row_height = max(12.0, min(width / len(columns), 220 / len(rows), 50.0))
    description = "; ".join(cell.tooltip for cell in list(cells)[:16])
    return Chart(title, description, (width, row_height * len(rows)), partial(_draw_heatmap, rows, columns, cells))


def _draw_heatmap(rows: Sequence[str], columns: Sequence[str], cells: Mapping[Cell, str], axes: Axes) -> None:
    cell_width = axes.bbox.width / len(columns)
    draw_cells(axes, list(cells), 1 - 1.5 / cell_width)
    for cell, label in cells.items():
        if estimate_width(label) < cell_width:
            axes.text(cell.x, (cell.bottom + cell.top) / 2, label, ha="center", va="center")

    names = [make_label(column) for column in columns]
    wrapped = [textwrap.wrap(name, max(1, int(cell_width / 7)), break_long_words=False) for name in names]
    axes.tick_params(bottom=False, labelbottom=False, labeltop=True)
    axes.set_xticks(range(len(names)), ["\n".join(lines) for lines in wrapped])
    if any(estimate_width(line) > cell_width for lines in wrapped for line in lines):
        axes.set_xticklabels(names, rotation=90, rotation_mode="anchor", ha="left", va="center")

    label_rows(axes, rows)
    axes.set_xlim(-0.5, len(columns) - 0.5)
    axes.spines["bottom"].set_visible(False)


def _format(value: float) -> str:
    return number(value) if is_plottable(value) else DASH
