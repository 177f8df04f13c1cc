"""Per-party report quotas and paged event reads keep a party from exhausting the hub's disk or memory."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from hansa.core.message import encode
from hansa.core.protocol import Progress
from hansa.deployment.hub import run_supervision
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Database, Mailbox, RunTable
from hansa.deployment.store.tables import runs as table
from hansa.deployment.wire import api, packets
from hansa.deployment.wire.packets import Refused, Report, Trouble
from tests.deployment.federation import PLAN, TWO, Federation, drive, federation, refusal
from tests.deployment.store.databases import open_sqlite

FEDAVG = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2")
LONG = FEDAVG.replace("rounds = 3", "rounds = 400")
PEERS = LONG.replace('"fedavg"', '"d_psgd"').replace("cohort = 2\n", "")
QUOTA = run_supervision.budget(400, 2)
QUOTA_ERROR = "exceeded its control message quota"


async def start_run(fed: Federation, plan: str = PEERS, **fields: Any) -> str:
    """Start a run and stop node-1, so that the test can send messages in its name."""
    run = await fed.submit(plan, **fields)
    await fed.until(lambda: fed.hub.runs.running.seat_of(run, "node-1"), "it runs")
    await fed.stop_node("node-1")
    return run


def report(run: str, size: int, round: int = 1) -> Report:
    return Report(run, "node-1", encode(Progress(round, {"loss": 1.0}, {}, "x" * size)))


def trouble(run: str, size: int) -> Trouble:
    return Trouble(run, 1, "node-1", "Sulk", "x" * min(size, 4000))


def stored_bytes(fed: Federation, run: str) -> int:
    """Return the number of bytes stored for node-1's events."""
    statement = "SELECT SUM(LENGTH(text) + COALESCE(LENGTH(data), 0)) FROM events WHERE run = ? AND party = 'node-1'"
    return int(fed.hub.database.read(statement, run)[0][0] or 0)


@pytest.mark.slow
@pytest.mark.parametrize("crash", [False, True])
@pytest.mark.parametrize("size", [1_000_000, 300_000])
def test_report_quota_is_enforced_per_attempt(tmp_path: Path, size: int, crash: bool) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = await start_run(fed)
            errors = [refusal(fed.hub.runs.receive, "node-1", report(run, size)) for _ in range(QUOTA // size + 5)]
            assert errors[0] == "" and all(QUOTA_ERROR in error for error in errors[-5:])
            # Both the report's frame and its note are stored.
            assert QUOTA - 2 * size < errors.count("") * size <= stored_bytes(fed, run) <= 2 * QUOTA
            assert (
                refusal(fed.hub.runs.receive, "node-0", Report(run, "node-0", encode(Progress(1, {"loss": 1.0})))) == ""
            )
            if crash:
                fed.hub.database.commit()
                before = errors.count("")
                await fed.stop_hub(crash=True)
                await fed.start_hub()
                retries = [refusal(fed.hub.runs.receive, "node-1", report(run, size)) for _ in range(before)]
                assert all(QUOTA_ERROR in error for error in retries)
            await fed.caller.ask(api.StopRun(run), api.Done)
            assert not fed.hub.runs.running._quota_used
            # Each attempt has a new quota.
            await fed.start_node("node-1")
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            await fed.until(lambda: fed.hub.runs.running.seat_of(run, "node-1"), "it runs again")
            assert refusal(fed.hub.runs.receive, "node-1", report(run, size)) == ""
            await fed.caller.ask(api.StopRun(run), api.Done)

    drive(scenario())


@pytest.mark.slow
def test_all_message_types_share_one_quota(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = await start_run(fed)
            while refusal(fed.hub.runs.receive, "node-1", report(run, 500_000)) == "":
                pass
            errors = [refusal(fed.hub.runs.receive, "node-1", trouble(run, 4000)) for _ in range(200)]
            assert QUOTA_ERROR in errors[-1]
            events = fed.hub.database.read("SELECT COUNT(*) FROM events WHERE run = ?", run)[0][0]
            for _ in range(50):
                fed.hub.refused("node-1", Refused(run, 1, "y" * 4000))
            assert fed.hub.database.read("SELECT COUNT(*) FROM events WHERE run = ?", run)[0][0] == events
            await fed.caller.ask(api.StopRun(run), api.Done)

    drive(scenario())


@pytest.mark.slow
def test_refusals_from_non_participants_are_ignored(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = await fed.submit(LONG.replace("cohort = 2", "cohort = 1"), parties=("node-0",))
            await fed.until(lambda: fed.hub.runs.running.seat_of(run, "node-0"), "it runs")
            fed.hub.refused("node-1", Refused(run, 1, "not mine"))
            fed.hub.refused("node-0", Refused(run, 1, "not now"))
            assert [(event.party, event.text) for event in await fed.events(run, "refused")] == [("node-0", "not now")]
            await fed.caller.ask(api.StopRun(run), api.Done)
            for _ in range(5):
                fed.hub.refused("node-0", Refused(run, 1, "too late"))
            assert len(await fed.events(run, "refused")) == 1 and not fed.hub.runs.running._quota_used

    drive(scenario())


def test_metric_count_and_party_names_are_validated(tmp_path: Path) -> None:
    """Each metric is a column, and each party a row, of the tables that the hub writes when a run is fetched."""

    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = await start_run(fed)

            def send(metrics: dict[str, float], parties: dict[str, dict[str, float]]) -> str:
                return refusal(
                    fed.hub.runs.receive, "node-1", Report(run, "node-1", encode(Progress(1, metrics, parties)))
                )

            assert "'eve', which is not a party" in send({}, {"node-0": {}, "eve": {"loss": 1.0}})
            assert send({}, {"node-0": {"loss": 1.0}, "node-1": {"loss": 2.0}}) == ""
            many = {f"metric {number}": 1.0 for number in range(run_supervision.MAX_METRICS - 100)}
            assert send(many, {}) == "" and send(many, {"node-0": many}) == ""
            more = {f"other {number}": 1.0 for number in range(100)}
            assert "different metrics" in send({}, {"node-0": more})
            assert "different metrics" in send(more, {})
            assert send(many, {}) == ""
            await fed.caller.ask(api.StopRun(run), api.Done)

    drive(scenario())


@pytest.mark.parametrize(("rounds", "parties"), [(3, 2), (1000, 10), (100, 10_000), (None, 100)])
def test_quota_suffices_for_honest_program(rounds: int | None, parties: int) -> None:
    metrics = {f"test_metric_{number}": 1 / 3 for number in range(12)}
    names = [f"hospital-{number}.of-a-long-name"[:63] for number in range(parties)]
    frame = encode(Progress(10**6, metrics, dict.fromkeys(names, metrics), "a note of some length"))
    reports = rounds or 10_000
    assert reports * min(len(frame), packets.MAX_PROGRESS) <= run_supervision.budget(rounds, parties)


def make_event_table(folder: Path, sizes: list[int]) -> tuple[Database, RunTable]:
    database = open_sqlite(folder / "hub.db")
    runs = RunTable(database, Mailbox(database, Spool(folder / "spool")))
    for number, size in enumerate(sizes):
        runs.add_event(0.0, "r", "round" if number % 2 else "note", "", "", number, b"x" * size)
        runs.add_event(0.0, "another", "round", "", "", 0, b"y" * size)
    return database, runs


@pytest.mark.parametrize(
    "sizes",
    [
        [],
        [0],
        [10] * 2500,
        [table.MAX_PAGE_BYTES],
        [table.MAX_PAGE_BYTES * 3] * 3,
        [600_000] * 5,
        [10, table.MAX_PAGE_BYTES, 10, 10, table.MAX_PAGE_BYTES - 5, 10],
    ],
)
@pytest.mark.parametrize("kind", ["", "round"])
def test_event_pages_are_ordered_and_bounded(tmp_path: Path, sizes: list[int], kind: str) -> None:
    database, runs = make_event_table(tmp_path, sizes)
    with contextlib.closing(database):
        all_sizes, after = [], 0
        while page := runs.events("r", after, kind=kind):
            page_sizes = [len(event.progress or b"") for event in page]
            assert len(page) == 1 or sum(page_sizes) <= table.MAX_PAGE_BYTES
            assert len(page) <= 1000
            all_sizes += page_sizes
            after = page[-1].number
        assert all_sizes == [size for number, size in enumerate(sizes) if not kind or number % 2]


@pytest.mark.parametrize("reads", ["watch", "fetch"])
@pytest.mark.slow
def test_watch_and_fetch_read_events_in_pages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reads: str) -> None:
    async def scenario() -> None:
        (tmp_path / "fed").mkdir()
        async with federation(tmp_path / "fed", TWO) as fed:
            run = await start_run(fed)
            for number in range(12):
                assert refusal(fed.hub.runs.receive, "node-1", report(run, 200_000, number)) == ""
            await fed.caller.ask(api.StopRun(run), api.Done)
            original: Callable[..., list[api.Event]] = RunTable.events
            pages: list[int] = []

            def events(*args: Any, **kwargs: Any) -> list[api.Event]:
                page = original(*args, **kwargs)
                pages.append(sum(len(event.progress or b"") + len(event.text) for event in page))
                return page

            monkeypatch.setattr(RunTable, "events", events)
            if reads == "watch":
                notes = [event.text for event in await fed.events(run, "round") if event.party == "node-1"]
            else:
                await fed.caller.fetch(run, tmp_path)
                lines = (tmp_path / "metrics.jsonl").read_text().splitlines()
                notes = [note for line in lines if len(note := json.loads(line)["note"]) > 1000]
            assert [len(note) for note in notes] == [200_000] * 12
            assert max(pages) <= table.MAX_PAGE_BYTES and len(pages) >= 5

    drive(scenario())
