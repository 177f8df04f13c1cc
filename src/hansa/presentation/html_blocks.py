"""The macros of ``templates/blocks.html``, for sections that are only a sequence of paragraphs, tables and charts.

Each is empty if it has no content. An argument ``kind`` is a CSS class. An argument ``svg`` is not escaped, so it must
come from a function that draws a chart.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from itertools import pairwise, zip_longest
from typing import Final

from markupsafe import Markup

from hansa.presentation.templating import render_macro

EMPTY: Final = Markup()

_render_block: Final = partial(render_macro, "blocks.html")

_PAGE_CHARS: Final = 98
"""The digits of a table that fit across a printed page."""
_MAX_CELL_CHARS: Final = 24
"""In print, the style sheet wraps a longer cell."""
_PADDING_CHARS: Final = 1.5


def paragraph(content: str, kind: str = "") -> Markup:
    """Render a paragraph."""
    return _render_block("paragraph", content, kind)


def paragraphs(contents: Iterable[str], kind: str = "") -> Markup:
    """Render a paragraph for each text."""
    return EMPTY.join(paragraph(content, kind) for content in contents)


def preformatted(content: str) -> Markup:
    """Render text with its line breaks and spaces."""
    return _render_block("preformatted", content)


def collapsible(title: str, content: Markup, kind: str = "") -> Markup:
    """Render content that is folded away below its title. A report prints it anyway, unless its kind is "extra"."""
    return _render_block("collapsible", title, content, kind)


def table(
    head: Sequence[str], rows: Sequence[Sequence[object]], kind: str = "numbers", foot: Sequence[str] = ()
) -> Markup:
    """Render a table; the first cell of each row is its heading.

    Paper cannot scroll, so a wide table of numbers is printed in several parts, each of which repeats the first column.
    """
    full_table = _render_block("table", head, rows, kind, foot)
    groups = _group_columns(head, rows) if kind == "numbers" else []
    if len(groups) < 2:
        return full_table

    def select[T](cells: Sequence[T], group: slice) -> list[T]:
        return [*cells[:1], *cells[group]]

    parts = [
        _render_block("table", select(head, group), [select(row, group) for row in rows], kind, select(foot, group))
        for group in groups
    ]
    return _render_block("screen_or_paper", full_table, EMPTY.join(parts))


def _group_columns(head: Sequence[str], rows: Sequence[Sequence[object]]) -> list[slice]:
    """Divide the columns after the first into groups that each fit on a page beside the first."""
    widths = []
    for name, *cells in zip_longest(head, *rows, fillvalue=""):
        # A heading wraps between its words, and so does a cell before its interval.
        pieces = [*str(name).split(), *(piece for cell in cells for piece in str(cell).split(" ("))]
        widths.append(min(max(map(len, pieces), default=0), _MAX_CELL_CHARS) + _PADDING_CHARS)

    starts = [1]
    for column in range(2, len(widths)):
        if widths[0] + sum(widths[starts[-1] : column + 1]) > _PAGE_CHARS:
            starts.append(column)
    return [slice(start, end) for start, end in pairwise([*starts, len(widths)])]


def key_value_table(rows: Iterable[tuple[str, object]], head: Sequence[str] = ()) -> Markup:
    """Render a left-aligned table of two columns."""
    return table(head, list(rows), "words")


def definition_list(values: Mapping[str, object]) -> Markup:
    """Render the values that are not empty, each beside its label."""
    return _render_block("definition_list", values)


def figures(tiles: Iterable[tuple[str, str, str]]) -> Markup:
    """Render a grid of (name, value, note) tiles."""
    return _render_block("figures", list(tiles))


def captioned(svg: str, caption: str = "") -> Markup:
    """Render a chart, and its caption if it has one."""
    return _render_block("captioned", svg, caption)


def hero(svg: str) -> Markup:
    """Render a chart that stands alone."""
    return _render_block("hero", svg)


def chart_grid(cells: Iterable[Markup]) -> Markup:
    """Render :func:`captioned` charts side by side."""
    return _render_block("chart_grid", list(cells))
