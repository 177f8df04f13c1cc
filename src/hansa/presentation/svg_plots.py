"""The charts of a classifier in a run's report, as inline SVG: its confusion matrix, ROC curves and calibration.

They share the style sheet, the axes and the units of :mod:`hansa.presentation.svg_charts`, which says why they do without
Matplotlib. NaN marks a missing or suppressed value.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from hansa.presentation.chart_labels import abbreviate_labels, measure_label
from hansa.presentation.svg_charts import (
    HEIGHT,
    WIDTH,
    Frame,
    Interval,
    Series,
    draw_legend,
    draw_line,
    draw_x_axis,
    draw_y_axis,
    estimate_width,
    is_plottable,
    list_styles,
    number,
    render_empty,
    split_segments,
    text,
    ticks,
    wrap_svg,
)

MAX_ROWS: Final = 40
"""The maximum number of rows and of columns in a heat map."""
_MAX_LABEL_WIDTH: Final = 120


def draw_heatmap(
    title: str,
    rows: Sequence[str],
    columns: Sequence[str],
    cells: Sequence[Sequence[float]],
    format_value: Callable[[float], str],
    axes: tuple[str, str] = ("", ""),
) -> str:
    """Render a matrix of counts whose cells are shaded by magnitude.

    Args:
        title: the heading.
        rows, columns: the labels.
        cells: the values, by row.
        format_value: formats a finite value.
        axes: what the rows and the columns stand for.

    >>> draw_heatmap("confusion", ["no", "yes"], ["no", "yes"], [[5, 1], [2, 7]], str).count("<rect")
    4
    """
    rows = rows[:MAX_ROWS]
    columns = columns[:MAX_ROWS]
    if not rows or not columns:
        return render_empty(title)

    full = max((value for row in cells for value in row if is_plottable(value)), default=0.0) or 1.0

    row_axis, column_axis = axes
    labels, key = abbreviate_labels([*rows, *columns], _MAX_LABEL_WIDTH)
    row_labels = labels[: len(rows)]
    column_labels = labels[len(rows) :]
    grid = _lay_out_grid(row_labels, column_labels, row_axis, column_axis)
    left, top, width, height, _ = grid

    parts = [
        _draw_text((left + WIDTH - 12) / 2, 36, column_axis, "middle", 'class="minor"'),
        _draw_y_label(row_axis, top + height * len(rows) / 2),
        *_draw_column_labels(column_labels, grid),
    ]

    font = 'class="large"' if len(columns) <= 4 else ""
    described = []
    for row, (row_name, values) in enumerate(zip(rows, cells, strict=False)):
        y = top + height * row
        parts.append(_draw_text(left - 6, y + height / 2 + 4, row_labels[row], "end"))

        for column, (column_name, value) in enumerate(zip(columns, values, strict=False)):
            label = format_value(value) if is_plottable(value) else "–"
            row_title = f"{row_axis} {row_name}".strip()
            column_title = f"{column_axis} {column_name}".strip()
            description = f"{row_title}, {column_title}: {label}"
            described.append(description)

            x = left + width * column
            box = f'x="{x + 0.5:.1f}" y="{y + 0.5:.1f}" width="{width - 1:.1f}" height="{height - 1:.1f}"'
            opacity = 0.05 + 0.5 * value / full if is_plottable(value) else 0.0
            parts.append(
                f'<rect class="bar" fill-opacity="{opacity:.2f}" {box}><title>{text(description)}</title></rect>'
            )
            if estimate_width(label) < width:
                parts.append(_draw_text(x + width / 2, y + height / 2 + 4, label, "middle", font))

    return wrap_svg(title, int(top + height * len(rows) + 8), parts, "; ".join(described[:16]), key=key)


class _Grid(NamedTuple):
    """The layout of a heat map: the corner of its first cell, a cell's size, and whether column labels stand upright."""

    left: float
    top: float
    cell_width: float
    cell_height: float
    has_upright_labels: bool


def _lay_out_grid(rows: Sequence[str], columns: Sequence[str], row_axis: str, column_axis: str) -> _Grid:
    """Fit the cells into the space that the axes' titles and the labels leave."""
    row_axis_width = 18 if row_axis else 0
    left = 10 + row_axis_width + max(map(measure_label, rows))
    cell_width = (WIDTH - 12 - left) / len(columns)
    cell_height = max(12.0, min(cell_width, 220 / len(rows), 90.0))

    label_width = max(map(measure_label, columns))
    has_upright_labels = label_width > cell_width
    column_axis_height = 16 if column_axis else 0
    label_height = label_width + 4 if has_upright_labels else 16
    top = 28 + column_axis_height + label_height

    return _Grid(left, top, cell_width, cell_height, has_upright_labels)


def _draw_column_labels(columns: Sequence[str], grid: _Grid) -> list[str]:
    parts = []
    y = grid.top - 5
    for column, name in enumerate(columns):
        x = grid.left + grid.cell_width * (column + 0.5)
        if grid.has_upright_labels:
            rotation = f'transform="rotate(-90 {x + 4:.1f} {y:.1f})"'
            parts.append(_draw_text(x + 4, y, name, "start", rotation))
        else:
            parts.append(_draw_text(x, y, name, "middle"))
    return parts


def draw_probabilities(
    title: str,
    series: Sequence[Series],
    axes: tuple[str, str],
    diagonal: bool = False,
    *,
    high: float = 1.0,
    has_dots: bool = False,
) -> str:
    """Render curves of one probability against another, such as ROC curves.

    Args:
        title: the heading.
        series: the curves.
        axes: the labels of the x-axis and the y-axis.
        diagonal: whether to draw the line y = x.
        high: the probability that both axes must reach.
        has_dots: whether to mark each point.
    """
    segments = [split_segments(curve.points) for curve in series]
    if not any(segments):
        return render_empty(title)

    marks = ticks(0.0, high if 0 < high < 1 else 1.0, 5)
    legend, top = draw_legend(series)
    frame = Frame(
        left=54,
        top=top + 10,
        right=WIDTH - 16,
        bottom=top + HEIGHT - 20,
        x=Interval(0.0, marks[-1]),
        y=Interval(0.0, marks[-1]),
    )

    x_label, y_label = axes
    parts = [
        legend,
        *draw_y_axis(frame, marks, [number(tick, marks) for tick in marks]),
        *draw_x_axis(frame, marks, x_label),
        _draw_y_label(y_label, (frame.top + frame.bottom) / 2),
    ]
    if diagonal:
        parts.append(
            f'<line class="axis" stroke-dasharray="3 3" x1="{frame.left}" y1="{frame.bottom}" x2="{frame.right}" y2="{frame.top}"/>'
        )

    for style, pieces in zip(list_styles(series), segments, strict=True):
        parts += draw_line(frame, pieces, style)
        if has_dots:
            parts += draw_line(frame, [[point] for piece in pieces for point in piece], style)

    return wrap_svg(title, int(frame.bottom + 40), parts, "; ".join(curve.name for curve in series))


def _draw_y_label(label: str, middle: float) -> str:
    """Draw the title of the y-axis at the left edge."""
    return _draw_text(10, middle, label, "middle", f'class="minor" transform="rotate(-90 10 {middle:.1f})"')


def _draw_text(x: float, y: float, content: str, anchor: str, attributes: str = "") -> str:
    """Draw escaped text whose baseline has its start, middle or end, as ``anchor`` says, at (x, y)."""
    if content:
        return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" {attributes}>{text(content)}</text>'
    return ""
