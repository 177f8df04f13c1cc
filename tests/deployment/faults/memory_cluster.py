"""An in-process hub and nodes, connected by in-memory channels, with deterministic crash injection.

A crash simulates ``kill -9``: the machine's files are copied as they are at that instant, and nothing that it does
afterwards is delivered. Its next incarnation starts from the copy.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

from hansa.core.message import Message, decode, encode
from hansa.core.params import Params
from hansa.deployment.hub.hub import Hub
from hansa.deployment.node.node import Node
from hansa.deployment.process.logs import Log
from hansa.deployment.process.metrics import Metrics
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import TERMINAL, Database, Record
from hansa.deployment.transport import handshake
from hansa.deployment.wire import packets
from hansa.deployment.wire.api import Event, Submit
from hansa.deployment.wire.packets import Hello, Welcome
from hansa.deployment.wire.worker_messages import Body, Lost, Measured, Result, Setup
from hansa.deployment.worker.inline import InlineWorkers
from hansa.errors import HansaError
from tests.deployment.faults import homes as testbed
from tests.deployment.faults.homes import OWNER, Homes

TIMEOUT = 120.0
"""Seconds after which a hanging test fails."""

Machine = Hub | Node


@dataclass
class Kill:
    """A crash point: just before or after a machine's n-th commit, counted from 1."""

    machine: str
    commit: int
    after: bool

    def __str__(self) -> str:
        return f"{self.machine} {'after' if self.after else 'before'} its commit {self.commit}"


@dataclass
class Cut:
    """A disconnect at a node's n-th packet, counted over both directions; that packet may still arrive."""

    node: str
    packet: int
    arrives: bool


@dataclass
class KillWorker:
    """A worker crash at its n-th message, which may still be received."""

    party: str
    message: int
    received: bool


class CrashableWorkers:
    """In-process workers, one of which can be killed at a given message."""

    def __init__(self, cluster: MemoryCluster) -> None:
        self.inner: InlineWorkers = testbed.workers()
        self.cluster = cluster
        self.dead = False

    def die(self) -> None:
        """Cancel all workers, as the death of their parent process would."""
        self.dead = True
        for worker in self.inner._started:
            worker._task.cancel()

    async def describe(self, plan: str, code: Collection[str] = ()) -> Any:
        return await self.inner.describe(plan, code)

    async def measure(self, data: Mapping[str, Any]) -> Measured:
        return await self.inner.measure(data)

    async def start(self, setup: Setup, receive: Callable[[Any], None]) -> Any:
        cluster = self.cluster
        killed = False
        if self.dead:
            await asyncio.get_running_loop().create_future()

        def listen(message: Message | Lost) -> None:
            nonlocal killed
            if killed or self.dead:
                return
            count = cluster.worker_messages[setup.party] = cluster.worker_messages.get(setup.party, 0) + 1
            kill = cluster.kill_worker
            if kill is not None and (kill.party, kill.message) == (setup.party, count):
                killed = True
                cluster.faults += 1
                if kill.received:
                    receive(message)
                receive(Lost("killed by the test"))
                return
            receive(message)

        return await self.inner.start(setup, listen)

    async def close(self) -> None:
        await self.inner.close()


class MemoryChannel:
    """An in-memory link stream between a node and the hub."""

    def __init__(self, cluster: MemoryCluster, node: str) -> None:
        self.cluster, self.node = cluster, node
        self.down: asyncio.Queue[bytes | None] = asyncio.Queue()
        self.up: asyncio.Queue[bytes | None] = asyncio.Queue()
        self.dead = False

    def cut(self) -> None:
        """Disconnect, and drop all packets in flight."""
        self.dead = True
        for queue in (self.down, self.up):
            while not queue.empty():
                queue.get_nowait()
            queue.put_nowait(None)

    def writer(self, queue: asyncio.Queue[bytes | None]) -> Callable[[bytes], Awaitable[None]]:
        async def write(packet: bytes) -> None:
            await asyncio.sleep(0)
            if self.dead:
                return
            cluster = self.cluster
            cluster.packets[self.node] = count = cluster.packets.get(self.node, 0) + 1
            cut = cluster.cut
            if cut is not None and (cut.node, cut.packet) == (self.node, count):
                cluster.faults += 1
                if cut.arrives:
                    queue.put_nowait(packet)
                    await asyncio.sleep(0)
                self.cut()
                return
            queue.put_nowait(packet)
            if cluster.duplicate(packet):
                queue.put_nowait(packet)

        return write

    @staticmethod
    def reader(queue: asyncio.Queue[bytes | None]) -> Callable[[], Awaitable[bytes | None]]:
        async def read() -> bytes | None:
            packet = await queue.get()
            if packet is None:
                queue.put_nowait(None)
            return packet

        return read


@dataclass
class Incarnation:
    """A machine from one start until its next crash."""

    name: str
    home: Path
    machine: Machine
    workers: CrashableWorkers
    dead: bool = False


@dataclass
class MemoryCluster:
    """A hub and its nodes in one event loop, with a fault schedule.

    Args:
        homes: the federation to copy; it is not modified.
        folder: the directory for the copies.
        kills, cut, kill_worker: the faults to inject.
        duplicate: selects the packets to deliver two times.
    """

    homes: Homes
    folder: Path
    kills: Sequence[Kill] = ()
    cut: Cut | None = None
    kill_worker: KillWorker | None = None
    duplicate: Callable[[bytes], bool] = lambda packet: False
    incarnations: dict[str, Incarnation] = field(default_factory=dict)
    commits: dict[str, int] = field(default_factory=dict)
    packets: dict[str, int] = field(default_factory=dict)
    worker_messages: dict[str, int] = field(default_factory=dict)
    faults: int = 0
    copies: int = 0
    patches: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)
    computing: list[bool] = field(default_factory=list)
    channels: dict[str, MemoryChannel] = field(default_factory=dict)
    tasks: set[asyncio.Task[Any]] = field(default_factory=set)
    errors: list[BaseException] = field(default_factory=list)
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    started: bool = False

    # Machine lifecycle.

    @property
    def hub(self) -> Hub:
        hub = self.incarnations["hub"].machine
        assert isinstance(hub, Hub)
        return hub

    def node(self, name: str) -> Node:
        node = self.incarnations[name].machine
        assert isinstance(node, Node)
        return node

    async def start(self) -> None:
        # Crash points are numbered by commit, so no commit may depend on the wall clock.
        self.patches.enter_context(mock.patch("hansa.deployment.store.database.MAX_COMMIT_DELAY", 3600.0))
        for name in ("hub", *self.homes.names):
            await self.boot(name, self.copy_home(self.homes.of(name), name))
        for name in self.homes.names:
            self.spawn(self.keep_connected(name))

    async def boot(self, name: str, home: Path) -> None:
        """Start a machine's next incarnation from ``home``."""
        machine: Machine
        workers = CrashableWorkers(self)
        if name == "hub":
            machine = Hub(home, self.homes.hub_settings(), workers, Log("hub"), Metrics())
        else:
            machine = Node(home, self.homes.node_settings(name), workers, Log(name), Metrics())
        incarnation = Incarnation(name, home, machine, workers)
        self.instrument(incarnation)
        await machine.start()
        self.incarnations[name] = incarnation
        self.changed.set()
        self.changed = asyncio.Event()

    def instrument(self, incarnation: Incarnation) -> None:
        """Wrap the machine's commits to count them and to crash it at the scheduled one."""
        database: Database = incarnation.machine.database
        commit = database.commit

        def counting_commit() -> None:
            if incarnation.dead or not self.started or not database._open:
                commit()
                return
            number = self.commits[incarnation.name] = self.commits.get(incarnation.name, 0) + 1
            kill = next(
                (kill for kill in self.kills if (kill.machine, kill.commit) == (incarnation.name, number)), None
            )
            if kill is None:
                commit()
                return
            self.faults += 1
            if kill.after:
                self.isolate(incarnation)
                commit()
                self.crash(incarnation)
            else:
                home = self.copy_home(incarnation.home, incarnation.name)
                self.crash(incarnation, home)
                commit()

        database.commit = counting_commit  # type: ignore[method-assign]

    def isolate(self, incarnation: Incarnation) -> None:
        """Disconnect a machine and stop its workers."""
        incarnation.dead = True
        incarnation.workers.die()
        for node, channel in self.channels.items():
            if incarnation.name in ("hub", node):
                channel.cut()

    def crash(self, incarnation: Incarnation, home: Path | None = None) -> None:
        """Kill a machine immediately, and schedule its restart."""
        self.isolate(incarnation)
        self.computing += [bool(live) for (live,) in incarnation.machine.database.read("SELECT live FROM programs")]
        self.spawn(self.restart(incarnation, home or self.copy_home(incarnation.home, incarnation.name)))

    async def restart(self, incarnation: Incarnation, home: Path) -> None:
        try:
            await self.boot(incarnation.name, home)
        finally:
            with contextlib.suppress(Exception):
                await incarnation.machine.close()

    def copy_home(self, home: Path, name: str) -> Path:
        self.copies += 1
        target = self.folder / f"{name}-{self.copies}"
        shutil.copytree(home, target, ignore=shutil.ignore_patterns("*-shm", "*.lock"))
        return target

    # Streams.

    async def keep_connected(self, name: str) -> None:
        """Connect a node to the hub, and reconnect whenever the stream ends."""
        while True:
            hub, node = self.incarnations["hub"], self.incarnations[name]
            if hub.dead or node.dead:
                await self.changed.wait()
                continue
            channel = self.channels[name] = MemoryChannel(self, name)
            await self.stream(channel, hub, node)
            channel.cut()
            await asyncio.sleep(0)

    async def stream(self, channel: MemoryChannel, hub_incarnation: Incarnation, node_incarnation: Incarnation) -> None:
        hub, node = hub_incarnation.machine, node_incarnation.machine
        assert isinstance(hub, Hub)
        assert isinstance(node, Node)
        hello = handshake.hello(node._instance, node.link)
        certificate = hub.verified(node.credentials.certificate.pem)

        async def hub_side() -> None:
            hello_read = decode(encode(hello), Hello, packets.MAX_PACKET)
            task = asyncio.current_task()
            assert task is not None

            def close(_: str) -> None:
                task.cancel()

            async with hub.stream(certificate, hello_read, close) as link:
                channel.down.put_nowait(encode(handshake.welcome("league", hub.clock(), link)))
                await link.serve(
                    channel.reader(channel.up),
                    channel.writer(channel.down),
                    handshake.lanes_received(hello_read, link),
                )

        async def node_side() -> None:
            first = await channel.reader(channel.down)()
            if first is not None:
                welcome = decode(first, Welcome, packets.MAX_PACKET)
                node.link.greet(welcome.epoch)
                node.connected.set()
                await node.link.serve(channel.reader(channel.down), channel.writer(channel.up), welcome.lanes)

        ends = [asyncio.ensure_future(hub_side()), asyncio.ensure_future(node_side())]
        try:
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        finally:
            channel.cut()
            for end in ends:
                end.cancel()
            for result in await asyncio.gather(*ends, return_exceptions=True):
                # Errors of a crashed machine are expected.
                if isinstance(result, Exception) and not (hub_incarnation.dead or node_incarnation.dead):
                    self.errors.append(result)

    # Runs.

    async def submit(self, plan: str, **settings: Any) -> str:
        run = await self.hub.runs.submit(OWNER, Submit(plan, data="table", **settings))
        self.hub.database.commit()
        self.started = True
        return run

    async def wait_for_end(self, run: str) -> Record:
        """Wait until the run has ended on the hub and on every node, and return its record."""
        while True:
            hub, changed = self.incarnations["hub"], self.changed
            if hub.dead:
                await changed.wait()
                continue
            record = self.hub.runs.table.get(run)
            assert record is not None
            if record.status in TERMINAL and self.is_quiescent(run):
                return record
            if record.status in TERMINAL:
                for incarnation in self.incarnations.values():
                    if not incarnation.dead:
                        incarnation.machine.database.expedite()
                await asyncio.sleep(0)
                continue
            await self.first(self.hub.runs.run_events.news(run).wait(), changed.wait())

    @staticmethod
    async def first(*waits: Any) -> None:
        tasks = [asyncio.ensure_future(wait) for wait in waits]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()

    def is_quiescent(self, run: str) -> bool:
        """Return whether no message is in flight and every node knows that the run has ended."""
        if any(incarnation.dead for incarnation in self.incarnations.values()):
            return False
        for incarnation in self.incarnations.values():
            db = incarnation.machine.database
            if db.read("SELECT 1 FROM outbox") or db._open:
                return False
        return all(self.node(name).runs.state(run) in ("ended", "") for name in self.homes.names)

    def model(self, run: str) -> bytes:
        record = self.hub.runs.table.get(run)
        assert record is not None and record.result is not None
        return model_bytes(record.result, self.hub.spool)

    def models(self, run: str) -> dict[str, bytes]:
        """Return the final models that the nodes hold, by party."""
        result = {}
        for name in self.homes.names:
            node = self.node(name)
            for party, body in node.runs.results(run).items():
                result[party] = model_bytes(body, node.spool)
        return result

    def events(self, run: str, kind: str = "") -> list[Event]:
        return self.hub.runs.table.events(run, kind=kind)

    def leftovers(self) -> dict[str, list[Any]]:
        """Return the rows and spool files that remain after a run, other than results and saved states."""
        result: dict[str, list[Any]] = {}
        for name, incarnation in self.incarnations.items():
            db = incarnation.machine.database
            for table in ("outbox", "deliveries", "steps"):
                rows = db.read(f"SELECT * FROM {table}")
                if rows:
                    result[f"{name}.{table}"] = rows
            referenced = {
                blob
                for (blob,) in db.read(
                    "SELECT blob FROM results UNION SELECT blob FROM runs UNION SELECT blob FROM states"
                )
            }
            files = {path.name for path in incarnation.machine.spool.folder.iterdir()} - referenced
            files = {file for file in files if not file.endswith(".free")}
            if files:
                result[f"{name}.spool"] = sorted(files)
        return result

    def spawn(self, work: Any) -> None:
        task = asyncio.ensure_future(work)
        self.tasks.add(task)
        task.add_done_callback(self.done)

    def done(self, task: asyncio.Task[Any]) -> None:
        self.tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.errors.append(error)
            if not isinstance(error, HansaError):
                raise error

    async def close(self) -> None:
        self.started = False  # commits during shutdown are not crash points
        self.patches.close()
        for task in list(self.tasks):
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        for incarnation in self.incarnations.values():
            with contextlib.suppress(Exception):
                await incarnation.machine.close()


def model_bytes(body: Body, spool: Spool) -> bytes:
    frame = body.inline if body.inline is not None else bytes(spool.map(body.blob))
    params = decode(frame, Result).params
    assert isinstance(params, Params)
    return params.flat.tobytes()


@dataclass(frozen=True)
class Outcome:
    """The result of a run under faults."""

    record: Record
    models: tuple[Any, ...]
    rounds: tuple[int | None, ...]
    troubles: tuple[str, ...]
    leftovers: dict[str, list[Any]]
    cluster: MemoryCluster


def run_plan(homes: Homes, folder: Path, plan: str, settings: dict[str, Any] | None = None, **faults: Any) -> Outcome:
    """Run a plan to completion with the given faults."""

    async def run() -> Outcome:
        cluster = MemoryCluster(homes, folder, **faults)
        try:
            async with asyncio.timeout(TIMEOUT):
                await cluster.start()
                name = await cluster.submit(plan, **(settings or {}))
                record = await cluster.wait_for_end(name)
                for _ in range(3):
                    await asyncio.sleep(0)
            models: tuple[Any, ...] = tuple(sorted(cluster.models(name).items()))
            if record.result is not None:
                models = (cluster.model(name), *models)
            rounds = tuple(event.round for event in cluster.events(name, "round"))
            troubles = tuple(event.text for event in cluster.events(name) if event.kind in ("trouble", "refused"))
            return Outcome(record, models, rounds, troubles, cluster.leftovers(), cluster)
        finally:
            await cluster.close()

    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    try:
        return asyncio.run(run())
    finally:
        shutil.rmtree(folder, ignore_errors=True)
