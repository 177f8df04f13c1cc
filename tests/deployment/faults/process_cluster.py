"""A federation of real processes that restart when they die, and a fault-injecting TCP proxy."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from hansa.deployment.process.address import Address
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import TERMINAL, Database, Mailbox, RunTable
from hansa.deployment.transport import hub_client as dial
from hansa.deployment.transport.hub_client import Caller
from hansa.deployment.wire import api
from hansa.errors import HansaError
from tests.deployment.faults.homes import Homes
from tests.deployment.faults.memory_cluster import model_bytes
from tests.processes import open_pidfd

ROOT = Path(__file__).resolve().parents[3]
START_TIMEOUT = 60.0
"""The startup timeout in seconds, generous enough for a busy machine."""


def free_port(host: str = "127.0.0.1") -> int:
    with socket.socket() as probe:
        probe.bind((host, 0))
        port: int = probe.getsockname()[1]
        return port


@dataclass
class Proxy:
    """A TCP proxy that can delay, fragment, cut or refuse connections."""

    target: Address
    port: int = 0
    delay: float = 0.0
    drip: int = 0
    cut_after: int = 0
    refusing: bool = False
    bytes: int = 0
    pairs: set[asyncio.Task[None]] = field(default_factory=set)

    async def __aenter__(self) -> Proxy:
        self.server = await asyncio.start_server(self._handle, "127.0.0.1", self.port)
        self.port = self.server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_: object) -> None:
        self.server.close()
        self.cut()
        await asyncio.gather(*self.pairs, return_exceptions=True)

    def cut(self) -> int:
        """Abort all connections and return their number."""
        count = len(self.pairs)
        for pair in list(self.pairs):
            pair.cancel()
        return count

    async def _handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.pairs.add(task)
        ends = [writer]
        with contextlib.suppress(OSError, asyncio.CancelledError):
            if not self.refusing:
                far_reader, far_writer = await asyncio.open_connection(self.target.host, self.target.port)
                ends.append(far_writer)
                pumps = [
                    asyncio.ensure_future(self._pump(reader, far_writer)),
                    asyncio.ensure_future(self._pump(far_reader, writer)),
                ]
                try:
                    await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
                finally:
                    for pump in pumps:
                        pump.cancel()
                    await asyncio.gather(*pumps, return_exceptions=True)
        self.pairs.discard(task)
        for end in ends:
            end.transport.abort()

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(self.drip or 1 << 16):
                self.bytes += len(data)
                if self.cut_after and self.bytes > self.cut_after:
                    self.cut_after = 0
                    return
                if self.delay:
                    await asyncio.sleep(self.delay)  # simulated latency
                writer.write(data)
                await writer.drain()


@dataclass
class Machine:
    """A supervised process that restarts when it exits."""

    name: str
    arguments: list[str]
    environment: dict[str, str]
    prefix: tuple[str, ...] = ()
    faults: list[str] = field(default_factory=list)
    process: asyncio.subprocess.Process | None = None
    starts: int = 0
    exit_codes: list[int] = field(default_factory=list)
    stderr_lines: list[str] = field(default_factory=list)
    up: asyncio.Event = field(default_factory=asyncio.Event)
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    held: bool = False
    """Whether restarts are suspended until :meth:`restart`."""
    restart_requested: asyncio.Event = field(default_factory=asyncio.Event)
    terminated: bool = False
    """Whether the process has been terminated for good."""

    async def supervise(self) -> None:
        while True:
            if self.held:
                self.restart_requested.clear()
                await self.restart_requested.wait()
            if self.terminated:
                return
            faults, self.faults = self.faults, []
            self.process = await asyncio.create_subprocess_exec(
                *self.prefix, sys.executable, "-m", "tests.deployment.faults.crashing_process", *self.arguments, *faults,
                stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
                env=self.environment, cwd=ROOT,
            )  # fmt: skip
            self.starts += 1
            if self.terminated:
                self.kill()
            assert self.process.stdout is not None
            assert self.process.stderr is not None
            await asyncio.gather(self._read_stdout(self.process.stdout), self._read_stderr(self.process.stderr))
            self.up.clear()
            self.exit_codes.append(await self.process.wait())
            self._change()

    async def _read_stdout(self, stream: asyncio.StreamReader) -> None:
        while line := await stream.readline():
            if line == b"up\n":
                self.up.set()

    async def _read_stderr(self, stream: asyncio.StreamReader) -> None:
        while line := await stream.readline():
            self.stderr_lines.append(line.decode(errors="replace").rstrip())
            self._change()

    def _change(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()

    async def until(self, condition: Callable[[], bool], seconds: float = START_TIMEOUT) -> None:
        """Wait until a condition on the process's output or exit codes holds."""
        async with asyncio.timeout(seconds):
            while not condition():
                await self.changed.wait()

    def kill(self, number: signal.Signals = signal.SIGKILL) -> bool:
        if self.process is None or self.process.returncode is not None:
            return False
        if number is signal.SIGKILL:
            self.up.clear()
        self.process.send_signal(number)
        return True

    def workers(self) -> list[int]:
        """Return the IDs of its fork server and its workers."""
        servers = [] if self.process is None else children(self.process.pid)
        return [*servers, *(worker for server in servers for worker in children(server))]

    def restart(self) -> None:
        self.held = False
        self.restart_requested.set()

    def end(self) -> None:
        """Kill the process and disable restarts.

        :meth:`supervise` returns once its pipes close, which takes until its workers have exited too.
        """
        self.terminated = True
        self.kill()
        self.restart()


def children(parent: int) -> list[int]:
    pids = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal():
            with contextlib.suppress(OSError):
                if int((entry / "stat").read_text().rpartition(")")[2].split()[1]) == parent:
                    pids.append(int(entry.name))
    return pids


def find_processes(mark: str) -> list[int]:
    """Return the live processes whose environment contains ``mark``."""
    pids = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal() and int(entry.name) != os.getpid():
            with contextlib.suppress(OSError):
                dead = (entry / "stat").read_text().rpartition(")")[2].split()[0] == "Z"
                if not dead and mark.encode() in (entry / "environ").read_bytes():
                    pids.append(int(entry.name))
    return pids


async def wait_for_exit(pids: list[int], seconds: float = 20.0) -> None:
    """Wait for these processes to exit; they need not be children of this one."""
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(seconds):
        for pid in pids:
            try:
                descriptor = open_pidfd(pid)
            except ProcessLookupError:
                continue
            exited = asyncio.Event()
            loop.add_reader(descriptor, exited.set)
            try:
                await exited.wait()
            finally:
                loop.remove_reader(descriptor)
                os.close(descriptor)


@dataclass
class ProcessCluster:
    """A hub and its nodes, each in a supervised process."""

    homes: Homes
    port: int
    machines: dict[str, Machine]

    @property
    def hub(self) -> Machine:
        return self.machines["hub"]

    @property
    def env_marker(self) -> str:
        return f"TMPDIR={self.homes.folder / 'tmp'}"

    @contextlib.asynccontextmanager
    async def operator(self) -> AsyncIterator[Caller]:
        """Connect to the hub as the operator, bypassing the proxy."""
        address = str(Address(self.homes.address.host, self.port))
        async with dial.calling(dataclasses.replace(self.homes.operator, addresses=(address,))) as caller:
            yield caller

    async def ask(self, request: Any, answer: type[Any]) -> Any:
        """Send a request, retrying until the hub responds."""
        async with asyncio.timeout(START_TIMEOUT):
            while True:
                await self.hub.up.wait()
                with contextlib.suppress(HansaError):
                    async with self.operator() as caller:
                        return await caller.ask(request, answer)
                await asyncio.sleep(0)

    async def view(self, run: str) -> api.RunView:
        answer = await self.ask(api.ListRuns(), api.RunList)
        assert isinstance(answer, api.RunList)
        return next(view for view in answer.runs if view.run == run)

    async def events(self, run: str) -> AsyncIterator[api.Event]:
        """Yield each of the run's events once, reconnecting across hub restarts."""
        after = 0
        while True:
            await self.hub.up.wait()
            with contextlib.suppress(HansaError):
                async with self.operator() as caller:
                    async for event in caller.events(run, after):
                        after = event.number
                        yield event
                    return
            await asyncio.sleep(0)

    async def wait_for_end(self, run: str, seconds: float = 120.0) -> api.RunView:
        async with asyncio.timeout(seconds):
            while True:
                async for _ in self.events(run):
                    pass
                view = await self.view(run)
                if view.status in TERMINAL:
                    return view

    async def up(self, *names: str) -> None:
        async with asyncio.timeout(START_TIMEOUT):
            await asyncio.gather(*(self.machines[name].up.wait() for name in names or self.machines))

    async def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        """Stop all processes without restarting them."""
        for machine in self.machines.values():
            machine.held = True
            machine.kill(signal.SIGCONT)
            machine.kill(number)
        processes = [machine.process for machine in self.machines.values() if machine.process is not None]
        async with asyncio.timeout(START_TIMEOUT):
            await asyncio.gather(*(process.wait() for process in processes))

    def model(self, run: str) -> bytes:
        """Read the final model from the files of a stopped hub."""
        with contextlib.closing(Database(self.homes.hub / "hub.db")) as database:
            spool = Spool(self.homes.hub / "spool")
            record = RunTable(database, Mailbox(database, spool)).get(run)
            assert record is not None
            assert record.result is not None
            return model_bytes(record.result, spool)


@contextlib.asynccontextmanager
async def process_cluster(
    homes: Homes, port: int, environment: dict[str, dict[str, str]] | None = None,
    prefixes: dict[str, tuple[str, ...]] | None = None, held: tuple[str, ...] = (),
) -> AsyncIterator[ProcessCluster]:  # fmt: skip
    """Start the hub and all nodes, and kill them on exit."""
    (homes.folder / "tmp").mkdir(exist_ok=True)
    shared = {
        **os.environ,
        "TMPDIR": str(homes.folder / "tmp"),
        "OMP_NUM_THREADS": "1",
        "HOST": homes.address.host,
        "NAMES": " ".join(homes.names),
    }
    machines = {
        name: Machine(
            name,
            ["hub", str(homes.folder), str(port)] if name == "hub" else ["node", str(homes.folder), name],
            {**shared, **(environment or {}).get(name, {})},
            (prefixes or {}).get(name, ()),
            held=name in held,
        )
        for name in ("hub", *homes.names)
    }
    supervisors = [asyncio.ensure_future(machine.supervise()) for machine in machines.values()]
    try:
        yield ProcessCluster(homes, port, machines)
    finally:
        for machine in machines.values():
            machine.end()
        async with asyncio.timeout(START_TIMEOUT):
            await asyncio.gather(*supervisors)
