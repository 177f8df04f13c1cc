"""The supervisor: routing, crash recovery, and ignoring workers once their run has ended."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

from hansa.core.message import Message
from hansa.core.protocol import OBSERVER
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.machine.signatures import Signatures
from hansa.deployment.machine.supervisor import MAX_CRASHES, RunSpec, Supervisor
from hansa.deployment.process.logs import Log
from hansa.deployment.process.metrics import Metrics
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Journal, Mailbox
from hansa.deployment.wire.worker_messages import (
    Began,
    Body,
    Delivery,
    Described,
    Ended,
    Failed,
    Lost,
    Measured,
    Saved,
    Sent,
    Setup,
    Unusable,
)
from tests.deployment.federation import drive
from tests.deployment.store.databases import open_sqlite

RUN = "00000000000000aa"
BODY = Body("t", 1, b"1")
SPEC = RunSpec(
    RUN, 1, "", {"server": ("server",), "client": ("c", "d")}, frozenset(("server",)),
    {"server": "here", "c": "here", "d": "there"},
)  # fmt: skip


class FakeWorker:
    """A worker that reports what the test sends."""

    def __init__(self, setup: Setup, receive: Callable[[Message | Lost], None]) -> None:
        self.setup = setup
        self.report = receive
        self.deliveries: list[Delivery] = list(setup.deliveries)
        self.stopped = False
        self.signatures: list[bytes] = []

    def give(self, delivery: Delivery) -> None:
        self.deliveries.append(delivery)

    def signed(self, signature: bytes) -> None:
        self.signatures.append(signature)

    async def stop(self, grace: float = 0.0) -> None:
        await asyncio.sleep(0)
        self.stopped = True


def no_credentials() -> Credentials:
    raise AssertionError("no program here signs")


class Harness:
    """A supervisor with fake workers. The harness acts as both its worker pool and its egress."""

    def __init__(self, folder: Path) -> None:
        self.database = open_sqlite(folder / "a.db")
        self.spool = Spool(folder / "spool")
        self.mailbox = Mailbox(self.database, self.spool)
        self.journal = Journal(self.database, self.mailbox)
        self.workers: list[FakeWorker] = []
        self.sent: list[tuple[str, str]] = []
        self.reports: list[str] = []
        self.ended: list[str] = []
        self.troubles: list[tuple[str, Failed, bool]] = []
        self.metrics = Metrics()
        self.supervisor = Supervisor(
            "here", self.database, self.mailbox, self.journal, self, self, self.spool, Log("test"), self.metrics,
            Signatures(no_credentials, lambda run, machine: None),
        )  # fmt: skip

    async def describe(self, plan: str, code: Collection[str] = ()) -> Described:
        raise AssertionError(plan)

    async def measure(self, data: Mapping[str, Any]) -> Measured:
        raise AssertionError(data)

    async def start(self, setup: Setup, receive: Callable[[Message | Lost], None]) -> FakeWorker:
        self.workers.append(FakeWorker(setup, receive))
        return self.workers[-1]

    async def close(self) -> None:
        pass

    def send(self, spec: RunSpec, sender: str, receiver: str, body: Body) -> None:
        self.sent.append((sender, receiver))

    def report(self, spec: RunSpec, party: str, body: Body) -> None:
        self.reports.append(party)

    def finished(self, spec: RunSpec, party: str, result: Body) -> None:
        self.ended.append(party)

    def trouble(self, spec: RunSpec, party: str, failed: Failed, fatal: bool) -> None:
        self.troubles.append((party, failed, fatal))

    def worker(self, party: str) -> FakeWorker:
        return [worker for worker in self.workers if worker.setup.party == party][-1]

    async def settle(self) -> None:
        for _ in range(10):
            await asyncio.sleep(0)

    async def end(self) -> None:
        await self.supervisor.close()
        self.database.close()


def test_starts_each_local_party_once(tmp_path: Path) -> None:
    async def scenario() -> None:
        harness = Harness(tmp_path)
        harness.supervisor.begin(SPEC)
        harness.supervisor.begin(SPEC)
        await harness.settle()
        assert sorted(worker.setup.party for worker in harness.workers) == ["c", "server"]
        assert harness.supervisor.programs() == 2
        assert not harness.supervisor.deliver(RUN, "server", "d", BODY)
        assert not harness.supervisor.deliver("00000000000000bb", "server", "c", BODY)
        await harness.end()

    drive(scenario())


def test_routes_to_local_party_egress_and_observer(tmp_path: Path) -> None:
    async def scenario() -> None:
        harness = Harness(tmp_path)
        harness.supervisor.begin(SPEC)
        await harness.settle()
        server = harness.worker("server")
        server.report(Began(1.0, False))
        for to in ("c", "d", OBSERVER, "nobody"):
            server.report(Sent(to, BODY, 1.0))
        await harness.settle()
        assert [delivery.sender for delivery in harness.worker("c").deliveries] == ["server"]
        assert harness.sent == [("server", "d")]
        assert harness.reports == ["server"]
        assert harness.journal.standing(RUN, "server")["sent"] == 4
        await harness.end()

    drive(scenario())


def test_early_delivery_is_delivered_once(tmp_path: Path) -> None:
    async def scenario() -> None:
        harness = Harness(tmp_path)
        harness.supervisor.begin(SPEC)
        harness.supervisor.deliver(RUN, "d", "server", BODY)  # the worker has not started yet
        await harness.settle()
        harness.supervisor.deliver(RUN, "d", "server", BODY)
        numbers = [delivery.number for delivery in harness.worker("server").deliveries]
        assert len(numbers) == 2
        assert numbers == sorted(set(numbers))
        await harness.end()

    drive(scenario())


def test_crashed_worker_resumes_from_journal(tmp_path: Path) -> None:
    async def scenario() -> None:
        harness = Harness(tmp_path)
        harness.supervisor.begin(SPEC)
        await harness.settle()
        first = harness.worker("server")
        harness.supervisor.deliver(RUN, "d", "server", BODY)
        first.report(Began(1.0, False))
        first.report(Saved(BODY, 2.0))
        first.report(Sent("d", BODY, 2.0))
        first.report(Lost("killed"))
        await harness.settle()
        second = harness.worker("server")
        assert second is not first
        assert (second.setup.live, second.setup.sent, second.setup.saved) == (True, 1, BODY)
        assert [delivery.sender for delivery in second.deliveries] == ["d"]
        assert not harness.troubles and harness.metrics.workers_lost.value() == 1
        await harness.end()

    drive(scenario())


def test_gives_up_after_repeated_crashes_without_progress(tmp_path: Path) -> None:
    async def scenario() -> None:
        harness = Harness(tmp_path)
        harness.supervisor.begin(SPEC)
        for number in range(MAX_CRASHES + 2):
            await harness.settle()
            worker = harness.worker("server")
            if number < 2:  # progress resets the crash count
                worker.report(Began(1.0 + number, False))
            worker.report(Lost("killed by signal 9"))
        await harness.settle()
        ((party, failed, fatal),) = harness.troubles
        assert (party, failed.kind, fatal) == ("server", "WorkerLost", True)
        assert f"{MAX_CRASHES} times at the same step: killed by signal 9" in failed.what
        assert failed.remedy
        await harness.end()

    drive(scenario())


def test_worker_over_cpu_limit_is_not_restarted(tmp_path: Path) -> None:
    async def scenario() -> None:
        harness = Harness(tmp_path)
        harness.supervisor.begin(SPEC)
        await harness.settle()
        harness.worker("server").report(Began(1.0, False))
        harness.worker("server").report(Lost("killed by SIGXCPU", spent=True))
        await harness.settle()
        ((party, failed, fatal),) = harness.troubles
        assert (party, failed.kind, fatal, len(harness.workers)) == ("server", "Overdue", True, 2)
        await harness.end()

    drive(scenario())


def test_reports_after_run_end_are_ignored(tmp_path: Path) -> None:
    async def scenario() -> None:
        harness = Harness(tmp_path)
        harness.supervisor.begin(SPEC)
        await harness.settle()
        first = harness.worker("server")
        first.report(Began(1.0, False))
        first.report(Saved(BODY, 2.0))
        await harness.settle()
        # One report is queued when the run ends; others arrive while the worker is stopping.
        first.report(Sent("d", BODY, 2.0))
        ending = harness.supervisor.end(RUN)
        harness.journal.rewind(RUN)
        first.report(Saved(Body("t", 1, b"2"), 3.0))
        # The next attempt begins at once, before the old workers have ended.
        harness.supervisor.begin(SPEC)
        first.report(Ended(4.0, BODY))
        await ending
        await harness.settle()
        assert first.stopped
        assert not harness.sent
        assert not harness.ended
        second = harness.worker("server")
        assert second is not first
        assert (second.setup.live, second.setup.sent, second.setup.saved) == (False, 0, BODY)
        second.report(Began(5.0, False))
        second.report(Ended(6.0, BODY))
        await harness.settle()
        assert harness.ended == ["server"]
        await harness.end()

    drive(scenario())


def test_finished_party_is_not_rerun_after_restart(tmp_path: Path) -> None:
    async def scenario() -> None:
        harness = Harness(tmp_path)
        harness.supervisor.begin(SPEC)
        await harness.settle()
        harness.worker("server").report(Began(1.0, False))
        harness.worker("server").report(Ended(2.0, BODY))
        await harness.settle()
        assert harness.worker("server").stopped
        await harness.end()
        harness = Harness(tmp_path)
        harness.supervisor.begin(SPEC)
        await harness.settle()
        assert [worker.setup.party for worker in harness.workers] == ["c"]
        await harness.end()

    drive(scenario())


def test_failure_is_fatal_only_for_starting_roles(tmp_path: Path) -> None:
    async def scenario() -> None:
        harness = Harness(tmp_path)
        harness.supervisor.begin(SPEC)
        await harness.settle()
        harness.worker("c").report(Began(1.0, True))
        harness.worker("c").report(Failed("E", "it broke", "", 1.0))
        harness.worker("c").report(Began(2.0, True))  # the next request starts a new program
        harness.worker("server").report(Unusable("no such data"))
        await harness.settle()
        assert sorted((party, failed.what, fatal) for party, failed, fatal in harness.troubles) == [
            ("c", "it broke", False),
            ("server", "no such data", True),
        ]
        assert harness.worker("server").stopped
        assert not harness.worker("c").stopped
        await harness.end()

    drive(scenario())
