"""Interactive display: the notebook progress bar, the HTML summary, and when progress is shown."""

from __future__ import annotations

import io
import sys
from collections.abc import Callable
from html.parser import HTMLParser
from types import ModuleType, SimpleNamespace
from typing import Any, final

import pytest

import hansa as hs
from hansa.monitoring import RoundRecord, RunEnd, RunInfo
from hansa.monitoring import display as screen
from hansa.monitoring.display import Notebook, progress_trackers
from hansa.simulation.simulate import try_simulate
from tests.deployment.federation import iris

PLAN = hs.Plan(hs.FedAvg(rounds=3, cohort=4), hs.learners.Softmax(batch_size=8), name="<b>iris</b>")


@final
class Cell:
    """A fake notebook output cell that records every update."""

    def __init__(self) -> None:
        self.pages: list[str] = []

    def show(self, page: str) -> Callable[[str], Any]:
        self.pages.append(page)
        return self.pages.append


def test_notebook_shows_bar_then_status(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = iter([0.0, 0.0, 0.1, 0.5, 0.5])
    monkeypatch.setattr(screen, "monotonic", lambda: next(clock))
    cell = Cell()
    bar = Notebook(cell.show)
    bar.begin(RunInfo("digits", "", "", 3, 10, 650))
    for number in (1, 2, 3):
        bar.round(RoundRecord(number, {"test_accuracy": number / 4}, {}, "", 0.0, 0.1))
    bar.end(RunEnd("failed", "<script>", 1.0, {}))
    assert 'value="0" max="3"' in cell.pages[0] and "round 1 of 3" in cell.pages[1]
    assert "0.7500" in cell.pages[2], "the second round came too soon after the first"
    assert cell.pages[3] == "<div>digits: failed in 1.0 s; &lt;script&gt;</div>"


def test_html_summary_has_curves_and_table() -> None:
    page = try_simulate(PLAN, iris(), baselines=True)._repr_html_()
    assert "&lt;b&gt;iris&lt;/b&gt;</strong>: completed after 3 rounds" in page and "<b>" not in page
    assert page.count("<svg") >= 3 and "<polyline" in page and ">test accuracy</th>" in page
    opened: list[str] = []
    parser = HTMLParser()
    parser.handle_starttag = lambda tag, attrs: opened.append(tag)  # type: ignore[method-assign]
    parser.handle_endtag = opened.remove  # type: ignore[method-assign, assignment]
    parser.feed(page)
    assert set(opened) <= {"br"}
    assert "failed" in try_simulate(PLAN, iris(), faults=hs.simulation.FaultPlan(drop=1.0))._repr_html_()


def test_progress_depends_on_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    error = io.StringIO()
    monkeypatch.setattr(sys, "stderr", error)
    hs.simulate(PLAN, iris())
    assert not error.getvalue(), "no progress without a terminal"
    hs.simulate(PLAN, iris(), progress=True)
    assert "round 3/3" in error.getvalue()
    monkeypatch.setattr(error, "isatty", lambda: True)
    with progress_trackers(None) as trackers, progress_trackers(False) as silent:
        assert (len(trackers), silent) == (1, [])
    cell = Cell()
    ipython, display = ModuleType("IPython"), ModuleType("IPython.display")
    vars(ipython).update(get_ipython=lambda: SimpleNamespace(kernel=object()))
    vars(display).update(HTML=str, display=lambda page, display_id: SimpleNamespace(update=cell.show(page)))
    monkeypatch.setitem(sys.modules, "IPython", ipython)
    monkeypatch.setitem(sys.modules, "IPython.display", display)
    hs.simulate(PLAN, iris())
    assert "completed in" in cell.pages[-1]
