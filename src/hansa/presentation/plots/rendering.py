"""Arrange charts in a Matplotlib figure, and render it as SVG, PDF or PNG. It needs neither pyplot nor a display."""

from __future__ import annotations

import io
import math
import threading
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final

from matplotlib import rcParams, style
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from matplotlib.transforms import Bbox

from hansa.presentation.answer_view import format_path
from hansa.presentation.plots.chart import FAINT, Plot, make_label
from hansa.presentation.plots.inline_svg import make_inline
from hansa.presentation.svg_charts import WIDTH

_POINTS_PER_INCH: Final = 72
_MARGIN: Final = 10
_PNG_DPI: Final = 300
_STYLE: Final[dict[str, Any]] = {
    "text.parse_math": False,  # A label such as "$5 to $10" is no formula.
    "text.hinting": "no_hinting",  # Text then has the same width at every resolution.
    "svg.fonttype": "none",  # Text stays text, in SVG and in PDF.
    "pdf.fonttype": 42,
    "font.size": 11,
    "axes.spines.left": False,
    "axes.spines.right": False,
    "axes.spines.top": False,
    "axes.axisbelow": True,
    "axes.labelcolor": FAINT,
    "axes.unicode_minus": False,
    "axes.formatter.useoffset": False,
    "axes.titley": 1.0,  # This saves the search for the position of a title, which these axes do not use.
    "ytick.left": False,
    "grid.color": "black",
    "grid.alpha": 0.15,
    "lines.linewidth": 2,
    "lines.markersize": 7,
    "lines.scale_dashes": False,
    "lines.solid_capstyle": "butt",
    "legend.frameon": False,
    "legend.borderpad": 0,
    "legend.columnspacing": 1.2,
    "legend.handletextpad": 0.5,
}
_LOCK: Final = threading.Lock()


@contextmanager
def _use_style(fonts: Mapping[str, Any]) -> Iterator[None]:
    """Apply the style, whatever the user has configured, and restore the user's afterwards.

    Matplotlib takes settings such as ``svg.fonttype`` only from the process's ``rcParams``, so threads take turns.
    """
    with _LOCK, style.context(["default", {**_STYLE, **fonts}]):
        yield


def _get_user_fonts() -> dict[str, Any]:
    """Return the user's choice of fonts, because Matplotlib's own lacks some scripts, such as Chinese."""
    with _LOCK:
        return {str(key): value for key, value in rcParams.find_all(r"^font\.(family|.*serif)$").items()}


def build_figure(plots: Sequence[Plot], columns: int) -> Figure:
    """Return a new figure with one ``Axes`` for each plot, in rows of ``columns``."""
    with _use_style(_get_user_fonts()):
        return _arrange(plots, columns)


def render_file(plots: Sequence[Plot], columns: int, file_format: str) -> bytes:
    """Return the figure in the format ``"pdf"`` or ``"png"``. It has no date, so equal plots give equal files."""
    file = io.BytesIO()
    with _use_style(_get_user_fonts()):
        _arrange(plots, columns).savefig(file, format=file_format, dpi=_PNG_DPI, metadata={"CreationDate": None})
    return file.getvalue()


def render_svg(plots: Sequence[Plot], columns: int = 1) -> str:
    """Return the figure as an ``<svg>`` element for a page that has the charts' style sheet."""
    file = io.StringIO()
    with _use_style({}), warnings.catch_warnings():
        # The reader's own fonts draw the text of an SVG.
        warnings.filterwarnings("ignore", "Glyph .* missing from|Matplotlib currently does not support")
        _arrange(plots, columns).savefig(file, format="svg", transparent=True)

    sentences = [sentence for _, chart in plots for sentence in (chart.title, chart.description) if sentence]
    return make_inline(file.getvalue(), ". ".join(sentences))


def _arrange(plots: Sequence[Plot], columns: int) -> Figure:
    """Draw each plot at its own size, and then make the figure large enough for all.

    Matplotlib's layout engines work the other way round, so long labels would squeeze the axes.
    """
    figure = Figure(figsize=(1, 1), dpi=_POINTS_PER_INCH)
    FigureCanvasAgg(figure)  # It measures the text.
    panels = [_draw_panel(figure, plot) for plot in plots]

    # Positions are measured from the upper left corner, because the height is not yet known.
    column_width = max(WIDTH, *(extent.width for _, extent in panels))
    positions = []
    height = 0
    for first in range(0, len(panels), columns):
        row = panels[first : first + columns]
        for column, (axes, extent) in enumerate(row):
            positions.append(axes.bbox.frozen().translated(column * column_width - extent.x0, -height - extent.y1))
        height += math.ceil(max(extent.height for _, extent in row))

    width = math.ceil(column_width * min(columns, len(panels)))
    figure.set_size_inches(width / _POINTS_PER_INCH, height / _POINTS_PER_INCH)
    for axes, position in zip(figure.axes, positions, strict=True):
        axes.set_position(position.translated(0, height).transformed(figure.transFigure.inverted()).frozen())
    return figure


def _draw_panel(figure: Figure, plot: Plot) -> tuple[Axes, Bbox]:
    """Draw a plot at the origin of a figure of one square inch, and return its axes and its extent with all labels."""
    width, height = plot.chart.size
    axes = figure.add_axes((0, 0, width / _POINTS_PER_INCH, height / _POINTS_PER_INCH))
    axes.locator_params(nbins=6, steps=[1, 2, 5, 10])
    plot.chart.draw(axes)
    for artist in axes.get_children():
        artist.set_clip_on(False)

    # The headings begin at the left edge of the labels, not at that of the axes.
    extent = axes.get_tightbbox() or axes.bbox
    for heading, size in ((plot.chart.title, 12), (format_path(plot.path), 14)):
        if heading:
            corner = (extent.x0, extent.y1 + 10)
            text = axes.annotate(make_label(heading, 80), corner, xycoords="axes points", size=size, weight="bold")
            extent = Bbox.union([extent, text.get_window_extent()])

    return axes, extent.padded(_MARGIN)
