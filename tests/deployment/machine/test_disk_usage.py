"""What lies on the disk after runs and fetches is measured, and only messages count towards the spool."""

import asyncio
import contextlib
import os
from dataclasses import replace

import pytest

from hansa.deployment.machine import disk_usage
from hansa.deployment.process.metrics import Metrics
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Database, Journal, Mailbox
from hansa.deployment.transport import rpc
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import LinkError
from tests.deployment.federation import drive, federation, iris

MB = 1 << 20
LARGE_MODEL = """
protocol = { name = "fedavg", rounds = 2, cohort = 1 }
learner = { name = "mlp", hidden = [600, 600] }
"""


def measure(folder):
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


@pytest.fixture
def storage(tmp_path):
    with contextlib.closing(Database(tmp_path / "node.db")) as database:
        spool = Spool(tmp_path / "spool")
        yield spool, Mailbox(database, spool)


def test_files_of_ended_runs_do_not_count_towards_the_spool(tmp_path, storage):
    spool, mailbox = storage
    for folder in ("state/ended/party-a", "logs/ended", "state/running"):
        (tmp_path / folder).mkdir(parents=True)
        (tmp_path / folder / "file").write_bytes(bytes(300))

    metrics = Metrics()
    asyncio.run(disk_usage.account(tmp_path, mailbox, metrics, ["running"]))
    assert metrics.home_bytes.value("run-files") == 900
    assert disk_usage.measure_home(tmp_path).total() == measure(tmp_path)
    assert disk_usage.measure_run_files(tmp_path, "ended") == 600

    result, state, message = (Body("tag", 600, None, spool.write([bytes(600)])) for _ in range(3))
    mailbox.hold(result)
    Journal(mailbox._db, mailbox).restore_state("ended", "party-a", "client", state)
    mailbox.require_room("hub", 1000, 1000, whole=True)

    mailbox.put("hub", "running", "party-a", "server", message)
    mailbox.require_room("hub", 400, 1000, whole=True)
    with pytest.raises(LinkError, match="spool is full"):
        mailbox.require_room("hub", 401, 1000, whole=True)


def test_spare_files_give_way_to_a_message(storage):
    spool, mailbox = storage
    for name in [spool.write([bytes(MB)]) for _ in range(3)]:
        spool.remove(name)

    mailbox.require_room("hub", 2 * MB + 1, 4 * MB, whole=True)
    assert measure(spool.folder) == MB


def test_only_stale_and_unused_files_are_deleted(tmp_path, storage):
    spool, mailbox = storage
    held, pinned, orphan, recent = (spool.write([b"frame"]) for _ in range(4))
    mailbox.hold(Body("tag", 5, None, held))
    mailbox.pin(pinned)
    mailbox._db.commit()
    scratch = tmp_path / ".doctor-killed"
    scratch.mkdir()
    for path in (scratch, *map(spool.path, (held, pinned, orphan))):
        os.utime(path, (0, 0))

    asyncio.run(disk_usage.account(tmp_path, mailbox, Metrics(), ["running"]))
    assert orphan in spool.files() and not scratch.exists()

    asyncio.run(disk_usage.account(tmp_path, mailbox, Metrics(), []))
    assert set(spool.files()) == {held, pinned, recent}


@pytest.mark.slow
def test_runs_and_fetches_leave_only_counted_files(tmp_path, monkeypatch):
    exports = tmp_path / "hub" / "runs"
    file_parts = rpc.file_parts
    concurrent_folders = []

    async def count_folders(name, file):
        concurrent_folders.append(len(os.listdir(exports)))
        async for part in file_parts(name, file):
            yield part

    async def never_end(name, file):
        while True:
            concurrent_folders.append(1)
            file.seek(0)
            async for part in file_parts(name, file):
                yield part

    async def fetch(fed, run, name):
        (tmp_path / name).mkdir()
        await fed.caller.fetch(run, tmp_path / name)
        return (tmp_path / name / "model.safetensors").read_bytes()

    async def scenario():
        async with federation(tmp_path, iris(1)) as fed:
            run = await fed.submit(LARGE_MODEL)
            assert (await fed.end(run)).status == "completed"

            (node,) = fed.nodes.values()
            await fed.until(lambda: not node.spool.files(), "the node's spool is empty")
            assert measure(fed.hub.spool.folder) == fed.hub.mailbox.spooled() > MB

            # With a full spool, fetches take turns.
            limits = replace(fed.hub.settings.limits, spool=2 * MB, max_message_size=2 * MB)
            fed.hub.settings = replace(fed.hub.settings, limits=limits)
            monkeypatch.setattr(rpc, "file_parts", count_folders)
            models = await asyncio.gather(*(fetch(fed, run, name) for name in "abc"))
            assert len(set(models)) == 1 and set(concurrent_folders) == {1}
            assert not os.listdir(exports)

            # A reader that goes away leaves nothing either.
            concurrent_folders.clear()
            monkeypatch.setattr(rpc, "file_parts", never_end)
            fetching = asyncio.ensure_future(fetch(fed, run, "abandoned"))
            await fed.until(lambda: bool(concurrent_folders), "the hub sends")
            fetching.cancel()
            await asyncio.gather(fetching, return_exceptions=True)
            await fed.until(lambda: not os.listdir(exports), "the folder is deleted")
            assert not any(fed.hub.mailbox.incoming.values())

            # A start deletes the folder that an earlier release kept, and no other.
            for name in (run, "my-study-1"):
                (exports / name).mkdir()
            await fed.stop_hub()
            await fed.start_hub()
            assert os.listdir(exports) == ["my-study-1"]

    drive(scenario())
