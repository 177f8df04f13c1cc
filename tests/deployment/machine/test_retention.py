"""Data retention: finished runs are deleted atomically, on request or on expiry. Active runs never are."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import sqlite3
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from hansa.core.site import LOG_FOLDER
from hansa.deployment.audit_log.reader import records
from hansa.deployment.hub import run_files, run_folders
from hansa.deployment.machine import retention, supervisor
from hansa.deployment.machine.settings import HubLimits, HubSettings, NodeLimits
from hansa.deployment.process import spool
from hansa.deployment.store import Database
from hansa.deployment.wire import api, packets
from hansa.deployment.wire.packets import Offer
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import ConfigError, HansaError, NotAuthorized, StoreError
from tests.deployment.federation import PLAN, Federation, drive, federation, iris
from tests.deployment.hub.runs import start_long_run

FEDAVG = PLAN.format(name="fedavg").replace("rounds = 3", "rounds = 1").replace("cohort = 4", "cohort = 1")
SHORT = HubSettings(limits=HubLimits(retention=3600.0))
FOREVER = HubSettings(limits=HubLimits(retention=0.0))


def tables_with(database: Database, run: str) -> set[str]:
    """Return the tables that mention a run, apart from the list of its costs, which a restored node needs for ever."""
    tables = set()
    for (table,) in database.read("SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite_%'"):
        columns = [row[1] for row in database.read(f"PRAGMA table_info({table})")]
        if any(run in str(row) for row in database.read(f"SELECT * FROM {table}")) and "run" in columns:
            tables.add(table)
    return tables - {"participations"}


def files(folder: Path) -> set[str]:
    return {path.name for path in folder.iterdir()} if folder.exists() else set()


def deletion_records(fed: Federation) -> list[dict[str, Any]]:
    """Return the hub's audit records of deleted runs."""
    return [dict(record.fields) for record in records(fed.folder / "hub" / "audit.log") if record.kind == "forgot"]


async def complete_run(fed: Federation, **fields: Any) -> str:
    """Complete a run, and give it a spooled result and a folder."""
    run = await fed.submit(FEDAVG, **fields)
    await fed.end(run)
    hub, content = fed.hub, b"a large model"
    hub.runs.table.keep_result(run, Body("t", len(content), None, hub.spool.write([content])))
    (fed.folder / "hub" / LOG_FOLDER / run).mkdir(parents=True)
    (fed.folder / "hub" / LOG_FOLDER / run / "metrics.jsonl").write_text("{}")
    hub.database.commit()
    return run


def is_intact(fed: Federation, run: str) -> bool:
    """Return whether everything that :func:`complete_run` created still exists."""
    record = fed.hub.runs.table.get(run)
    return (
        record is not None
        and record.result is not None
        and {"runs", "seats", "events"} <= tables_with(fed.hub.database, run)
        and bytes(fed.hub.spool.map(record.result.blob)) == b"a large model"
        and files(fed.folder / "hub" / LOG_FOLDER) == {run}
    )


def is_deleted(fed: Federation, run: str) -> bool:
    """Return whether no row or file of the run remains."""
    left = tables_with(fed.hub.database, run) | files(fed.folder / "hub" / LOG_FOLDER)
    return not left and not {name for name in files(fed.hub.spool.folder) if not name.endswith(".free")}


@pytest.mark.slow
def test_forget_deletes_everything_and_is_audited(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(1)) as fed, fed.person("ada", "submitter") as ada:
            run = await complete_run(fed, by=ada)
            assert is_intact(fed, run) and fed.hub.mailbox.spooled() > 0
            await ada.ask(api.ForgetRun(run), api.Done)
            assert fed.hub.mailbox.spooled() == 0
            assert is_deleted(fed, run), tables_with(fed.hub.database, run)
            (entry,) = deletion_records(fed)
            assert (entry["run"], entry["owner"], entry["status"]) == (run, "submitter ada", "completed")
            assert entry["by"] == "submitter ada"
            assert not (await ada.ask(api.ListRuns(), api.RunList)).runs
            for request in (api.ForgetRun(run), api.StopRun(run), api.ResumeRun(run)):
                with pytest.raises(NotAuthorized, match="this run does not exist"):
                    await ada.ask(request, api.Done)
            assert len(deletion_records(fed)) == 1

    drive(scenario())


@pytest.mark.slow
def test_forget_deletes_saved_state_of_that_run_only(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(1)) as fed:
            other_run = await complete_run(fed)
            run = await start_long_run(fed)
            await fed.caller.ask(api.StopRun(run), api.Done)
            fed.hub.database.commit()
            assert "states" in tables_with(fed.hub.database, run), "precondition: the run saved state"
            await fed.caller.ask(api.ForgetRun(run), api.Done)
            await fed.until(lambda: not tables_with(fed.hub.database, run), "the run is deleted")
            assert is_intact(fed, other_run)
            assert (await fed.view(other_run)).status == "completed"

    drive(scenario())


@pytest.mark.slow
def test_forget_rejects_active_run(tmp_path: Path) -> None:
    async def scenario() -> None:
        settings = HubSettings(limits=HubLimits(max_concurrent_runs=2))
        async with federation(tmp_path, iris(2), start=["node-0"], hub=settings) as fed:
            active_run = await start_long_run(fed, parties=("node-0",))
            joining, queued = await fed.submit(FEDAVG, seconds=9e3), await fed.submit(FEDAVG)
            for run, status in ((active_run, "running"), (joining, "joining"), (queued, "queued")):
                with pytest.raises(ConfigError, match=f"run {run} is {status}, .*hansa stop {run}"):
                    await fed.caller.ask(api.ForgetRun(run), api.Done)
                assert (await fed.view(run)).status == status
            assert not deletion_records(fed)
            fed.hub.retention.sweep()
            assert len((await fed.caller.ask(api.ListRuns(), api.RunList)).runs) == 3

    drive(scenario())


@pytest.mark.slow
def test_foreign_and_invalid_run_ids_get_same_error(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with (
            federation(tmp_path, iris(1)) as fed,
            fed.person("ada", "submitter") as ada,
            fed.person("eve", "submitter") as eve,
            fed.person("oda", "observer") as oda,
        ):
            run = await complete_run(fed, by=ada)
            before = files(fed.folder / "hub")
            names = (
                run,
                "",
                ".",
                "..",
                "../authority",
                f"../runs/{run}",
                f"{run}/",
                f"{run}\x00",
                f"{run}' OR 1=1 --",
                "%",
                "0" * 16,
            )
            for caller in (eve, oda):
                entry = set()
                for name in names:
                    with pytest.raises(NotAuthorized) as caught:
                        await caller.ask(api.ForgetRun(name), api.Done)
                    entry.add(str(caught.value))
                assert len(entry) == 1
            for name in names[1:]:
                for caller in (ada, fed.caller):
                    with pytest.raises(NotAuthorized, match="this run does not exist"):
                        await caller.ask(api.ForgetRun(name), api.Done)
            assert is_intact(fed, run) and files(fed.folder / "hub") == before
            assert not deletion_records(fed)
            await fed.caller.ask(api.ForgetRun(run), api.Done)
            assert is_deleted(fed, run)
            assert [entry["by"] for entry in deletion_records(fed)] == ["operator operator"]

    drive(scenario())


class Killed(Exception):
    """The process dies here."""


@pytest.mark.slow
@pytest.mark.parametrize("step", ["journal", "mailbox", "ledger", "commit"])
def test_crash_before_commit_deletes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(1)) as fed:
            run = await complete_run(fed)
            hub = fed.hub

            def killed(*_: object) -> None:
                raise Killed

            target, name = {
                "journal": (hub.runs._journal, "forget"), "mailbox": (hub.mailbox, "end_run"),
                "ledger": (hub.runs.run_events.table, "forget"), "commit": (hub.database, "commit"),
            }[step]  # fmt: skip
            with monkeypatch.context() as patched:
                patched.setattr(target, name, killed)
                with pytest.raises(Killed):
                    hub.forget(run, "operator operator")
            await fed.stop_hub(crash=True)
            await fed.start_hub()
            assert is_intact(fed, run)
            assert not deletion_records(fed)
            await fed.caller.ask(api.ForgetRun(run), api.Done)
            assert is_deleted(fed, run) and len(deletion_records(fed)) == 1

    drive(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("step", ["_finish", "_remove", "_audit.append", "_note"])
def test_crash_after_commit_finishes_at_next_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(1)) as fed:
            run = await complete_run(fed)
            hub = fed.hub

            def killed(*_: object, **__: object) -> None:
                raise StoreError("killed")

            def fail_tombstone_delete(statement: str, *values: object) -> int:
                if statement.startswith("DELETE FROM removals"):
                    raise StoreError("killed")
                return write(statement, *values)

            write = hub.database.write
            with monkeypatch.context() as patched:
                if step == "_audit.append":
                    patched.setattr(hub.audit, "append", killed)
                elif step == "_note":
                    patched.setattr(hub.database, "write", fail_tombstone_delete)
                else:
                    patched.setattr(hub.retention, step, killed)
                with pytest.raises(StoreError):
                    hub.forget(run, "operator operator")
            assert hub.runs.table.get(run) is None
            assert len(deletion_records(fed)) == (step == "_note")
            await fed.stop_hub(crash=True)
            await fed.start_hub()
            fed.hub.database.commit()
            assert is_deleted(fed, run), tables_with(fed.hub.database, run)
            assert {entry["run"] for entry in deletion_records(fed)} == {run}
            before = len(deletion_records(fed))
            await fed.stop_hub()
            await fed.start_hub()
            assert len(deletion_records(fed)) == before, "the deletion is logged again at each start"

    drive(scenario())


def test_failed_folder_removal_is_retried_before_auditing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(1)) as fed:
            run = await complete_run(fed)

            def fail_rmtree(*_: object) -> None:
                raise PermissionError("folder in use")

            with monkeypatch.context() as patched:
                patched.setattr(shutil, "rmtree", fail_rmtree)
                await fed.caller.ask(api.ForgetRun(run), api.Done)
            assert fed.hub.runs.table.get(run) is None and not deletion_records(fed)
            fed.hub.retention.sweep()
            fed.hub.database.commit()
            assert is_deleted(fed, run) and len(deletion_records(fed)) == 1

    drive(scenario())


@pytest.mark.slow
def test_sweep_deletes_expired_runs(tmp_path: Path) -> None:
    now = [time.time()]

    async def scenario() -> None:
        async with federation(tmp_path, iris(1), hub=SHORT, clock=lambda: now[0]) as fed:
            first = await complete_run(fed)
            active_run = await start_long_run(fed)
            now[0] += 3500.0
            fed.hub.retention.sweep()
            assert is_intact(fed, first)
            now[0] += 101.0
            await fed.until(lambda: (fed.hub.runs.run_events.get(active_run).round or 0) > 3, "the other goes on")
            fed.hub.retention.sweep()
            assert fed.hub.runs.table.get(first) is None
            assert (await fed.view(active_run)).status == "running"
            (entry,) = deletion_records(fed)
            assert entry["run"] == first and entry["by"].startswith("the hub, as [limits] retention is")
            await fed.caller.ask(api.StopRun(active_run), api.Done)
            await fed.stop_hub()
            now[0] += 3601.0
            await fed.start_hub()
            assert fed.hub.runs.table.get(active_run) is None, "expired runs are deleted at startup"

    drive(scenario())


@pytest.mark.slow
def test_sweep_runs_daily_and_sooner_with_backlog(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = [time.time()]

    async def scenario() -> None:
        async with federation(tmp_path, iris(1), hub=SHORT, clock=lambda: now[0]) as fed:
            run = await complete_run(fed)
            hub = fed.hub

            def due_in() -> float:
                assert hub.retention._timer is not None
                return hub.retention._timer.when() - asyncio.get_running_loop().time()

            assert retention.DAY - 60 < due_in() <= retention.DAY
            for number in range(25):
                hub.database.write(
                    "INSERT INTO runs (run, name, owner_kind, owner, described, request, status, created, ended)"
                    " SELECT ?, name, owner_kind, owner, described, request, 'failed', created, ended FROM runs WHERE run = ?",
                    f"{number:016x}", run,
                )  # fmt: skip
            now[0] += 3601.0
            monkeypatch.setattr(retention, "MAX_RUNS_PER_SWEEP", 10)
            hub.retention.sweep()
            assert len(hub.runs.table.all()) == 16 and due_in() <= retention.RETRY_DELAY
            monkeypatch.setattr(retention, "RETRY_DELAY", 0.0)
            hub.retention.sweep()
            await fed.until(lambda: not hub.runs.table.all(), "the next sweeps delete the rest")
            assert due_in() > retention.DAY - 60
            assert len(deletion_records(fed)) == 26
        assert hub.retention._timer is None

    drive(scenario())


def test_keep_zero_never_deletes(tmp_path: Path) -> None:
    now = [time.time()]

    async def scenario() -> None:
        async with federation(tmp_path, iris(1), hub=FOREVER, clock=lambda: now[0]) as fed:
            run = await complete_run(fed)
            for later in (3601.0, 70_000.0):
                now[0] += later
                fed.hub.retention.sweep()
            assert is_intact(fed, run)

    drive(scenario())


@pytest.mark.slow
def test_retention_counts_from_last_end(tmp_path: Path) -> None:
    now = [time.time()]

    async def scenario() -> None:
        async with federation(tmp_path, iris(1), hub=SHORT, clock=lambda: now[0]) as fed:
            run = await start_long_run(fed)
            await fed.caller.ask(api.StopRun(run), api.Done)
            now[0] += 3599.0
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            now[0] += 10.0
            fed.hub.retention.sweep()
            assert fed.hub.runs.table.get(run) is not None
            await fed.caller.ask(api.StopRun(run), api.Done)
            now[0] += 3599.0
            fed.hub.retention.sweep()
            assert fed.hub.runs.table.get(run) is not None
            now[0] += 2.0
            fed.hub.retention.sweep()
            assert fed.hub.runs.table.get(run) is None

    drive(scenario())


@pytest.mark.slow
def test_forget_during_fetch_leaves_no_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(1)) as fed:
            run = await fed.submit(FEDAVG)
            await fed.end(run)
            started, proceed, write_run = threading.Event(), threading.Event(), run_files.write_run

            def slow(*args: Any, **options: Any) -> Path:
                started.set()
                proceed.wait(20)
                return write_run(*args, **options)

            monkeypatch.setattr(run_folders, "write_run", slow)
            fetching = asyncio.create_task(fed.caller.fetch(run, tmp_path / "got"))
            await fed.until(started.is_set, "it is written")
            await fed.caller.ask(api.ForgetRun(run), api.Done)
            proceed.set()
            with pytest.raises(HansaError, match="was forgotten while"):
                await fetching
            await fed.until(lambda: not tables_with(fed.hub.database, run), "nothing is left")
            assert not files(fed.folder / "hub" / "runs")

    drive(scenario())


def test_sweep_removes_only_orphaned_run_folders(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(1)) as fed:
            run = await complete_run(fed)
            runs = fed.folder / "hub" / LOG_FOLDER
            (runs / ("0" * 16)).mkdir()
            (runs / "my notes").mkdir()
            (runs / ("1" * 16)).write_text("no folder")
            (runs / ("2" * 16)).symlink_to(fed.folder / "hub" / "authority")
            fed.hub.retention.sweep()
            assert files(runs) == {run, "my notes", "1" * 16, "2" * 16}
            assert files(fed.folder / "hub" / "authority")

    drive(scenario())


# Messages queued for offline nodes.


def queued_tags(fed: Federation, peer: str) -> list[str]:
    """Return the tags of the control messages queued for a machine."""
    rows = fed.hub.database.read("SELECT tag FROM outbox WHERE peer = ? AND run = '' ORDER BY seq", peer)
    return [tag for (tag,) in rows]


@pytest.mark.slow
def test_queued_offers_of_ended_run_are_retracted(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(2), start=["node-0"]) as fed:
            stopped = [await fed.submit(FEDAVG, seconds=9e3) for _ in range(2)]
            await fed.until(
                lambda: all(fed.hub.runs.run_events.get(run).status == "joining" for run in stopped), "they are offered"
            )
            active_run = await fed.submit(FEDAVG, seconds=9e3)
            assert queued_tags(fed, "node-1").count(packets.Offer.tag) == 3
            for run in stopped:
                await fed.caller.ask(api.StopRun(run), api.Done)
            assert queued_tags(fed, "node-1") == [packets.Offer.tag, packets.End.tag, packets.End.tag]
            await fed.caller.ask(api.ForgetRun(stopped[0]), api.Done)
            assert len(queued_tags(fed, "node-1")) == 3, "a node that may have accepted must still receive the End"
            await fed.start_node("node-1")
            view = await fed.end(active_run)
            assert view.status == "completed", view.cause
            assert len([seat for seat in view.participants if seat.answer == "accepted"]) == 3
            await fed.until(lambda: not queued_tags(fed, "node-1"), "the queue is drained")
            assert fed.nodes["node-1"].runs.state(stopped[0]) == "", "it was never asked"
            await fed.run(FEDAVG)

    drive(scenario())


@pytest.mark.slow
def test_node_that_accepted_retracted_offer_receives_end(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(2), start=["node-0"]) as fed:
            run = await fed.submit(FEDAVG, seconds=9e3)
            node = await fed.start_node("node-1")
            await fed.end(run)
            await fed.until(lambda: not queued_tags(fed, "node-1"), "the queue is drained")
            # The node stores the next offer, but the hub misses the acknowledgement.
            acknowledged = fed.hub.mailbox.acknowledge
            fed.hub.mailbox.acknowledge = lambda *_: False  # type: ignore[method-assign]
            await fed.stop_node("node-0")
            run = await fed.submit(FEDAVG, seconds=9e3)
            await fed.until(lambda: node.runs.state(run) == "accepted", "it has taken it")
            await fed.cut("node-1")
            assert packets.Offer.tag in queued_tags(fed, "node-1")
            await fed.caller.ask(api.StopRun(run), api.Done)
            assert packets.Offer.tag not in queued_tags(fed, "node-1")
            fed.hub.mailbox.acknowledge = acknowledged  # type: ignore[method-assign]
            await fed.dial("node-1")
            await fed.until(lambda: node.runs.state(run) == "ended", "the node receives the End")
            await fed.start_node("node-0")
            await fed.run(FEDAVG)

    drive(scenario())


# Retention on nodes.

SHORT_NODE = NodeLimits(max_concurrent_runs=8, retention=3600.0)


def deleted_on_node(fed: Federation, name: str) -> list[str]:
    """Return the runs that a node's audit log records as deleted."""
    return [record.fields["run"] for record in records(fed.folder / name / "audit.log") if record.kind == "forgot"]


@pytest.mark.slow
def test_node_deletes_expired_runs_at_start(tmp_path: Path) -> None:
    now = [time.time()]

    async def scenario() -> None:
        async with federation(tmp_path, iris(2), limits=SHORT_NODE, clock=lambda: now[0]) as fed:
            node = fed.nodes["node-1"]
            run = await fed.submit(FEDAVG)
            await fed.end(run)
            await fed.until(lambda: node.runs.state(run) == "ended", "the node receives the End")
            content = b"a large model"
            body = Body("t", len(content), None, node.spool.write([content]))
            node.mailbox.hold(body)
            node.runs.keep_result(run, "server", body)
            active_run = await start_long_run(fed)
            now[0] += 3599.0
            node.retention.sweep()
            assert node.runs.results(run) and not deleted_on_node(fed, "node-1")
            now[0] += 2.0
            await fed.stop_node("node-1")
            node = await fed.start_node("node-1")
            assert tables_with(node.database, run) == {
                "forgotten",
                "unbudgeted_runs",
                "evaluated_models",
                "released_sketches",
            }
            assert not files(node.spool.folder) and deleted_on_node(fed, "node-1") == [run]
            assert node.runs.state(active_run) == "started", "an active run is kept"
            before = fed.hub.runs.run_events.get(active_run).round or 0
            await fed.until(lambda: (fed.hub.runs.run_events.get(active_run).round or 0) > before + 1, "and goes on")
            assert tables_with(fed.nodes["node-0"].database, run), "each node applies its own retention"
            await fed.caller.ask(api.StopRun(active_run), api.Done)

    drive(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("has_end_time", [True, False])
def test_retention_that_is_set_later_counts_from_end_of_run(tmp_path: Path, has_end_time: bool) -> None:
    """Earlier releases recorded no end time while retention was off, so their runs count from the first sweep."""
    now = [time.time()]

    async def scenario() -> None:
        async with federation(tmp_path, iris(2), clock=lambda: now[0]) as fed:
            node = fed.nodes["node-1"]
            run = await fed.submit(FEDAVG)
            await fed.end(run)
            await fed.until(lambda: node.runs.state(run) == "ended", "the node receives the End")
            if not has_end_time:
                node.database.write("UPDATE node_runs SET ended = NULL")

            now[0] += 3601.0
            node.retention._keep = 3600.0
            node.retention.sweep()
            assert deleted_on_node(fed, "node-1") == ([run] if has_end_time else [])

            now[0] += 3601.0
            node.retention.sweep()
            assert deleted_on_node(fed, "node-1") == [run]

    drive(scenario())


@pytest.mark.slow
def test_node_refuses_to_resume_deleted_run(tmp_path: Path) -> None:
    now = [time.time()]

    async def scenario() -> None:
        async with federation(tmp_path, iris(2), limits=SHORT_NODE, clock=lambda: now[0]) as fed:
            run = await start_long_run(fed, server="node-1")
            node = fed.nodes["node-1"]
            offer = node.runs.offer(run)
            await fed.caller.ask(api.StopRun(run), api.Done)
            await fed.until(lambda: node.runs.state(run) == "ended", "the node receives the End")
            assert "states" in tables_with(node.database, run), "precondition: the run saved state"
            node.retention.sweep()
            now[0] += 3601.0
            node.retention.sweep()
            assert "states" not in tables_with(node.database, run)
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            view = await fed.end(run)
            assert view.status == "failed", (
                "a server without state would resume from a different round than its clients"
            )
            assert "has forgotten" in next(seat.reason for seat in view.participants if seat.host == "node-1")
            # A replayed offer is refused too, whatever its attempt number.
            for attempt in (1, 2, 9):
                again = {name: getattr(offer, name) for name in offer.__struct_fields__} | {"attempt": attempt}
                node.offers.add(Offer(**again))
                assert node.runs.state(run) == "" and run not in node.active
            node.retention.sweep()
            assert deleted_on_node(fed, "node-1") == [run]

    drive(scenario())


@pytest.mark.slow
def test_node_deletion_is_atomic_across_crash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = [time.time()]

    async def scenario() -> None:
        async with federation(tmp_path, iris(2), limits=SHORT_NODE, clock=lambda: now[0]) as fed:
            run = await start_long_run(fed)
            await fed.caller.ask(api.StopRun(run), api.Done)
            node = fed.nodes["node-1"]
            await fed.until(lambda: node.runs.state(run) == "ended", "the node receives the End")
            node.retention.sweep()
            node.database.commit()
            now[0] += 3601.0

            def killed(*_: object, **__: object) -> None:
                raise StoreError("killed")

            before = tables_with(node.database, run)
            for name in ("forget", "append"):
                with monkeypatch.context() as patched:
                    patched.setattr(node.runs if name == "forget" else node.audit, name, killed)
                    node.retention.sweep()
                if name == "forget":
                    assert tables_with(node.database, run) == before, "partial deletion"
                else:
                    assert tables_with(node.database, run) == {
                        "forgotten",
                        "removals",
                        "unbudgeted_runs",
                        "released_sketches",
                    }
                assert not deleted_on_node(fed, "node-1")
                await fed.stop_node("node-1", crash=True)
                now[0] -= 3601.0 if name == "forget" else 0.0
                node = await fed.start_node("node-1")
                now[0] += 3601.0 if name == "forget" else 0.0
            assert tables_with(node.database, run) == {
                "forgotten",
                "unbudgeted_runs",
                "released_sketches",
            } and deleted_on_node(fed, "node-1") == [run]

    drive(scenario())


# Data remanence.


def _samples(data: bytes) -> list[bytes]:
    """Return short samples of a frame, which can be found even if it spans database pages."""
    samples = [data[at : at + 64] for at in range(0, len(data) - 64, 512)][1:] or [data[-64:]]
    return [sample for sample in samples if any(sample)]  # every database has a run of zeros


def _files_containing(home: Path, samples: Sequence[bytes]) -> set[str]:
    """Return the files in a home that contain any of these samples."""
    files = {str(path.relative_to(home)): path.read_bytes() for path in home.rglob("*") if path.is_file()}
    return {name for name, data in files.items() if any(piece in data for piece in samples)}


@pytest.mark.slow
@pytest.mark.parametrize("inline", [1 << 16, 64], ids=["in the database", "in the spool"])
def test_no_file_retains_data_of_deleted_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, inline: int) -> None:
    monkeypatch.setattr(supervisor, "INLINE", inline)
    monkeypatch.setattr(spool, "MIN_RECYCLE_BYTES", 64)  # as the spool does with large frames

    async def scenario() -> None:
        async with federation(tmp_path, iris(1)) as fed:
            home, samples = fed.folder / "hub", list[bytes]()
            take = fed.hub.supervisor.deliver

            def recording_deliver(run: str, sender: str, receiver: str, body: Body) -> None:
                samples.extend(_samples(fed.hub.mailbox.frame(body)))
                take(run, sender, receiver, body)

            monkeypatch.setattr(fed.hub.supervisor, "deliver", recording_deliver)
            run = await fed.submit(FEDAVG)
            await fed.end(run)
            samples.extend(_samples(fed.model(run).flat.tobytes()))
            (tmp_path / "got").mkdir()
            await fed.caller.fetch(run, tmp_path / "got")
            assert _files_containing(home, samples)
            await fed.caller.ask(api.ForgetRun(run), api.Done)
            assert not _files_containing(home, samples)

    drive(scenario())


@pytest.mark.slow
def test_scrub_is_deferred_until_backup_ends(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(1)) as fed:
            run = await fed.submit(FEDAVG)
            await fed.end(run)
            samples = _samples(fed.model(run).flat.tobytes())
            with contextlib.closing(sqlite3.connect(fed.folder / "hub" / "hub.db")) as copying:
                copying.execute("BEGIN")
                copying.execute("SELECT count(*) FROM runs").fetchone()
                await fed.caller.ask(api.ForgetRun(run), api.Done)
                assert _files_containing(fed.folder / "hub", samples) and not deletion_records(fed)
                copying.execute("ROLLBACK")
            fed.hub.retention.sweep()
            assert not _files_containing(fed.folder / "hub", samples) and len(deletion_records(fed)) == 1

    drive(scenario())
