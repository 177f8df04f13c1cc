"""deployment/failover: repeatedly kill or pause the leader of two hubs that share a home and a database."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import signal
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Final

import numpy as np
import safetensors.numpy

from bench.deployment.postgresql import cluster
from bench.federation import DATA, Federation, Process, federation, free_ports
from bench.figure import Disagreement, Figure, Figures, Size
from hansa.deployment.identity import Credentials
from hansa.deployment.transport import hub_client
from hansa.deployment.wire import api
from hansa.errors import HansaError

NODES = 3
ROUNDS = 40
KILLS = 50
PAUSES = 5
FEATURES: Final = 9_000
"""Gives a 72 kB model, which is stored as a spool file that both hubs must reach, not in the database."""
TIMEOUT: Final = 60.0
"""Seconds after which a run that has not resumed counts as lost."""
_PLAN: Final = """
seed = 3
[protocol]
name = "fedavg"
rounds = {rounds}
cohort = {nodes}
[learner]
name = "softmax"
[[aggregation]]
name = "mean"
"""


class HubPair:
    """The leader and the standby hub of one federation."""

    def __init__(self, deployed: Federation, ports: list[int], rounds: int) -> None:
        self.rounds = rounds
        self._federation = deployed
        self._ports = ports
        self._waiting = 0
        self._paused: Process | None = None
        self.leader = deployed.hub
        self.standby = self._start(1)

    @property
    def operator(self) -> Credentials:
        """The operator's credentials, with the addresses of both."""
        return replace(self._federation.credentials, addresses=tuple(f"127.0.0.1:{port}" for port in self._ports))

    def _start(self, which: int) -> Process:
        deployed = self._federation
        ports = self._ports
        started = Process(
            deployed.folder, "hub", str(deployed.folder), str(ports[which]), deployed.store, str(ports[1 - which])
        )
        deployed.processes.append(started)
        self._waiting += 1

        return started

    async def ready(self) -> None:
        """Wait until a standby is up, replacing a paused hub first."""
        if self._paused is not None:
            self._restart_as_standby(self._paused)
            self._paused = None
        async with asyncio.timeout(TIMEOUT):
            while (self._federation.folder / "hub.log").read_text().count("standing by") < self._waiting:  # noqa: ASYNC110 - a process
                await asyncio.sleep(0.05)

    async def wait_for_takeover(self) -> Process:
        """Wait until the standby has taken over, and return the former leader."""
        status = await self.standby.read_json()
        before = self.leader
        self.leader = self.standby
        self._which = self._ports.index(int(status["address"].rpartition(":")[2]))
        return before

    async def kill(self) -> None:
        """Kill the leader and restart it as the standby."""
        self.leader.kill()
        self._restart_as_standby(await self.wait_for_takeover())

    async def pause(self) -> None:
        """Suspend the leader for good, as swapping or VM migration can."""
        os.kill(self.leader.pid, signal.SIGSTOP)
        self._paused = await self.wait_for_takeover()

    def _restart_as_standby(self, hub: Process) -> None:
        hub.kill()
        self._federation.processes.remove(hub)
        self.standby = self._start(1 - self._which)

    async def submit(self) -> str:
        """Submit a run and return its ID."""
        async with hub_client.calling(self.operator) as hub:
            return (
                await hub.ask(
                    api.Submit(_PLAN.format(rounds=self.rounds, nodes=NODES), data=DATA, seconds=60.0), api.Submitted
                )
            ).run

    async def events(self, run: str) -> AsyncIterator[api.Event]:
        """Yield the events of a run, each once, from whichever hub leads."""
        after = 0
        while True:
            with contextlib.suppress(HansaError):
                async with hub_client.calling(self.operator) as hub:
                    async for event in hub.events(run, after):
                        after = event.number
                        yield event
                    return
            await asyncio.sleep(0.02)

    async def model(self, run: str) -> bytes:
        """Return the file of a run's model, from whichever hub leads."""
        while True:
            with contextlib.suppress(HansaError), tempfile.TemporaryDirectory() as folder:
                async with hub_client.calling(self.operator) as hub:
                    files = await hub.fetch(run, Path(folder))
                return next(path.read_bytes() for path in files if path.name == "model.safetensors")
            await asyncio.sleep(0.02)


async def follow_to_end(pair: HubPair, run: str, times: asyncio.Queue[float] | None = None) -> bytes:
    """Follow a run to completion and return its tensors; put the hub's time of each round and of the end into ``times``.

    Raises:
        Disagreement: the run failed, or a round was reported twice or not at all.
    """
    rounds = []
    last = ""
    async for event in pair.events(run):
        if event.kind == "round":
            rounds.append(event.round)
            if times is not None:
                times.put_nowait(event.time)
        elif event.kind == "status":
            last = event.text
            if times is not None and last.startswith("completed"):
                times.put_nowait(event.time)

    if not last.startswith("completed") or rounds != list(range(pair.rounds + 1)):
        raise Disagreement(f"run {run} ended with {last!r} after the rounds {rounds}")

    # Not the file itself, whose metadata names the run.
    return safetensors.numpy.save(safetensors.numpy.load(await pair.model(run)))


async def inject_faults(
    pair: HubPair, times: int, expected: bytes, inject_fault: Callable[[], Awaitable[None]]
) -> list[float]:
    """Inject faults at random moments of runs, and return the time from each to the next round.

    Args:
        pair: the hubs.
        times: the number of faults.
        expected: the final model of a run without faults.
        inject_fault: kills or pauses the leader, and returns once the standby leads.

    Raises:
        Disagreement: a run stalled, failed or produced another model.
    """
    rng = random.Random(0)
    seconds = list[float]()
    while len(seconds) < times:
        round_times: asyncio.Queue[float] = asyncio.Queue()
        await pair.ready()
        run = await pair.submit()
        ending = asyncio.ensure_future(follow_to_end(pair, run, round_times))
        await round_times.get()

        while len(seconds) < times:
            await pair.ready()
            await asyncio.sleep(rng.uniform(0.0, 0.3))
            if ending.done():
                break

            while not round_times.empty():
                round_times.get_nowait()

            since = time.time()
            await inject_fault()
            next_round = asyncio.ensure_future(_next_round_time(round_times, since))
            await asyncio.wait([next_round, ending], timeout=TIMEOUT, return_when=asyncio.FIRST_COMPLETED)
            if not next_round.done():
                next_round.cancel()
                if not ending.done():
                    raise Disagreement(f"run {run} did not resume within {TIMEOUT:g} s")
                seconds.append(time.time() - since)  # it had reported its last round
                break

            seconds.append(next_round.result() - since)

        if await ending != expected:
            raise Disagreement(f"run {run} produced a different model than without failover")

    return seconds


async def _next_round_time(round_times: asyncio.Queue[float], since: float) -> float:
    """Return the time of the next round that ended after ``since``."""
    while (ended := await round_times.get()) < since:
        pass
    return ended


@contextlib.asynccontextmanager
async def start_hub_pair(folder: Path, store: str, rounds: int = ROUNDS) -> AsyncIterator[HubPair]:
    """Start two hubs and nodes with data, for runs of ``rounds`` rounds."""
    ports = free_ports(2)
    async with federation(folder, store, ports) as deployed:
        sources = []
        rng = np.random.default_rng(5)
        for number in range(NODES):
            x = rng.normal(size=(40, FEATURES)).astype(np.float32)
            np.savez(folder / f"{number}.npz", x=x, y=(x[:, 0] > 0).astype(np.int64))
            sources.append(f"npz:{folder / f'{number}.npz'}")
        await deployed.start_nodes(NODES, sources)
        yield HubPair(deployed, ports, rounds)


def measure(size: Size) -> Figures:
    """Time failover after a kill and after a pause of the leader."""
    kills = size.of(KILLS, 2)
    pauses = size.of(PAUSES, 1)

    async def run(store: str) -> tuple[list[float], list[float]]:
        with tempfile.TemporaryDirectory(prefix="hansa-bench-", ignore_cleanup_errors=True) as name:
            async with start_hub_pair(Path(name), store) as pair:
                expected = await follow_to_end(pair, await pair.submit())
                killed = await inject_faults(pair, kills, expected, pair.kill)
                return killed, await inject_faults(pair, pauses, expected, pair.pause)

    with cluster() as server:
        seconds, paused = asyncio.run(run(server.fresh()))

    name = "deployment/failover"
    return [
        Figure(name, median(seconds), "s", "target", 10.0),
        Figure(f"{name}/worst", max(seconds), "s", "target", 10.0),
        Figure(f"{name}/paused", max(paused), "s", "target", 10.0),
        Figure(f"{name}/kills", len(seconds), "", "all kills", len(seconds)),
    ]
