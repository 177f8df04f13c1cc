"""On a full disk a process exits with a clear error or retries, and the run continues once space is freed."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import hansa as hs
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.machine import supervisor
from hansa.deployment.process.address import Address
from hansa.deployment.process.spool import Draft, Spool
from hansa.deployment.store import Database
from hansa.deployment.wire import api
from hansa.errors import StoreError
from tests.deployment.faults import homes as testbed
from tests.deployment.faults import memory_cluster
from tests.deployment.faults.homes import Homes
from tests.deployment.faults.memory_cluster import MemoryCluster
from tests.deployment.faults.process_cluster import free_port, process_cluster

PLAN = testbed.plan(hs.FedAvg(rounds=30, cohort=3, quorum=1.0))


@contextlib.contextmanager
def small_disk(home: Path, size: str) -> Iterator[None]:
    """Mount a tmpfs of ``size`` at ``home``, keeping its contents."""
    if os.geteuid() != 0:
        pytest.skip("a file system of limited size needs root")
    original = home.with_name(home.name + "-kept")
    home.rename(original)
    home.mkdir(mode=0o700)
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size},mode=0700", "tmpfs", str(home)], check=False)
    if mounted.returncode != 0:
        pytest.skip("a tmpfs cannot be mounted here")
    try:
        shutil.copytree(original, home, dirs_exist_ok=True)
        yield
    finally:
        subprocess.run(["umount", "-l", str(home)], check=True)


def fill(home: Path) -> Path:
    """Fill the file system of ``home``, and return the filler file."""
    filler = home / "filler"
    with filler.open("wb", buffering=0) as file, pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        while True:
            file.write(bytes(4096))
    return filler


@pytest.mark.slow
@pytest.mark.parametrize("who", ["hub", "ada"])
def test_full_disk_exits_with_error_and_run_resumes(tmp_path: Path, who: str) -> None:
    folder = tmp_path / "league"
    folder.mkdir()
    homes = testbed.make(folder, Address("127.0.0.1", free_port()))
    baseline = memory_cluster.run_plan(homes, tmp_path / "plain", PLAN).models[0]

    async def scenario() -> None:
        async with process_cluster(homes, homes.address.port) as cluster:
            await cluster.up()
            machine = cluster.machines[who]
            machine.held = True
            answer = await cluster.ask(api.Submit(PLAN, data="table"), api.Submitted)
            filler = None
            async for event in cluster.events(answer.run):
                if event.kind == "round":
                    filler = fill(homes.of(who))
                    break
            assert filler is not None
            await machine.until(lambda: len(machine.exit_codes) == 1)
            assert machine.exit_codes == [1]
            errors = [line for line in machine.stderr_lines if line.startswith("hansa: ")]
            assert len(errors) == 1, machine.stderr_lines[-10:]
            assert "full" in errors[0] or "No space left" in errors[0]
            assert "free up disk space" in errors[0] or "free space" in errors[0]
            filler.unlink()
            machine.restart()
            view = await cluster.wait_for_end(answer.run)
            assert (view.status, view.cause, view.round) == ("completed", "", 30)
            await cluster.stop()
            assert cluster.model(answer.run) == baseline

    with small_disk(homes.of(who), "12m"):
        asyncio.run(scenario())


@pytest.fixture
def homes(tmp_path: Path) -> Homes:
    folder = tmp_path / "league"
    folder.mkdir()
    return testbed.make(folder, features=64)


@pytest.mark.slow
def test_worker_is_retried_after_full_disk(homes: Homes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor, "INLINE", 256)
    monkeypatch.setattr(supervisor, "INITIAL_BACKOFF", 0.0)
    plan = testbed.plan(hs.FedAvg(rounds=2, cohort=3))
    baseline = memory_cluster.run_plan(homes, tmp_path / "plain", plan)
    finish, calls = Draft.finish, [0]

    def full(self: Draft, **options) -> str:
        calls[0] += 1
        if calls[0] in (3, 4, 5, 9):
            raise StoreError("the spool cannot be written: No space left on device")
        return finish(self, **options)

    monkeypatch.setattr(Draft, "finish", full)
    outcome = memory_cluster.run_plan(homes, tmp_path / "full", plan)
    assert calls[0] > 9
    assert (outcome.record.status, outcome.models) == ("completed", baseline.models)


@pytest.mark.slow
@pytest.mark.parametrize("number", [1, 2, 3, 4])
def test_message_is_not_sent_if_audit_log_fails(
    homes: Homes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    """The node fails before it commits that step, and sends the message after its restart."""
    plan = testbed.plan(hs.FedAvg(rounds=2, cohort=3))
    baseline = memory_cluster.run_plan(homes, tmp_path / "plain", plan)
    sent, count = AuditLog.sent, [0]

    def full(self: AuditLog, **fields: object) -> object:
        count[0] += 1
        if count[0] == number:
            raise StoreError("audit.log: No space left on device; free space")
        return sent(self, **fields)  # type: ignore[arg-type]

    monkeypatch.setattr(AuditLog, "sent", full)

    async def run() -> None:
        cluster = MemoryCluster(homes, tmp_path / "cluster")
        (tmp_path / "cluster").mkdir()
        try:
            async with asyncio.timeout(memory_cluster.TIMEOUT):
                await cluster.start()
                name = await cluster.submit(plan)
                broken = {
                    asyncio.ensure_future(incarnation.machine.disk_failure()): incarnation
                    for incarnation in list(cluster.incarnations.values())
                }
                done, _ = await asyncio.wait(broken, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    assert "audit.log" in str(task.result())
                    # Restart the process from its disk, as a service manager would.
                    cluster.crash(broken[task])
                record = await cluster.wait_for_end(name)
            assert record.status == "completed"
            assert cluster.model(name) == baseline.models[0]
            for task in broken:
                task.cancel()
        finally:
            await cluster.close()

    asyncio.run(run())


FULL = "the disk is full .*; free up disk space, then restart"


@pytest.mark.parametrize("pages", [0, 2, 8, 16])
def test_database_on_full_disk_reports_remedy(tmp_path: Path, pages: int) -> None:
    """SQLite detects a full disk at different points and reports it with different errors."""
    home = tmp_path / "home"
    home.mkdir(mode=0o700)
    with small_disk(home, "1m"):
        filler = fill(home)
        os.truncate(filler, filler.stat().st_size - 4096 * pages)
        with pytest.raises(StoreError, match=f"{FULL}|cannot be opened: No space left on device; free up disk space"):
            Database(home / "node.db")
        filler.unlink()
        Database(home / "node.db").close()


@pytest.mark.parametrize("full", [True, False])
def test_generic_error_blames_disk_only_if_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, full: bool) -> None:
    path = tmp_path / "a.db"
    Database(path).close()
    (tmp_path / "a.db-wal").mkdir()
    if full:
        stats = os.statvfs(tmp_path)
        full_stats = type("Found", (), {"f_bavail": 3, "f_frsize": stats.f_frsize, "f_files": 0, "f_favail": 0})
        monkeypatch.setattr(os, "statvfs", lambda _: full_stats)
    with pytest.raises(StoreError, match=FULL if full else r"a\.db cannot be used: (?!.*full)"):
        Database(path)


def test_corrupt_database_is_not_reported_as_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: pytest.fail("statvfs must not be called"))
    (tmp_path / "a.db").write_bytes(b"no database at all, however long it is" * 100)
    with pytest.raises(StoreError, match=r"a\.db cannot be used: it is damaged \(file is not a database\)"):
        Database(tmp_path / "a.db")


def test_spool_and_audit_log_report_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    error_text = "No space left on device; free up disk space, then restart"
    with monkeypatch.context() as patch, pytest.raises(StoreError, match=error_text):
        patch.setattr(Path, "mkdir", full)
        Spool(tmp_path / "spool")
    with pytest.raises(StoreError, match=error_text):
        AuditLog(tmp_path / "audit.log", lambda: 0.0, opener=full)  # type: ignore[arg-type]


def test_failed_database_rolls_back_and_rejects_writes(tmp_path: Path) -> None:
    database = Database(tmp_path / "a.db")
    database.write("INSERT INTO members VALUES ('a', 'node', '1', x'00', 0, NULL, NULL)")
    errors: list[StoreError] = []
    database.on_failure = errors.append
    database.after_commit(lambda: errors.append(StoreError("said too early")))
    database.abandon(StoreError("elsewhere"))
    assert [str(error) for error in errors] == ["elsewhere"]
    with pytest.raises(StoreError, match="elsewhere"):
        database.write("DELETE FROM members")
    with pytest.raises(StoreError, match="elsewhere"):
        database.commit()
    database.close()
    reopened = Database(tmp_path / "a.db")
    assert reopened.read("SELECT * FROM members") == []
    reopened.close()
