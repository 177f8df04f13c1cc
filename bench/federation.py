"""A local multi-process federation: a hub and nodes with their own identities, over mutual TLS.

python -m bench.federation hub FOLDER PORT STORE [OTHER]
    Run a hub, and print its address once it leads. STORE is empty or a database URL, optionally followed by a space
    and a bucket URL. OTHER is a second hub's port.
python -m bench.federation tunnel-hub FOLDER PORT TUNNEL
    Run a hub that also accepts WebSocket tunnels on the port TUNNEL.
python -m bench.federation node FOLDER NUMBER DATA SPARES [PORTS...]
    Run a node with its workers and SPARES spare ones. PORTS are the hubs', or the URL of an ingress whose CA is
    FOLDER/ingress.pem.
python -m bench.federation console FOLDER ADDRESS
    Serve the operator's console, and print a login link.
python -m bench.federation light FOLDER ADDRESS HOMES FIRST COUNT DATA
    Run COUNT nodes in one process, each with its own identity, stream and home under HOMES. DATA is their source, with
    {number} for a node's number; if it is empty, they share dummy rows.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import resource
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import IO, Any, Final

import numpy as np

from bench.figure import Unavailable
from bench.memory import children, read_cpu_time, require_proc
from bench.noop_learner import write_package
from hansa.core.examples import Examples, Shard
from hansa.deployment.daemon import run_hub
from hansa.deployment.guard.policy import HubPolicy, Policy
from hansa.deployment.hub.bootstrap import create
from hansa.deployment.identity import Credentials, read_invitation
from hansa.deployment.machine.settings import HubLimits, HubSettings, NodeSettings, Store
from hansa.deployment.node.node import Node
from hansa.deployment.node.owner_socket import listening
from hansa.deployment.process.address import Address, parse_hub_address
from hansa.deployment.process.listeners import bound
from hansa.deployment.process.logs import Log, write_logs
from hansa.deployment.process.malloc_tuning import tune_for_packets
from hansa.deployment.process.metrics import Metrics
from hansa.deployment.transport import hub_client
from hansa.deployment.transport.settings import Tunnel
from hansa.deployment.wire import api
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.inline import InlineWorkers
from hansa.deployment.worker.process import Workers

ROOT: Final = Path(__file__).resolve().parent.parent
TIMEOUT: Final = 300.0
"""Timeout of each setup step, in seconds."""
DATA: Final = "few"
_CNN: Final = "bench.protection.shared_noise:make_cnn"
_ALLOW_ALL: Final = Policy(
    protocols=("*",),
    learners=("*",),
    submitters=("*",),
    data=("*",),
    aggregators=("*",),
    min_parties=1,
    approval="automatic",
    min_key_level="toy",
    allowed_imports=("bench.learners.image_program:*", _CNN),
    published_constructions_only=False,
    check_every_delta=False,
    hold_retraining=False,
    allow_exact_histograms=True,
)


class Process:
    """A child process that runs one of this module's commands."""

    def __init__(self, folder: Path, *arguments: str) -> None:
        path = os.pathsep.join((str(folder / "package"), str(ROOT), os.environ.get("PYTHONPATH", "")))
        with (folder / f"{arguments[0]}.log").open("ab") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "bench.federation", *arguments],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env={**os.environ, "PYTHONPATH": path},
                cwd=ROOT,
            )

    @property
    def pid(self) -> int:
        """The process ID."""
        return self._process.pid

    async def read_json(self) -> dict[str, Any]:
        """Read the next JSON line from the process.

        Raises:
            Unavailable: it exited or timed out.
        """
        out: IO[bytes] | None = self._process.stdout
        assert out is not None

        try:
            async with asyncio.timeout(TIMEOUT):
                line = await asyncio.to_thread(out.readline)
        except TimeoutError:
            raise Unavailable(f"a process of the federation printed nothing for {TIMEOUT:g} s") from None

        if not line:
            raise Unavailable(f"a process of the federation ended with status {self._process.wait()}")

        fields: dict[str, Any] = json.loads(line)
        return fields

    def send_signal(self, number: int) -> None:
        """Send a signal to the process, but not to its workers."""
        self._process.send_signal(number)

    def kill(self) -> None:
        """Kill the process, which also ends its workers."""
        self._process.kill()
        self._process.wait()

        for pipe in (self._process.stdin, self._process.stdout):
            assert pipe is not None
            with contextlib.suppress(OSError):
                pipe.close()


class Federation:
    """A hub and its nodes; see :func:`federation`."""

    def __init__(self, folder: Path, store: str, ports: Sequence[int], tunnel: int = 0) -> None:
        self.folder = folder
        self.store = store
        self.ports = ports
        self.tunnel = tunnel
        self.address = f"127.0.0.1:{ports[0]}" if ports else ""
        self.processes: list[Process] = []
        self._hub: Process | None = None

    @property
    def hub(self) -> Process:
        """The hub's process."""
        assert self._hub is not None
        return self._hub

    @property
    def credentials(self) -> Credentials:
        """The operator's credentials."""
        credentials = Credentials.load(self.folder / "hub" / "operator", time.time())
        return replace(credentials, addresses=(self.address,))

    async def open(self) -> None:
        """Start the hub, on its former port if it ran before."""
        port = self.address.rpartition(":")[2] or "0"
        if self.tunnel:
            self._hub = Process(self.folder, "tunnel-hub", str(self.folder), port, str(self.tunnel))
        else:
            self._hub = Process(self.folder, "hub", str(self.folder), port, self.store, *map(str, self.ports[1:]))

        self.processes.append(self._hub)
        self.address = (await self.hub.read_json())["address"]

    def kill_hub(self) -> None:
        """Kill the hub with ``kill -9``."""
        self.hub.kill()
        self.processes.remove(self.hub)

    async def start_nodes(self, count: int, data: Sequence[str] = (), url: str = "", spares: int = 1) -> None:
        """Enrol and start nodes, one per process, and wait until all are connected.

        Args:
            count: the number of nodes.
            data: each node's source; eight dummy rows if empty.
            url: the ingress through which they connect; empty for direct connections.
            spares: each node's spare workers. Where they cannot be forked, their imports would slow a run's first rounds.
        """
        for number in range(count):
            await _join(self.folder, number, self.credentials)

        sources = data or [f"npz:{self.folder / 'few.npz'}"] * count
        hubs = [url] if url else [str(port) for port in self.ports]
        started = [
            Process(self.folder, "node", str(self.folder), str(number), source, str(spares), *hubs)
            for number, source in enumerate(sources)
        ]
        self.processes += started
        for process in started:
            await process.read_json()

    async def start_light_nodes(self, count: int, processes: int, homes: Path, data: str = "") -> None:
        """Start ``count`` nodes in a few processes, with homes under ``homes``, and wait until all are connected.

        ``data`` is their source, with ``{number}`` for a node's number; eight dummy rows if empty.
        """
        per_process = -(-count // processes)
        common_args = (str(self.folder), self.address, str(homes))
        started = [
            Process(self.folder, "light", *common_args, str(first), str(min(per_process, count - first)), data)
            for first in range(0, count, per_process)
        ]
        self.processes += started
        for process in started:
            await process.read_json()

    async def time_rounds(
        self, parameters: int, rounds: int, cohort: int, first: Callable[[str], None] | None = None, parties: int = 0
    ) -> list[float]:
        """Run FedAvg with the no-op learner, and return each round's duration by the hub's clock.

        Args:
            parameters, rounds, cohort: the model size in float32 values, and the plan's settings.
            first: called with the run ID at the first round event, when all workers are running.
            parties: how many nodes to ask; 0 for all.

        Raises:
            Unavailable: the run failed.
        """
        times = []
        async with hub_client.calling(self.credentials) as operator:
            run = await self.submit(operator, parameters, rounds, cohort, parties)
            async for event in operator.events(run):
                if event.kind == "round":
                    times.append(event.time)
                    if first is not None and len(times) == 1:
                        first(run)
            (view,) = [view for view in (await operator.ask(api.ListRuns(), api.RunList)).runs if view.run == run]

        if view.status != "completed":
            raise Unavailable(f"the run {view.status}: {view.cause}")
        return [later - earlier for earlier, later in pairwise(times)]

    @contextlib.asynccontextmanager
    async def start_paused_run(
        self, parameters: int, nodes: int, warm: int
    ) -> AsyncIterator[Callable[[int], Awaitable[list[float]]]]:
        """Run FedAvg for ``warm`` rounds, and yield a function that times a number of further rounds.

        The hub is paused between the calls, so that a baseline can be interleaved without starting workers again.
        A round that spans a pause is not timed.

        Raises:
            Unavailable: the run failed.
        """
        require_proc()
        async with hub_client.calling(self.credentials) as operator:
            run = await self.submit(operator, parameters, 10_000, nodes, nodes)
            events = operator.events(run)

            async def time_rounds(rounds: int) -> list[float]:
                resumed = time.time()
                times = []
                self.hub.send_signal(signal.SIGCONT)

                async for event in events:
                    if event.kind == "round" and event.time > resumed:
                        times.append(event.time)
                    if len(times) > rounds:
                        self.hub.send_signal(signal.SIGSTOP)
                        await self._wait_until_idle()
                        return [later - earlier for earlier, later in pairwise(times)]

                raise Unavailable("the run ended before its last round")

            try:
                await time_rounds(warm)
                yield time_rounds
            finally:
                self.hub.send_signal(signal.SIGCONT)

            await operator.ask(api.StopRun(run), api.Done)

    async def _wait_until_idle(self) -> None:
        """Wait until the workers have finished what they began before the hub was paused."""
        pids = [pid for process in self.processes for pid in (process.pid, *children(process.pid))]
        before = -1.0
        while (after := sum(map(read_cpu_time, pids))) > before:
            before = after
            await asyncio.sleep(0.2)

    async def submit(
        self, operator: hub_client.Caller, parameters: int, rounds: int, cohort: int, parties: int = 0
    ) -> str:
        """Submit a run and return its ID."""
        plan = (
            f'name = "bench"\nseed = 1\n[protocol]\nname = "fedavg"\nrounds = {rounds}\ncohort = {cohort}\n'
            "evaluation = { every = 0, parties = 0 }\n"
            f'[learner]\nname = "resting"\nparameters = {parameters}\n'
            '[[aggregation]]\nname = "mean"\n'
        )
        names = tuple(f"node-{number}" for number in range(parties))
        return (await operator.ask(api.Submit(plan, data=DATA, seconds=60.0, parties=names), api.Submitted)).run


@contextlib.asynccontextmanager
async def federation(
    folder: Path, store: str = "", ports: Sequence[int] = (), tunnel: int = 0
) -> AsyncIterator[Federation]:
    """Start a hub in an empty folder.

    Args:
        folder: for the federation's files.
        store: the database URL; empty for SQLite.
        ports: the ports of this hub and of a second one that the caller starts; empty for one hub on any port.
        tunnel: the port on which the hub accepts WebSocket tunnels; 0 for none.
    """
    write_package(folder / "package")
    np.savez(folder / "few.npz", x=np.ones((8, 2), np.float32), y=np.zeros(8, np.int64))
    create(folder / "hub", "bench", "ada", hub_settings(0, store), time.time())

    deployed = Federation(folder, store, ports, tunnel)
    try:
        await deployed.open()
        yield deployed
    finally:
        for process in reversed(deployed.processes):
            process.kill()


def free_ports(count: int) -> list[int]:
    """Return ``count`` currently unused ports."""
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(contextlib.closing(bound(Address("127.0.0.1", 0)))) for _ in range(count)]
        return [sock.getsockname()[1] for sock in sockets]


def hub_settings(port: int, store: str = "", other: int = 0) -> HubSettings:
    """Return the settings of a hub, which may have a second one at the port ``other``."""
    limits = HubLimits(connections_per_minute=1_000_000, enrolments_per_minute=1_000_000)
    return HubSettings(
        listen=Address("127.0.0.1", port),
        extra_addresses=(Address("127.0.0.1", other),) if other else (),
        store=Store(*store.split()),
        limits=limits,
        # The hub runs the servers of plans whose learner is this package's own.
        policy=HubPolicy(allowed_imports=("bench.noop_learner:*", "bench.learners.image_program:*", _CNN)),
    )


async def _join(folder: Path, number: int, operator: Credentials) -> None:
    async with hub_client.calling(operator) as hub:
        await _enrol(folder, number, hub)


async def _enrol(folder: Path, number: int, hub: hub_client.Caller) -> None:
    invited = await hub.ask(api.Invite(f"node-{number}"), api.Invited)
    await hub_client.join(folder / f"node-{number}", read_invitation(invited.token), time.time())


def _run_hub(folder: Path, port: int, store: str, other: int, tunnel: int = 0) -> None:
    settings = replace(
        hub_settings(port, store, other), tunnel=Tunnel(Address("127.0.0.1", tunnel) if tunnel else None)
    )
    run_hub(folder / "hub", settings, lambda started: _print_json(address=started.address))


async def _run_node(folder: Path, number: int, source: str, spares: int, ports: Sequence[str]) -> None:
    hubs = tuple(parse_hub_address(f"127.0.0.1:{port}" if port.isdecimal() else port) for port in ports)
    settings = NodeSettings(
        data={DATA: Binding(source, test=0.0)}, policy=_ALLOW_ALL, hubs=hubs, ca_file=str(folder / "ingress.pem")
    )
    node = Node(folder / f"node-{number}", settings, Workers(spares=spares), Log("node"), Metrics())
    await node.start()
    running = asyncio.ensure_future(node.run())
    await node.connected.wait()
    async with listening(folder / f"node-{number}", node, node.log):
        _print_json(connected=1)
        await running


async def _run_light_nodes(folder: Path, address: str, homes: Path, first: int, count: int, data: str) -> None:
    from hansa.deployment.worker.data.loading import load_serialized  # a real hub or node leaves this to its workers

    credentials = Credentials.load(folder / "hub" / "operator", time.time())
    async with hub_client.calling(replace(credentials, addresses=(address,))) as operator:
        for number in range(first, first + count):
            await _enrol(homes, number, operator)

    dummy = Binding(f"npz:{folder / 'few.npz'}", test=0.0)
    load = load_serialized if data else _dummy_shard
    nodes = []
    running = []
    for number in range(first, first + count):
        binding = Binding(data.format(number=number)) if data else dummy
        settings = NodeSettings(data={DATA: binding}, policy=_ALLOW_ALL)
        node = Node(homes / f"node-{number}", settings, InlineWorkers(load), Log("node"), Metrics())
        await node.start()
        nodes.append(node)
        running.append(asyncio.ensure_future(node.run()))
        await node.connected.wait()

    if data:  # about real rows, a node may ask its owner even under automatic approval
        running.append(asyncio.ensure_future(_approve_runs(nodes)))

    _print_json(connected=len(nodes))
    await asyncio.gather(*running)


async def _approve_runs(nodes: Sequence[Node]) -> None:
    """Approve whatever the nodes ask. An owner's socket would time out while the shared event loop reviews their data."""
    while True:
        await asyncio.sleep(1)
        for node in nodes:
            for offer in node.offers.pending():
                node.offers.approve(offer.run)


def _run_console(folder: Path, address: str) -> None:
    from hansa.console import Server
    from hansa.console.hub_runs import HubRuns

    credentials = replace(Credentials.load(folder / "hub" / "operator", time.time()), addresses=(address,))
    Server(HubRuns(lambda: credentials), Address("127.0.0.1", 0), lambda link: _print_json(link=link)).run()


def _dummy_shard(plain: Mapping[str, Any], many: bool) -> Shard:
    """Return the dummy shard that all nodes of one process share."""
    examples = Examples(np.ones((8, 2), np.float32), np.zeros(8, np.int64))
    return Shard(examples, examples)


def _print_json(**fields: Any) -> None:
    print(json.dumps(fields), flush=True)


def main(arguments: list[str]) -> None:
    """Run one of the commands in the module docstring."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    tune_for_packets()
    kind, folder, *rest = arguments
    if kind == "hub":
        _run_hub(Path(folder), int(rest[0]), rest[1], int(rest[2]) if rest[2:] else 0)
        return

    if kind == "tunnel-hub":
        _run_hub(Path(folder), int(rest[0]), "", 0, int(rest[1]))
        return

    if kind == "console":
        _run_console(Path(folder), rest[0])
        return

    programs = {
        "node": lambda: _run_node(Path(folder), int(rest[0]), rest[1], int(rest[2]), rest[3:]),
        "light": lambda: _run_light_nodes(Path(folder), rest[0], Path(rest[1]), int(rest[2]), int(rest[3]), rest[4]),
    }
    with write_logs(level="warning"):
        asyncio.run(programs[kind]())


if __name__ == "__main__":
    main(sys.argv[1:])
