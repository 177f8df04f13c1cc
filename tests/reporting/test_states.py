"""A report and a model card state only what the run did, for every kind of run in every state."""

from __future__ import annotations

import asyncio
import re
from dataclasses import replace
from html import unescape
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("grpc")

import hansa as hs
from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo
from hansa.core.codes import encode_code
from hansa.core.message import encode
from hansa.core.protocol import Progress
from hansa.deployment.outputs import fetching
from hansa.deployment.wire.api import Event
from hansa.deployment.wire.events import Ended, EventCode, Inviting, NodeOffline, Started
from hansa.deployment.wire.timeline import Timeline
from hansa.export import model_card
from hansa.monitoring.run_folder import RunFolder
from hansa.reporting.report import report
from hansa.simulation.simulate import try_simulate
from tests.deployment.federation import drive
from tests.monitoring.folders import record, write
from tests.reporting.networked import COLUMNS, DATA, PLANS, UNUSED, hospitals, log_in, visit_states

TITLES = {
    "horizontal": "Federated training",
    "vertical": "Vertical federated training",
    "decentralized": "Decentralized training",
    "analysis": "Federated analysis",
}
HEADLINES = {
    "done": r"completed after \d rounds?\.",
    "running": r"running after [\d,]+ of at most 100,000 rounds",
    "stopped": r"stopped after [\d,]+ of at most 100,000 rounds",
    "failed": r"failed after [\d,]+ of at most 100,000 rounds",
    "waiting": "waiting for approval by the owner of node-1",
    "withdrawn": "stopped before it started",
    "refused": "failed before it started",
    "queued": "waiting for a free run slot",
}
UNSTARTED = ("waiting", "withdrawn", "refused", "queued")
PAST = r"\breceived\b|took part|contributed|(?:parties|sites) answered|joined|left a party|reaches|model had|Trained for|per round\b.* ms|Cost"


def summarize(page: str) -> str:
    """Return a report's text with its messages unfolded, and without its charts and other folds, which quote the plan."""
    page = re.sub(
        r"<details[^>]*>\s*<summary>What each party learns.*?</summary>(.*?)</details>", r"\1", page, flags=re.DOTALL
    )
    visible = re.sub(r"<(details|style|svg)\b.*?</\1>", "", page, flags=re.DOTALL)
    return " ".join(unescape(re.sub(r"<[^>]+>", " ", visible)).split())


def check_common(page: str, kind: str) -> str:
    words = summarize(page)
    assert f"report {TITLES[kind]}," in words
    assert "compression" not in words and "guarantee good" not in page.partition("<body>")[2]
    assert ("central test set" in words) <= (kind == "horizontal")
    return words


@pytest.mark.slow
@pytest.mark.parametrize("kind", PLANS)
def test_networked_report_in_every_state(tmp_path: Path, kind: str) -> None:
    seen = []

    async def scenario() -> None:
        async with hospitals(tmp_path, kind) as fed:
            async for state, run in visit_states(fed, kind):
                await asyncio.to_thread(fetching.fetch, log_in(fed), run, tmp_path / state)
                seen.append(state)

    drive(scenario(), 100.0)
    assert {*seen} == {*HEADLINES} - ({"running", "stopped", "failed"} if kind == "analysis" else set())
    for state in seen:
        page = (tmp_path / state / "report.html").read_text()
        words = check_common(page, kind)
        assert re.search(HEADLINES[state], words), words
        assert "Data iris" in words and "wine" not in words and "killed" not in words
        assert ("status good" in page) == (state == "done")
        assert ("So far" in words) <= (state == "running")
        if kind == "vertical":
            assert "node-0 guest iris" in words and "node-1 host iris" in words
        if state in UNSTARTED:
            assert not re.findall(PAST, words), words
            assert ("would receive" in words) == (state in ("waiting", "queued"))
        elif state == "running":
            assert "can receive" in words and "received" not in words
        else:
            assert "The run's owner (operator) received" in words
            for heading, items in re.findall(r"<h3>The (?!run)([^<]*)</h3><ul>(.*?)</ul>", page):
                counted = ["message" in note for note in re.findall("<small>(.*?)</small>", items)]
                assert set(counted) == {"may have" not in heading}, heading
    done = summarize((tmp_path / "done" / "report.html").read_text())
    if kind == "vertical":
        assert "guest (node-0)" in done and "held-out rows of the guest" in done
    if kind == "horizontal":
        assert "3 sites contributed updates" in done and "The server (hub) received" in done
        card = model_card(hs.read_run(tmp_path / "done"))
        assert "Source: iris" in card and "wine" not in card


@pytest.mark.slow
@pytest.mark.parametrize("kind", PLANS)
def test_simulated_report_in_every_state(tmp_path: Path, kind: str) -> None:
    plan = hs.plan.parse(PLANS[kind].format(rounds=3) + UNUSED, {})[0]
    data: Any = {"guest": COLUMNS["node-0"], "host": COLUMNS["node-1"]} if kind == "vertical" else DATA

    class Interrupt:
        """Keeps the report of the running run, and then ends it."""

        def __init__(self, folder: Path, error: BaseException) -> None:
            self.folder, self.error = folder, error

        def begin(self, info: RunInfo) -> None: ...

        def round(self, record: RoundRecord) -> None:
            if record.round:
                pages["running"] = report(self.folder)
                raise self.error

        def end(self, end: RunEnd) -> None: ...

    pages = {}
    for state, error in (("completed", None), ("failed", ValueError()), ("interrupted", KeyboardInterrupt())):
        if (kind, state) == ("decentralized", "failed"):
            continue  # the other peers outlive the one that reports
        folder = tmp_path / state
        trackers = [] if error is None else [Interrupt(folder, error)]
        # An emulated run counts no messages.
        run = try_simulate(plan, data, folder=folder, trackers=trackers, emulate_secure_sums=False, progress=False)
        assert run.status == state
        pages[state] = report(folder)
    for state, page in pages.items():
        words = check_common(page, kind)
        assert f"{state} after" in words and "Data passed in Python" in words and "wine" not in words
        assert ("received" in words) == (state != "running") and "may have" not in words
        headline = "held-out rows of the guest" if kind == "vertical" else "The federation reaches"
        assert (headline in words) == (state == "completed" and kind != "analysis")


@pytest.mark.slow
def test_only_contributors_are_named(tmp_path: Path) -> None:
    plan = hs.plan.parse(PLANS["horizontal"].format(rounds=1).replace("cohort = 3", "cohort = 2") + UNUSED, {})[0]
    run = hs.simulate(plan, folder=tmp_path, progress=False)
    (idle,) = {f"client-{index}" for index in range(3)} - {*run.history[1].invited}
    words, card = summarize(report(tmp_path)), model_card(hs.read_run(tmp_path))
    assert "2 of 3 sites contributed updates" in words and "Data sklearn:wine" in words and "Classes class_0" in words
    assert "among 2 sites" in card and idle not in card and "sklearn:wine" in card


@pytest.mark.parametrize(
    ("aggregation", "saves"),
    [(hs.mean(), False), (hs.clip(1.0) | hs.secure_sum(), False), (hs.aggregation.top_k(0.1) | hs.mean(), True)],
)
def test_compression_is_credited_only_to_a_compressing_stage(tmp_path: Path, aggregation: Any, saves: bool) -> None:
    learner = hs.learners.MLP(hidden=(64,)) if saves else hs.learners.Softmax()
    hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=3), learner, aggregation), DATA, folder=tmp_path, progress=False)
    assert ("compression saves" in report(tmp_path)) == saves


@pytest.mark.slow
def test_guarantee_is_green_only_with_differential_privacy(tmp_path: Path) -> None:
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=3), hs.learners.Softmax(), hs.clip(1.0) | hs.mean("uniform"))
    private = replace(plan, privacy=hs.privacy.PrivacyBudget(8.0))
    hs.simulate(private, DATA, folder=tmp_path / "dp", progress=False)
    hs.simulate(private, DATA, folder=tmp_path / "seeded", seed=1, progress=False)
    hs.simulate(
        replace(plan, aggregation=hs.clip(1.0) | hs.secure_sum()), DATA, folder=tmp_path / "sum", progress=False
    )
    assert 'class="guarantee open"' in report(tmp_path / "sum")
    assert 'class="guarantee good"' not in report(tmp_path / "seeded")  # its noise is public
    assert 'class="guarantee good"' in report(tmp_path / "dp")


def test_unspent_budget_is_not_infinite(tmp_path: Path) -> None:
    assert "epsilon 0" in summarize(report(write(tmp_path, [record(0, {"epsilon": 0.0})])))


def test_run_of_an_earlier_hub_claims_neither_data_nor_start(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path)
    members = {"north": "", "south": "pending: hansa approve"}
    folder.begin(RunInfo("beds", UNUSED, "ab", 9, 1, 0, settings={"run": "c0"}, members=members, virtual=False))
    words = summarize(report(tmp_path))
    assert "unfinished, with no round reported" in words and "wine" not in words and not re.findall(PAST, words)


def test_round_times_exclude_approval_and_the_pause_before_a_resume() -> None:
    steps: list[tuple[float, EventCode | int]] = [
        (0, Inviting()), (100, Started(2)), (103, 1), (104, Ended("stopped")),
        (500, Inviting()), (900, Started(2)), (901, NodeOffline("north", None)), (902, 2),
    ]  # fmt: skip
    timeline = Timeline()
    records = [
        timeline.add(
            Event(0, time, "", "status", "", None, str(what), detail=encode_code(what))
            if isinstance(what, EventCode)
            else Event(0, time, "", "round", "server", what, "", encode(Progress(what, {})))
        )
        for time, what in steps
    ]
    assert [(entry.time, entry.seconds) for entry in records if entry] == [(3, 3), (5, 2)]
    assert (timeline.began, timeline.measure_seconds(903)) == (100, 6)
