"""The table of runs and the comparison: sorting and filters across pages, for folders and at a hub."""

from __future__ import annotations

import asyncio
import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any, cast
from urllib.parse import urlencode

import pytest
from msgspec.structs import replace as replace_view

from hansa.artifacts.saved_run import IncrementalReader, read_run
from hansa.console.folders import Folders
from hansa.console.run_list import render_run_list
from hansa.console.run_rows import RunRow, make_row
from hansa.console.runs.hub_rows import HubRows, _make_row
from hansa.console.runs.selection import Selection
from hansa.core.assessment import DIFFERENCE_METRICS
from hansa.deployment import client
from hansa.deployment.outputs import fetching
from hansa.deployment.wire import api
from hansa.deployment.wire.releases import Hold
from hansa.deployment.wire.summaries import RunSummaries, SummarizeRuns
from tests.console.asgi_client import INJECTION, Browser
from tests.monitoring.folders import PLAN, record, write, write_sweep


def list_names(browser: Browser, **query: Any) -> list[str]:
    status, _, page = browser.ask(f"/?{urlencode(query, doseq=True)}")
    assert status == 200
    return [name.removeprefix("run-") for name in re.findall('data-run="(.*?)"', page)]


@pytest.mark.slow
def test_sorting_and_filters_span_all_pages(browser: Browser, tmp_path: Path) -> None:
    write_sweep(tmp_path, 60)
    write(tmp_path / "empty", [], status={"began": 1.8e9})
    assert list_names(browser)[:2] == ["empty", "59"]
    assert list_names(browser, sort="final:test_accuracy")[:2] == ["0", "1"]
    assert list_names(browser, sort="-best:test_accuracy")[:2] == ["0", "1"]
    assert list_names(browser, sort="name")[10:12] == ["9", "10"]
    for sort in ("final:test_loss", "-final:test_loss"):
        assert list_names(browser, sort=sort, page=2)[-1] == "empty"
    assert list_names(browser, status="failed", text="seed = 1") == ["40", "10"]
    assert list_names(browser, text="test_accuracy>=5.8% and clip_norm=10") == ["59", "58"]
    assert list_names(browser, text="best.test_accuracy > 0.8985 RUN") == ["1", "0"]
    assert "did you mean" in browser.ask("/?text=test_acuracy>1")[2]
    page = browser.ask("/")[2]
    assert "Sort by seed" in page and "Sort by aggregation" not in page and "best 84.1%" in page
    assert "Sort by seed" not in browser.ask("/?text=seed=1")[2]
    hostile = urlencode(dict.fromkeys(("text", "sort", "status", "column"), f"setting:{INJECTION}"))
    assert "<img" not in browser.ask(f"/?{hostile}")[2]


def test_unchanged_folders_are_not_read_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_sweep(tmp_path, 5)
    folders, reads, read = Folders(tmp_path), list[object](), IncrementalReader.read
    folders.list_rows()
    monkeypatch.setattr(IncrementalReader, "read", lambda self: reads.append(self) or read(self))  # type: ignore[func-returns-value]
    with (tmp_path / "run-3" / "metrics.jsonl").open("a") as log:
        log.write(json.dumps(record(3, {"test_accuracy": 1.0})) + "\n")
    assert {row.key: row.round for row in folders.list_rows()}["run-3"] == 3 and len(reads) == 1


def test_comparison_has_curves_of_every_metric_and_no_lone_dots(browser: Browser, tmp_path: Path) -> None:
    write(tmp_path / "a", [record(1, {"train_loss": 2.0}), record(2, {"train_loss": 1.0, "party_accuracy": 0.8})])
    curve = [record(n, {"test_roc_auc": n / 4, "epsilon": n / 2}) for n in (1, 2, 3)]
    status = {"virtual": False, "deployment": {"datasets": {"north": "hearts"}}}
    write(tmp_path / "b", curve, PLAN.replace("seed = 7", "seed = 8") + '[data]\nsource = "unused"\n', status)
    page = browser.ask("/compare?run=a&run=b")[2]
    titles = re.findall('class="title".*?>(.*?)<', page)
    assert {*titles} == {"train loss", "test roc auc", "epsilon", "party accuracy, evaluated once"}
    assert page.count("<polyline") == 3 and "<circle" not in page
    assert ">seed</th><td>7</td><td>8</td>" in page and "hearts" in page and "unused" not in page


def test_completed_run_says_that_it_waits_for_release() -> None:
    ended = api.RunView("", "sweep", "ada", "completed", "", "", "", 3, 3, 0.0, 0.0, 1.0, "", ())
    row = _make_row(replace_view(ended, holds=(Hold("north"),)), None)

    assert (row.status, row.note) == ("completed", "waiting for release by the owner of north")


class FakeHub:
    """Lists a thousand runs, and counts what it sends."""

    def __init__(self) -> None:
        ended = api.RunView("", "sweep", "ada", "completed", "", "", "", 3, 3, 0.0, 0.0, 1.0, "", ())
        self.views = [replace_view(ended, run=f"{n:016x}") for n in range(1000)]
        self.listed = self.summarized = 0

    def list_runs(self, _: object, most: int | None = None) -> tuple[list[api.RunView], int]:
        views = self.views[:most]
        self.listed += len(views)
        return views, len(self.views) - len(views)

    def ask(self, _: object, request: Any, answer: object) -> Any:
        self.summarized += len(request.runs)
        return RunSummaries((), len(request.runs))


def test_refresh_asks_the_hub_only_for_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    hub, rows = FakeHub(), HubRows(lambda: cast(Any, None))
    monkeypatch.setattr(client, "list_runs", hub.list_runs)
    monkeypatch.setattr(client, "ask", hub.ask)

    def check() -> None:
        assert [(row.key, row.status) for row in rows.refresh()] == [(view.run, view.status) for view in hub.views]

    check()
    hub.listed = hub.summarized = 0
    hub.views.insert(0, replace_view(hub.views.pop(700), status="running"))  # resumed
    check()
    assert hub.listed < 50 and hub.summarized == 1
    hub.views[0] = replace_view(hub.views[0], status="failed")
    hub.views.insert(0, replace_view(hub.views.pop(500), run="f" * 16))  # one is deleted, and another submitted
    check()


@pytest.mark.slow
def test_hub_rows_equal_those_of_the_fetched_folders(tmp_path: Path) -> None:
    from tests.deployment.federation import drive
    from tests.reporting.networked import hospitals, log_in, visit_states

    async def scenario() -> None:
        async with hospitals(tmp_path, "horizontal") as fed:
            rows = HubRows(lambda: log_in(fed))
            async for state, run in visit_states(fed, "horizontal"):
                row = {row.key: row for row in await asyncio.to_thread(rows.refresh)}[run]
                assert (row.data, row.protocol, row.owner) == ("iris", "fedavg", "operator")
                assert (row.seconds is None) == (state in ("waiting", "withdrawn", "refused", "queued"))
                if state == "waiting":
                    assert (row.status, row.note) == ("waiting", "for approval by the owner of node-1")
                    for name, expected in (("node-0", 1), ("node-1", 0)):  # a node sees nothing before it accepts
                        node = fed.nodes[name].credentials
                        answer = await asyncio.to_thread(client.ask, node, SummarizeRuns((run, "0" * 16)), RunSummaries)
                        assert (len(answer.runs), answer.covered) == (expected, 2)
                elif state != "running":
                    await asyncio.to_thread(fetching.fetch, log_in(fed), run, tmp_path / run)
                    fetched = make_row(read_run(tmp_path / run), 0.0)
                    assert replace(fetched, began=row.began, note=row.note) == row
            async with fed.person("bob", "submitter") as bob:
                assert not (await bob.ask(SummarizeRuns((run,)), RunSummaries)).runs

    drive(scenario())


def test_scores_of_two_months_get_a_caveat_and_their_paired_difference() -> None:
    def render(*rows: RunRow) -> str:
        return render_run_list("", rows, Selection(), 1, 50)

    may = RunRow("may", "may", "completed", owner="ada", final={"party_roc_auc": 0.78}, primary="party_roc_auc")
    june = replace(may, key="june", final={"party_roc_auc": 0.76})
    difference = dict(zip(DIFFERENCE_METRICS, (0.012, 0.002, 0.022), strict=True))
    comparison = replace(june, key="both", final={**june.final, **difference}, settings={"protocol.other_name": "may"})

    assert "hansa evaluate NEW OLD" not in render(may)
    assert "hansa evaluate NEW OLD" in render(may, june)
    assert "+0.0120 (+0.002 to +0.022) against may" in render(may, june, comparison)
