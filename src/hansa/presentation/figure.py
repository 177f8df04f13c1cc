"""A figure: plots as one SVG document for a paper, black on white, in a common font."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, final

from hansa.errors import ConfigError
from hansa.presentation.answer_view import format_path
from hansa.presentation.exports.writing import write_file
from hansa.presentation.plots.choice import Plot
from hansa.presentation.svg_charts import PRINT_STYLE, read_size, shorten
from hansa.presentation.svg_plots import draw_text

_MARGIN: Final = 16
_CAPTION_HEIGHT: Final = 22


@final
@dataclass(frozen=True)
class Figure:
    """The plots of an answer or of a grid, which a notebook displays.

    Args:
        svg: the SVG document.
    """

    svg: str = field(repr=False)

    def save(self, path: str | Path) -> Path:
        """Write the figure to an SVG file, and return its path.

        Raises:
            ConfigError: the name does not end in ``.svg``, or the file cannot be written.
        """
        if Path(path).suffix.lower() != ".svg":
            raise ConfigError(
                f"a figure is saved as SVG, so its name must end in .svg, unlike {path}; for another format, convert"
                " that file, as with 'rsvg-convert -f pdf -o figure.pdf figure.svg'"
            )
        return write_file(path, self.svg.encode())

    def _repr_svg_(self) -> str:
        return self.svg


def make_figure(plots: Sequence[Plot], *, columns: int = 1) -> Figure:
    """Arrange plots in rows of ``columns``, each below the name of its table.

    Raises:
        ConfigError: there are none.
    """
    if not plots:
        raise ConfigError("the answer has nothing to plot: it is empty or withheld, or a table such as Table 1")

    parts = []
    width = 0
    top = _MARGIN
    for first in range(0, len(plots), columns):
        left = _MARGIN
        row_height = 0
        for path, chart in plots[first : first + columns]:
            chart_width, chart_height = read_size(chart)
            caption_height = 0
            if path:
                caption = shorten(format_path(path), chart_width // 8)
                parts.append(draw_text(left, top + 14, caption, "start", 'class="large strong"'))
                caption_height = _CAPTION_HEIGHT

            # A chart's attributes are escaped, so its first angle bracket ends its opening tag.
            _, _, content = chart.removesuffix("</svg>").partition(">")
            parts.append(f'<g transform="translate({left} {top + caption_height})">{content}</g>')
            left += chart_width + _MARGIN
            row_height = max(row_height, caption_height + chart_height)

        width = max(width, left)
        top += row_height + _MARGIN

    return Figure(
        f'<svg xmlns="http://www.w3.org/2000/svg" class="hansa-figure" viewBox="0 0 {width} {top}" width="{width}"'
        f' height="{top}" color="#000" font-family="Helvetica, Arial, sans-serif" font-size="11">\n'
        f"<style>{PRINT_STYLE}</style>\n"
        f'<rect fill="#fff" width="{width}" height="{top}"/>\n' + "\n".join(parts) + "\n</svg>\n"
    )
