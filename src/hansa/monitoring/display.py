"""Interactive display of a run: a progress bar in a terminal or notebook, and an HTML summary for notebooks."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from time import monotonic
from typing import Any, Final, TypeAlias, final

from markupsafe import Markup

from hansa.artifacts import metric_series
from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo, Tracker
from hansa.artifacts.saved_run import SavedRun
from hansa.presentation.html_blocks import EMPTY, hero, paragraph
from hansa.presentation.templating import render_page
from hansa.reporting import details, headline, model_quality
from hansa.reporting.assessments import list_assessments

Show: TypeAlias = Callable[[str], Callable[[str], Any]]
"""Displays HTML in a notebook, and returns a function that replaces it with other HTML."""

REDRAW_INTERVAL: Final = 0.2
"""Minimum seconds between redraws of a notebook progress bar."""


def render_summary(run: SavedRun, remarks: Sequence[str] = ()) -> str:
    """Render a run's status, learning curves and metrics, and then ``remarks``, as an HTML fragment for a notebook."""
    status = metric_series.describe_status(str(run.status.get("status", "")), run.records)
    assessments = list_assessments(run)
    results = model_quality.render_headline(run, assessments) if assessments else EMPTY
    results += _render_baselines(run) + details.curves(run) + details.metrics(run)
    return render_page("notebook/run.html", run=run, status=status, results=results, remarks=remarks)


def _render_baselines(run: SavedRun) -> Markup:
    """Render what the parties gain, or else the baselines on the central test set; empty if the run has neither."""
    gains = run.gains
    if gains:
        return headline.render_gains(gains)

    metric = metric_series.select_primary_metric(run.records, declared=run.declared_metrics)
    baselines = headline.get_baselines(metric, run.table("baselines"))
    points = [(record.round, value) for record, value in metric_series.series(run.records, metric)]
    if not baselines:
        return EMPTY

    chart = headline.render_result_chart(metric, points, baselines, declared=run.declared_metrics)
    caveat = paragraph("" if gains is None else gains.verdict) + paragraph(headline.qualify_baselines(baselines))
    return hero(chart) + caveat


@final
class Notebook:
    """A notebook progress bar that shows the latest metrics.

    Args:
        show: displays HTML and returns a function that updates it.
    """

    def __init__(self, show: Show) -> None:
        self._show = show
        self._rounds = 0
        self._name = ""
        self._redraw: Callable[[str], Any] = show
        self._drawn_at = -REDRAW_INTERVAL

    def begin(self, info: RunInfo) -> None:
        """Show the empty bar."""
        self._name = info.name or "run"
        if info.gpu:
            self._name += f" on {info.gpu}"
        self._rounds = info.rounds or 0
        caption = info.describe_parties() if info.parties else ""
        self._redraw = self._show(self._bar(info.first_round, caption))

    def round(self, record: RoundRecord) -> None:
        """Update the bar, at most once every :data:`REDRAW_INTERVAL` seconds."""
        if monotonic() - self._drawn_at < REDRAW_INTERVAL:
            return

        from hansa.monitoring.progress import format_metrics

        self._redraw(self._bar(record.round, format_metrics(record.metrics)))
        self._drawn_at = monotonic()

    def baselines(self, done: int, total: int, activity: str) -> None:
        """Show the progress of the baselines, at most once every :data:`REDRAW_INTERVAL` seconds."""
        if monotonic() - self._drawn_at >= REDRAW_INTERVAL:
            self._redraw(self._bar(self._rounds, f"baselines {done:,}/{total:,} {activity}"))
            self._drawn_at = monotonic()

    def end(self, end: RunEnd) -> None:
        """Replace the bar with the run's final status."""
        self._redraw(render_page("notebook/end.html", name=self._name, end=end))

    def _bar(self, done: int, caption: str) -> str:
        """Return the bar's HTML. If the number of rounds is unknown, the bar is indeterminate."""
        return render_page(
            "notebook/progress.html", title=self._name, unit="round", done=done, total=self._rounds, caption=caption
        )


@contextmanager
def progress_trackers(enabled: bool | None) -> Iterator[list[Tracker]]:
    """Yield a list with the progress tracker for the current environment, or an empty list.

    Args:
        enabled: True always shows progress, False never does, and None does so only in a terminal or notebook.
    """
    show = None if enabled is False else find_notebook_display()
    if show is not None:
        yield [Notebook(show)]
    elif enabled or (enabled is None and is_terminal()):
        from hansa.monitoring.progress import Live, progress

        tracker = progress()
        try:
            yield [tracker]
        finally:
            if isinstance(tracker, Live):
                tracker.close()
    else:
        yield []


def is_terminal() -> bool:
    """Return whether standard error is a terminal."""
    return sys.stderr is not None and sys.stderr.isatty()


def find_notebook_display() -> Show | None:
    """Return a function that displays updatable HTML, or None outside a notebook."""
    ipython = sys.modules.get("IPython")
    shell = None if ipython is None else ipython.get_ipython()
    if getattr(shell, "kernel", None) is None:  # terminal IPython has no kernel
        return None

    module = importlib.import_module("IPython.display")

    def show(page: str) -> Callable[[str], Any]:
        handle = module.display(module.HTML(page), display_id=True)
        return lambda newer: handle.update(module.HTML(newer))

    return show
