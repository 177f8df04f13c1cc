"""Small inline SVG charts: line charts, bar charts, matrices and histograms.

Every run's report has about a dozen of them, and the console draws them again as a run proceeds. Unlike the plots of results in
:mod:`hansa.presentation.plots`, they therefore do without Matplotlib. With it, such a report takes over 40 times as long, and
the benchmark ``console/page``, which has a single chart, more than twice as long with the import.

All functions are pure. Axes inherit the page's text colour, and series take theirs from :data:`STYLE`, which covers
light, dark and print. Series also differ in dash pattern, for print and for colour-blind readers.

A chart is drawn in a viewBox that is :data:`WIDTH` units wide, with y pointing down; the literal numbers in the drawing
code are margins and offsets in those units. Each chart function chooses its ranges, builds a :class:`Frame` that maps
data to positions, collects SVG elements in ``parts``, and passes them to :func:`wrap_svg`. The charts come first, then
the formatting of numbers and text, and last the axes, legends and lines, which :mod:`hansa.presentation.svg_plots` shares.
"""

from __future__ import annotations

import html
import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from operator import itemgetter
from typing import Final, NamedTuple, final

from hansa.presentation.chart_labels import LINE_HEIGHT, measure_label, wrap_label

WIDTH: Final = 440
"""Width of the viewBox; the rendered chart scales to its container."""

HEIGHT: Final = 240

MAX_POINTS: Final = 400
"""The approximate maximum number of points per line; longer lines are downsampled to each bucket's extremes."""

MAX_BARS: Final = 60
"""The maximum number of bars; use a histogram beyond that."""

MAX_MAGNITUDE: Final = 1e100
"""The magnitude limit for plotted values, which keeps coordinate arithmetic from overflowing."""

COLOURS: Final = 6
STYLES: Final = 3 * COLOURS
"""The number of distinct combinations of colour and dash pattern."""

_MAX_ALT_ROWS: Final = 10
"""The maximum number of rows described in a chart's ARIA label."""
_ROW_NAME_WIDTH: Final = 210
"""A row's name wraps at this width."""
_MAX_LABEL_CHARS: Final = 300
"""Only a longer label is shortened, which bounds the size of a chart."""

PALETTE: Final = ("#0b6bb5", "#c4460a", "#1a7f4b", "#a3348f", "#8a6a00", "#4d5866")
_DARK: Final = ("#5cb3f2", "#f58a55", "#55c98d", "#e07fcf", "#d9b534", "#a9b4c0")
_DASHES: Final = ((), (7, 4), (2, 3), (9, 3, 2, 3), (12, 4), (4, 2, 1, 2))


def get_dashes(style: int) -> tuple[int, ...]:
    """Return the lengths of a series' dashes and gaps; none for a solid line."""
    # Each pass through the colours shifts the dash patterns by one, so that every combination is distinct.
    return _DASHES[(style + style // COLOURS) % COLOURS]


def _scheme(colours: Sequence[str], marked: str) -> str:
    """Return the CSS variables for the series' colours and the colour of marked values."""
    return "".join(f"--series-{index}: {colour}; " for index, colour in enumerate(colours)) + f"--marked: {marked};"


def _format_rules(svg: str, colours: Sequence[str], marked: str) -> str:
    """Return the CSS of the charts' elements, below the selector ``svg``, in the colours of the series and of marked values."""
    rules = f"""{svg} text {{ fill: currentColor; }}
{svg} .title {{ font-size: 13px; font-weight: 600; }}
{svg} .grid {{ stroke: currentColor; stroke-opacity: 0.15; }}
{svg} .axis {{ stroke: currentColor; stroke-opacity: 0.6; }}
{svg} .minor {{ fill-opacity: 0.75; }}
{svg} .marked {{ fill: {marked}; }}
{svg} .bar {{ fill: {colours[0]}; }}
{svg} .other {{ fill: currentColor; fill-opacity: 0.45; }}
{svg} .track {{ fill: currentColor; fill-opacity: 0.08; }}
{svg} .large {{ font-size: 14px; }}
{svg} .strong {{ font-weight: 700; }}
{svg} .whisker {{ stroke: {colours[0]}; stroke-width: 2; }}
{svg} .missed {{ stroke: {marked}; stroke-width: 1.5; fill: none; }}
"""

    # Each style index has the class sN for its lines, and pN for its points and areas.
    for style in range(STYLES):
        colour = colours[style % COLOURS]
        dashes = " ".join(map(str, get_dashes(style))) or "none"
        rules += (
            f"{svg} .s{style} {{ stroke: {colour}; fill: none; stroke-width: 2; stroke-linejoin: round;"
            f" stroke-dasharray: {dashes}; }}\n"
            f"{svg} .p{style} {{ fill: {colour}; }}\n"
        )

    # Matplotlib's shapes have no classes, so their colours select them.
    for light, colour in zip(PALETTE, colours, strict=True):
        rules += f'{svg} [fill="{light}"] {{ fill: {colour}; }} {svg} [stroke="{light}"] {{ stroke: {colour}; }}\n'
    return rules


STYLE: Final = f"""
:root {{ {_scheme(PALETTE, "#c4460a")} }}
@media screen and (prefers-color-scheme: dark) {{ :root {{ {_scheme(_DARK, "#f58a55")} }} }}
svg.chart {{ display: block; width: 100%; height: auto; font: 11px system-ui, sans-serif; overflow: visible; }}
""" + _format_rules("svg.chart", [f"var(--series-{index})" for index in range(COLOURS)], "var(--marked)")
"""The charts' style sheet; include it once per page."""

_BACKGROUND_STYLE: Final = """svg { color: #18212b; } .ground { fill: #f4f6f8; }
@media screen and (prefers-color-scheme: dark) { svg { color: #e6ebf0; } .ground { fill: #1b2128; } }
"""


class Interval(NamedTuple):
    """The range of an axis."""

    low: float
    high: float

    def locate(self, value: float) -> float:
        """Return where a value lies, from 0 at the low end to 1 at the high end."""
        return (value - self.low) / (self.high - self.low)


@final
@dataclass(frozen=True)
class Series:
    """One line of a chart.

    Args:
        name: its name in the legend.
        points: (x, y) in the order of x; a y that is None or not finite breaks the line.
        style: the index of its colour and dash pattern, to keep them across charts; None for its position.
    """

    name: str
    points: Sequence[tuple[float, float | None]]
    style: int | None = None


@final
@dataclass(frozen=True)
class Frame:
    """Maps data coordinates to the plot area.

    Args:
        left, top, right, bottom: the edges of the plot area in the viewBox.
        x, y: the ranges of the data that the area spans.
    """

    left: float
    top: float
    right: float
    bottom: float
    x: Interval
    y: Interval

    def scale_x(self, x: float) -> float:
        """Return the horizontal position of a value."""
        return self.left + self.x.locate(x) * (self.right - self.left)

    def scale_y(self, y: float) -> float:
        """Return the vertical position of a value. SVG's y-axis points down."""
        return self.bottom - self.y.locate(y) * (self.bottom - self.top)

    def at(self, x: float, y: float) -> tuple[float, float]:
        """Return the position of a data point."""
        return self.scale_x(x), self.scale_y(y)


def lines(title: str, series: Sequence[Series], x_label: str, whole: bool = False, *, full: float = 0.0) -> str:
    """Render a line chart.

    Args:
        title: the heading, also used as the ARIA label.
        series: drawn in order; a series with no finite value appears only in the legend.
        x_label: the x-axis label, with its unit.
        whole: whether to use integer x ticks, as for rounds.
        full: the largest value of a bounded metric, such as 1 for accuracy. The y-axis then covers 0 to this value.

    >>> svg = lines("accuracy", [Series("test", [(0, 0.1), (1, 0.8)])], "round", whole=True)
    >>> svg.startswith("<svg") and "polyline" in svg
    True
    """
    segments = [split_segments(_skip_negative_start(curve.points) if full else curve.points) for curve in series]
    points = [point for pieces in segments for piece in pieces for point in piece]
    if not points:
        return render_empty(title)

    x_ticks, x_range = _choose_x_axis([x for x, _ in points], whole)

    ys = [y for _, y in points]
    if full:
        y_ticks = ticks(min(0.0, *ys), max(full, *ys), 5)
        if max(ys) <= full:
            y_ticks[-1] = full
    else:
        y_ticks = ticks(min(ys), max(ys), 5, whole=all(float(y).is_integer() for y in ys))
    names = [number(value, y_ticks) for value in y_ticks]

    legend, top = draw_legend(series)
    frame = Frame(
        left=12 + estimate_width(max(names, key=len)),
        top=top + 10,
        right=WIDTH - 12,
        bottom=top + HEIGHT - 60,
        x=x_range,
        y=Interval(y_ticks[0], y_ticks[-1]),
    )

    parts = [legend, *draw_y_axis(frame, y_ticks, names), *draw_x_axis(frame, x_ticks, x_label)]
    alt_text = []
    for curve, style, pieces in zip(series, list_styles(series), segments, strict=True):
        parts += draw_line(frame, pieces, style)
        if pieces:
            _, first = pieces[0][0]
            _, last = pieces[-1][-1]
            alt_text.append(f"{curve.name}: from {number(first)} to {number(last)}")

    return wrap_svg(title, int(frame.bottom + 40), parts, "; ".join(alt_text))


def _skip_negative_start(points: Sequence[tuple[float, float | None]]) -> Sequence[tuple[float, float | None]]:
    """Return a curve from where it first reaches 0, if it does. An untrained model's R² would flatten all the rest."""
    start = next((index for index, (_, y) in enumerate(points) if y is not None and y >= 0), 0)
    return points[start:]


def render_empty(title: str) -> str:
    """Render the note that replaces a chart without values."""
    return wrap_svg(title, 60, ['<text x="0" y="44" class="minor">no finite values to plot</text>'])


def _choose_x_axis(xs: Sequence[float], whole: bool) -> tuple[list[float], Interval]:
    """Return the ticks and the range of a line chart's x-axis. A single x value is centred."""
    if max(xs) > min(xs):
        return ticks(min(xs), max(xs), 6, whole), Interval(min(xs), max(xs))

    margin = max(1.0, abs(xs[0]))
    return [xs[0]], Interval(xs[0] - margin, xs[0] + margin)


def _choose_bar_range(values: Iterable[float]) -> Interval:
    """Return the range of a bar chart, which includes zero and all values, and is never empty."""
    with_zero = [0.0, *values]
    low = min(with_zero)
    high = max(with_zero)
    return Interval(low, low + 1 if high == low else high)


def bars(
    title: str,
    values: Mapping[str, float],
    marked: frozenset[str] = frozenset(),
    format_value: Callable[[float], str] | None = None,
) -> str:
    """Render a horizontal bar chart with a zero baseline, in the given order from top to bottom.

    Args:
        title: the heading.
        values: the values by name; a non-finite value gets a note instead of a bar.
        marked: the names to highlight.
        format_value: formats a finite value.
    """
    finite = [value for value in values.values() if is_plottable(value)]
    x_range = _choose_bar_range(finite)

    # If any value has decimals, all get the same number of them.
    has_fractions = any(not float(value).is_integer() for value in finite)
    largest_magnitude = max(x_range.high, -x_range.low)
    shows_decimals = has_fractions and 1e-3 <= largest_magnitude < 1e4

    def label_value(value: float) -> str:
        if not is_plottable(value):
            return number(value)
        if format_value is not None:
            return format_value(value)
        return f"{value:,.4f}" if shows_decimals else number(value)

    value_label_width = 52
    names = _draw_row_names(values, top=24, row_height=17)
    frame = Frame(names.width, 24, WIDTH - value_label_width, names.bottom, x=x_range, y=Interval(0, 1))

    parts = []
    alt_text = []
    for row, (name, value) in enumerate(values.items()):
        middle = names.middles[row]
        parts.append(names.parts[row])

        end = frame.scale_x(0)  # The label follows the bar's right end, or the baseline if there is no bar.
        if is_plottable(value):
            start, end = sorted((frame.scale_x(0), frame.scale_x(value)))
            kind = "marked" if name in marked else "bar"
            width = max(end - start, 0.5)
            parts.append(f'<rect class="{kind}" x="{start:.1f}" y="{middle - 6:.1f}" width="{width:.1f}" height="12"/>')

        value_label = label_value(value)
        parts.append(f'<text class="minor" x="{end + 4:.1f}" y="{middle + 4:.1f}">{value_label}</text>')
        if row < _MAX_ALT_ROWS:
            alt_text.append(f"{name}: {value_label}")

    if len(values) > _MAX_ALT_ROWS:
        alt_text.append(f"and {len(values) - _MAX_ALT_ROWS} more")
    return wrap_svg(title, int(names.bottom) + 6, parts, "; ".join(alt_text))


class _RowNames(NamedTuple):
    """The names to the left of a chart's rows: their elements, each row's middle, and the room that they take."""

    parts: list[str]
    middles: list[float]
    width: float
    bottom: float


def _draw_row_names(names: Iterable[str], top: float, row_height: float) -> _RowNames:
    """Draw the names from ``top`` down. A row grows by the further lines of its name."""
    labels = [split_label(name, _ROW_NAME_WIDTH) for name in names]
    width = 10 + max((measure_label(line) for label in labels for line in label), default=0.0)

    parts = []
    middles = []
    for label in labels:
        height = row_height + LINE_HEIGHT * (len(label) - 1)
        parts.append(_draw_label(label, width - 6, top + row_height / 2 + 4, ' text-anchor="end"'))
        middles.append(top + height / 2)
        top += height

    return _RowNames(parts, middles, width, top)


def matrix(title: str, rows: Mapping[str, Sequence[bool | None]], columns: Sequence[int], x_label: str) -> str:
    """Render a grid with a square for True, a cross for False and nothing for None.

    Args:
        title: the heading.
        rows: the cells by row name, from top to bottom.
        columns: each column's x value.
        x_label: the x-axis label.

    >>> matrix("took part", {"north": [True, None]}, [1, 2], "round").count('class="bar"')
    1
    """
    names = _draw_row_names(rows, top=22.5, row_height=15)
    left = names.width
    cell_width = (WIDTH - 12 - left) / max(1, len(columns))

    mark_size = min(cell_width * 0.8, 10.0)
    parts = []
    alt_text = []
    for row, (name, cells) in enumerate(rows.items()):
        middle = names.middles[row]
        parts.append(names.parts[row])

        for column, cell in enumerate(cells):
            if cell is not None:
                x = left + cell_width * (column + 0.5) - mark_size / 2
                y = middle - mark_size / 2
                parts.append(_draw_square(x, y, mark_size) if cell else _draw_cross(x, y, mark_size))

        if row < _MAX_ALT_ROWS:
            n_squares = sum(cell is True for cell in cells)
            n_marks = sum(cell is not None for cell in cells)
            alt_text.append(f"{name}: {n_squares} of {n_marks}")

    # The axis names its first and its last column.
    bottom = int(names.bottom) + 14
    first_label = text(f"{x_label} {columns[0]:,}")
    parts.append(f'<text class="minor" x="{left:.1f}" y="{bottom}" text-anchor="start">{first_label}</text>')
    if len(columns) > 1:
        parts.append(f'<text class="minor" x="{WIDTH - 12:.1f}" y="{bottom}" text-anchor="end">{columns[-1]:,}</text>')

    return wrap_svg(title, bottom + 8, parts, "; ".join(alt_text))


def _draw_square(x: float, y: float, size: float) -> str:
    return f'<rect class="bar" x="{x:.1f}" y="{y:.1f}" width="{size:.1f}" height="{size:.1f}"/>'


def _draw_cross(x: float, y: float, size: float) -> str:
    """Draw the two diagonals of the square whose top left corner is at (x, y)."""
    return f'<path class="missed" d="M{x:.1f} {y:.1f}l{size:.1f} {size:.1f}m0 {-size:.1f}l{-size:.1f} {size:.1f}"/>'


def contrast(
    title: str, values: Mapping[str, float], highlight: str, format_value: Callable[[float], str], full: float = 0.0
) -> str:
    """Render a few values as large bars, with one highlighted.

    Args:
        title: the heading.
        values: the values by name, from top to bottom; a non-finite value has no bar.
        highlight: the name to highlight.
        format_value: formats a value.
        full: the value of a full-width bar for bounded metrics, such as 1 for accuracy.

    >>> "0.9" in contrast("accuracy", {"together": 0.9, "alone": 0.7}, "together", str, full=1.0)
    True
    """
    finite = [value for value in values.values() if is_plottable(value)]
    low = min([0.0, *finite])
    high = max([0.0, full, *finite])
    if high == low:
        high = low + 1

    frame = Frame(left=0, top=0, right=WIDTH, bottom=0, x=Interval(low, high), y=Interval(0, 1))
    parts = []
    alt_text = []
    for row, (name, value) in enumerate(values.items()):
        y = 42 + 50 * row
        highlighted = name == highlight
        label = format_value(value) if is_plottable(value) else "not finite"
        alt_text.append(f"{name}: {label}")
        weight = " strong" if highlighted else ""
        parts.append(
            f'<text class="large{weight}" x="0" y="{y}">{text(shorten(name, 46))}</text>'
            f'<text class="large{weight}" x="{WIDTH}" y="{y}" text-anchor="end">{text(label)}</text>'
            f'<rect class="track" x="0" y="{y + 8}" width="{WIDTH}" height="14" rx="3"/>'
        )

        if is_plottable(value):
            start, end = sorted((frame.scale_x(0), frame.scale_x(value)))
            kind = "bar" if highlighted else "other"
            parts.append(
                f'<rect class="{kind}" x="{start:.1f}" y="{y + 8}" width="{max(end - start, 2):.1f}" height="14" rx="3"/>'
            )

    return wrap_svg(title, 26 + 50 * len(values), parts, "; ".join(alt_text))


def ranges(
    title: str,
    values: Mapping[str, tuple[float, float]],
    highlight: str,
    format_value: Callable[[float], str],
    full: float = 0.0,
) -> str:
    """Render a few intervals as horizontal bars, each with a dot at one endpoint.

    Args:
        title: the heading.
        values: the endpoints by name, from top to bottom, with the dotted one last. Non-finite intervals are omitted.
        highlight: the name to highlight.
        format_value: formats a value.
        full: the value at the right edge, as in :func:`contrast`.

    >>> ranges("accuracy", {"together": (0.5, 0.9)}, "together", str, full=1.0).count("<circle")
    1
    """
    finite = {name: ends for name, ends in values.items() if all(map(is_plottable, ends))}
    high = max([0.0, full, *(end for ends in finite.values() for end in ends)])

    frame = Frame(left=0, top=0, right=WIDTH, bottom=0, x=Interval(0.0, high or 1.0), y=Interval(0, 1))
    parts = []
    alt_text = []
    for row, (name, (plain_end, dotted_end)) in enumerate(finite.items()):
        y = 34 + 32 * row
        kind = "bar" if name == highlight else "other"
        weight = "strong" if name == highlight else ""
        start = frame.scale_x(min(plain_end, dotted_end))
        end = frame.scale_x(max(plain_end, dotted_end))
        label = f"{format_value(plain_end)} to {format_value(dotted_end)}"
        alt_text.append(f"{name}: {label}")
        parts.append(
            f'<text class="{weight}" x="0" y="{y}">{text(shorten(name, 54))}</text>'
            f'<text class="{weight}" x="{WIDTH}" y="{y}" text-anchor="end">{text(label)}</text>'
            f'<rect class="track" x="0" y="{y + 7}" width="{WIDTH}" height="6" rx="3"/>'
            f'<rect class="{kind}" x="{start:.1f}" y="{y + 7}" width="{end - start:.1f}" height="6" rx="3"/>'
            f'<circle class="{kind}" cx="{frame.scale_x(dotted_end):.1f}" cy="{y + 10}" r="5"/>'
        )

    return wrap_svg(title, 24 + 32 * len(finite), parts, "; ".join(alt_text))


def histogram(title: str, values: Sequence[float], marked: Sequence[float], x_label: str, bins: int = 20) -> str:
    """Render a histogram of ``values``, highlighting the part of each bin that is in ``marked``.

    Args:
        title: the heading.
        values: the samples; non-finite ones are ignored.
        marked: a subset of ``values``.
        x_label: the x-axis label.
        bins: the number of bins.
    """
    finite = [value for value in values if is_plottable(value)]
    if not finite:
        return render_empty(title)

    low = min(finite)
    high = max(finite)
    if not high > low:
        margin = max(abs(low) * 0.5, 0.5)
        low = low - margin
        high = high + margin

    bin_width = (high - low) / bins

    def count_by_bin(samples: Sequence[float]) -> list[int]:
        counts = [0] * bins
        for value in samples:
            if is_plottable(value):
                index = int((value - low) / bin_width)
                counts[max(0, min(bins - 1, index))] += 1
        return counts

    all_counts = count_by_bin(finite)
    marked_counts = count_by_bin(marked)

    y_ticks = ticks(0, max(all_counts), 4, whole=True)
    names = [number(value, y_ticks) for value in y_ticks]
    frame = Frame(
        left=12 + estimate_width(max(names, key=len)),
        top=30,
        right=WIDTH - 12,
        bottom=HEIGHT - 40,
        x=Interval(low, high),
        y=Interval(0, y_ticks[-1]),
    )
    x_ticks = [tick for tick in ticks(low, high, 6) if low <= tick <= high]
    bar_width = (frame.right - frame.left) / bins

    parts = [*draw_y_axis(frame, y_ticks, names), *draw_x_axis(frame, x_ticks, x_label)]
    for index, (total_count, marked_count) in enumerate(zip(all_counts, marked_counts, strict=True)):
        # The marked part of a bin is drawn over its whole bar.
        for css_class, count in (("bar", total_count), ("marked", marked_count)):
            if count:
                x, y = frame.at(low + index * bin_width, count)
                parts.append(
                    f'<rect class="{css_class}" x="{x + 0.5:.1f}" y="{y:.1f}" width="{bar_width - 1:.1f}" '
                    f'height="{frame.bottom - y:.1f}"/>'
                )

    return wrap_svg(title, HEIGHT, parts)


def standalone(*charts: str) -> str:
    """Combine charts side by side into one SVG document with its own style sheet and light or dark background.

    Args:
        charts: SVG rendered by this module.

    >>> standalone(lines("loss", [Series("test", [(0, 2.0), (1, 1.0)])], "round")).count("<svg")
    2
    """
    gap = 28
    heights = [chart_height for _, chart_height in map(read_size, charts)]
    width = gap + (WIDTH + gap) * len(charts)
    height = max(heights) + 2 * gap

    placed = []
    for index, (chart, chart_height) in enumerate(zip(charts, heights, strict=True)):
        x = gap + (WIDTH + gap) * index
        y = (height - chart_height) // 2
        box = f'x="{x}" y="{y}" width="{WIDTH}" height="{chart_height}"'
        style = f'style="width: {WIDTH}px; height: {chart_height}px"'
        placed.append(chart.replace("<svg ", f"<svg {box} {style} ", 1))

    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" height="{height}">\n'
        f"<style>{STYLE}{_BACKGROUND_STYLE}</style>\n"
        f'<rect class="ground" width="{width}" height="{height}" rx="8"/>\n' + "\n".join(placed) + "\n</svg>\n"
    )


def read_size(chart: str) -> tuple[int, int]:
    """Return the width and the height of a chart, the last two of the four numbers in its ``viewBox``."""
    _, _, rest = chart.partition('viewBox="')
    view_box, _, _ = rest.partition('"')
    _, _, width, height = view_box.split()
    return int(width), int(height)


def ticks(low: float, high: float, about: int, whole: bool = False) -> list[float]:
    """Return round numbers that cover ``low`` to ``high``, evenly spaced by 1, 2 or 5 times a power of ten.

    There are roughly ``about`` steps between them, and with ``whole`` the steps are integers.

    >>> ticks(0.13, 0.94, 5)
    [0.0, 0.2, 0.4, 0.6, 0.8, 1.0]
    >>> ticks(0, 3, 6, whole=True)
    [0.0, 1.0, 2.0, 3.0]
    """
    if high - low <= 1e-9 * max(abs(low), abs(high)):  # equal, or only their last bits differ
        margin = max(abs(low) * 0.1, 1.0 if whole else 1e-3)
        low = low - margin
        high = high + margin

    # The step is the smallest round number that is about as large as the exact one, or larger.
    exact_step = (high - low) / about
    power = 10.0 ** math.floor(math.log10(exact_step)) if exact_step > 1e-300 else 1e-300
    step = next(power * factor for factor in (1, 2, 5, 10) if power * factor >= exact_step * 0.999)
    if whole:
        step = max(1.0, float(round(step)))

    # The tolerance and the rounding to 12 digits absorb floating-point errors, such as that of 3 * 0.1.
    first = math.floor(low / step + 1e-9)
    last = math.ceil(high / step - 1e-9)
    last = max(last, first + 1)
    return [float(f"{index * step:.12g}") for index in range(first, last + 1)]


def number(value: float, among: Sequence[float] = ()) -> str:
    """Format a number compactly. If ``among`` holds an axis's ticks, they all get the same number of decimals.

    >>> number(0.91234), number(1234567), number(1.5e-7), number(float("nan")), number(0.2, [0, 0.2, 0.25])
    ('0.9123', '1,234,567', '1.5e-07', 'not finite', '0.20')
    """
    if not math.isfinite(value):
        return "not finite"

    magnitude = max((abs(tick) for tick in among), default=abs(value))
    if magnitude >= 1e9 or 0 < magnitude < 1e-3:
        return f"{value:.4g}"

    if among:
        return f"{value:,.{_count_decimals(among)}f}"
    if float(value).is_integer():
        return f"{value:,.0f}"
    return f"{value:,.4f}" if magnitude < 100 else f"{value:,.1f}"


def _count_decimals(axis_ticks: Sequence[float]) -> int:
    """Return the decimals that an axis's ticks need: those of their smallest gap, and one more if a tick has more."""
    gap = min((upper - lower for lower, upper in pairwise(axis_ticks) if upper > lower), default=1.0)
    gap_exponent = math.floor(math.log10(gap) + 1e-9)
    decimals = max(0, min(6, -gap_exponent))

    if any(abs(round(tick, decimals) - tick) > gap * 1e-3 for tick in axis_ticks):
        decimals += 1
    return decimals


def text(value: object) -> str:
    """Escape a value for HTML text or attributes, replacing forbidden characters with U+FFFD."""
    return html.escape(replace_forbidden(str(value)), quote=True)


def replace_forbidden(value: str) -> str:
    """Replace the characters that XML cannot hold, or that reorder text, with U+FFFD."""
    return _FORBIDDEN.sub("�", value)


# Control characters, lone surrogates and bidirectional formatting characters.
_FORBIDDEN = re.compile(
    "[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u061c\u200e\u200f\ud800-\udfff\u202a-\u202e\u2066-\u2069\ufffe\uffff]"
)


def shorten(value: str, length: int) -> str:
    """Truncate to ``length`` characters by eliding the middle, since names often differ only at the end.

    >>> shorten("client-000123", 9)
    'clie…0123'
    """
    if len(value) <= length:
        return value
    tail = (length - 1) // 2
    return value[: length - 1 - tail] + "…" + value[len(value) - tail :]


def is_plottable(value: float) -> bool:
    """Return whether a value is finite and within :data:`MAX_MAGNITUDE`."""
    return -MAX_MAGNITUDE < value < MAX_MAGNITUDE


def estimate_width(value: str) -> float:
    """Return the approximate width of text of 11 px, in the drawing's units."""
    return 6.3 * len(value)


def split_label(label: str, width: float) -> list[str]:
    """Return the lines of a label from the data."""
    return wrap_label(shorten(label, _MAX_LABEL_CHARS), width)


def _draw_label(label: Sequence[str], x: float, y: float, attributes: str = "") -> str:
    """Draw the lines of a label, the first of them at (x, y)."""
    first, *others = label
    further_lines = "".join(f'<tspan x="{x:.1f}" dy="1.18em">{text(line)}</tspan>' for line in others)
    return f'<text x="{x:.1f}" y="{y:.1f}"{attributes}>{text(first)}{further_lines}</text>'


def wrap_svg(title: str, height: int, parts: Sequence[str], alt_text: str = "", *, key: Sequence[str] = ()) -> str:
    """Wrap elements in an ``<svg>``. ``alt_text`` describes the chart for screen readers, and ``key`` goes below it."""
    body = "".join(parts)
    for entry in key:
        entry_lines = split_label(entry, WIDTH)
        body += _draw_label(entry_lines, 0, height + 10)
        height += LINE_HEIGHT * len(entry_lines) + 2

    # A title is bold and larger, so fewer of its letters fit on a line.
    title_lines = split_label(title, 0.8 * WIDTH)
    shift = 16 * (len(title_lines) - 1)
    if shift:
        body = f'<g transform="translate(0 {shift})">{body}</g>'

    head = _draw_label(title_lines, 0, 13, ' class="title"')
    label = f"{title}. {alt_text}" if alt_text else title
    return (
        f'<svg class="chart" role="img" aria-label="{text(label)}" viewBox="0 0 {WIDTH} {height + shift}" '
        f'xmlns="http://www.w3.org/2000/svg">{head}{body}</svg>'
    )


def list_styles(series: Sequence[Series]) -> list[int]:
    """Return each series' style index."""
    return [(index if curve.style is None else curve.style) % STYLES for index, curve in enumerate(series)]


def draw_legend(series: Sequence[Series]) -> tuple[str, float]:
    """Return the legend and the y coordinate at which the plot area starts."""
    parts = []
    x = 0.0
    y = 30.0
    for style, curve in zip(list_styles(series), series, strict=True):
        label = split_label(curve.name, WIDTH - 34)
        entry_width = 34 + estimate_width(label[0]) if len(label) == 1 else WIDTH
        if x > 0 and x + entry_width > WIDTH:
            x = 0.0
            y = y + 16

        parts.append(
            f'<line class="s{style}" x1="{x:.1f}" x2="{x + 22:.1f}" y1="{y - 4:.1f}" y2="{y - 4:.1f}"/>'
            + _draw_label(label, x + 27, y)
        )
        y += LINE_HEIGHT * (len(label) - 1)
        x += entry_width + 8

    return "".join(parts), y + 4


def draw_y_axis(frame: Frame, values: Sequence[float], names: Sequence[str]) -> list[str]:
    """Draw a labelled horizontal grid line at each value."""
    parts = []
    for value, name in zip(values, names, strict=True):
        y = frame.scale_y(value)
        parts.append(
            f'<line class="grid" x1="{frame.left:.1f}" x2="{frame.right:.1f}" y1="{y:.1f}" y2="{y:.1f}"/>'
            f'<text x="{frame.left - 6:.1f}" y="{y + 4:.1f}" text-anchor="end">{name}</text>'
        )

    return parts


def draw_x_axis(frame: Frame, values: Sequence[float], label: str) -> list[str]:
    """Draw the x-axis with ticks at those of ``values`` that are in range."""
    parts = [
        f'<line class="axis" x1="{frame.left:.1f}" x2="{frame.right:.1f}" y1="{frame.bottom:.1f}" y2="{frame.bottom:.1f}"/>'
    ]
    for value in values:
        if not frame.x.low <= value <= frame.x.high:
            continue
        x = frame.scale_x(value)
        parts.append(
            f'<line class="axis" x1="{x:.1f}" x2="{x:.1f}" y1="{frame.bottom:.1f}" y2="{frame.bottom + 4:.1f}"/>'
            f'<text x="{x:.1f}" y="{frame.bottom + 16:.1f}" text-anchor="middle">{number(value, values)}</text>'
        )

    middle = (frame.left + frame.right) / 2
    parts.append(
        f'<text class="minor" x="{middle:.1f}" y="{frame.bottom + 32:.1f}" text-anchor="middle">{text(label)}</text>'
    )
    return parts


def draw_line(frame: Frame, pieces: Sequence[Sequence[tuple[float, float]]], style: int) -> list[str]:
    """Draw the segments of a line; one of a single point is a dot."""
    parts = []
    for piece in pieces:
        coordinates = [frame.at(x, y) for x, y in piece]
        if len(coordinates) == 1:
            x, y = coordinates[0]
            parts.append(f'<circle class="p{style}" cx="{x:.1f}" cy="{y:.1f}" r="3.5"/>')
        else:
            path = " ".join(f"{x:.1f},{y:.1f}" for x, y in coordinates)
            parts.append(f'<polyline class="s{style}" points="{path}"/>')

    return parts


def split_segments(points: Sequence[tuple[float, float | None]]) -> list[Sequence[tuple[float, float]]]:
    """Split a line into downsampled segments at its missing and non-finite points."""
    pieces: list[list[tuple[float, float]]] = [[]]
    for x, y in points:
        # This repeats is_plottable, to save two calls for each point of a long run.
        if y is not None and -MAX_MAGNITUDE < x < MAX_MAGNITUDE and -MAX_MAGNITUDE < y < MAX_MAGNITUDE:
            pieces[-1].append((x, y))
        elif pieces[-1]:
            pieces.append([])

    return [_downsample(piece) for piece in pieces if piece]


def _downsample(points: Sequence[tuple[float, float]]) -> Sequence[tuple[float, float]]:
    """Downsample to about :data:`MAX_POINTS` points: the endpoints and each bucket's minimum and maximum."""
    if len(points) <= MAX_POINTS:
        return points

    bucket_size = math.ceil(2 * len(points) / MAX_POINTS)
    selected = {points[0], points[-1]}
    for start in range(0, len(points), bucket_size):
        bucket = points[start : start + bucket_size]
        selected |= {min(bucket, key=itemgetter(1)), max(bucket, key=itemgetter(1))}

    return sorted(selected)
