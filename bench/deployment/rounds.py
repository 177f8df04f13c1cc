"""deployment: round time, hub memory and crash recovery of a multi-process federation.

Ten nodes, each with its own process, worker and identity, use mutual TLS over loopback and a no-op learner. The
baseline sends the same bytes through Python's ``ssl`` (:mod:`bench.deployment.rawtls`). The scale test connects 1,000 nodes,
many per process, each with its own identity and connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from pathlib import Path
from statistics import median
from typing import Final

from bench.deployment.postgresql import cluster
from bench.deployment.rawtls import connect_raw_nodes
from bench.federation import ROOT, TIMEOUT, Federation, federation
from bench.figure import Figure, Size, Unavailable
from bench.memory import PeakMemory, children, read_cpu_time, read_memory, require_proc
from hansa.deployment.transport import hub_client
from hansa.errors import HansaError

NODES = 10
MANY_NODES = 1000
PROCESSES = 4
SMALL = 250
LARGE = 25_000_000
MIDDLE = 2_500
"""Model sizes in float32 values: 1 kB, 100 MB and 10 kB."""
_RAW: Final = "raw TLS"
_MB: Final = 1e6
_SHM: Final = Path("/dev/shm")  # noqa: S108 - only randomly named folders are created in it
_MEMORY: Final = _SHM if _SHM.is_dir() else None


def iterate(figures: AsyncGenerator[Figure]) -> Iterator[Figure]:
    """Yield the figures of an asynchronous suite as they come."""

    async def advance() -> Figure | None:
        return await anext(figures, None)

    with asyncio.Runner() as runner:
        try:
            while (figure := runner.run(advance())) is not None:
                yield figure
        finally:
            runner.get_loop().run_until_complete(figures.aclose())


def measure_small_round(size: Size) -> Iterator[Figure]:
    """Time a round with a 1 kB model."""
    seconds, raw = asyncio.run(
        _compare_with_raw_tls(size.of(NODES, 2), SMALL, size.of(5, 1), size.of(40, 5), size.of(40, 2))
    )
    yield Figure("deployment/small_round", seconds * 1e3, "ms", _RAW, raw * 1e3)


def measure_postgresql(size: Size) -> Iterator[Figure]:
    """Time a round with a 1 kB model on PostgreSQL, interleaved with SQLite. A paused hub would lose its lease."""

    async def run(store: str) -> tuple[float, float]:
        nodes = size.of(NODES, 2)
        rounds = size.of(80, 10)
        warm = size.of(20, 2)
        seconds: dict[str, list[float]] = {store: [], "": []}
        async with _federation_with_nodes(nodes, store) as on_postgresql, _federation_with_nodes(nodes) as on_sqlite:
            for _ in range(size.of(2, 1)):
                for deployed in (on_postgresql, on_sqlite):
                    seconds[deployed.store] += (await deployed.time_rounds(SMALL, rounds, nodes))[warm:]

        return median(seconds[store]), median(seconds[""])

    with cluster() as server:
        on_postgresql, on_sqlite = asyncio.run(run(server.fresh()))

    yield Figure("deployment/postgresql", on_postgresql * 1e3, "ms", "with SQLite", on_sqlite * 1e3)


def measure_large_round(size: Size) -> Iterator[Figure]:
    """Time a round with a 100 MB model, from the third on: the first two create the spool files that others recycle.

    The baseline that syncs its bytes runs before the federation starts, so that it has the disk to itself.
    """
    nodes = size.of(NODES, 2)
    parameters = size.of(LARGE, 25_000)
    rounds = size.of(3, 2)
    with connect_raw_nodes(nodes, parameters * 4, synced=True) as time_synced_rounds:
        synced = median(time_synced_rounds(rounds)[1:])

    seconds, raw = asyncio.run(_compare_with_raw_tls(nodes, parameters, 1, rounds, 1))
    yield Figure("deployment/large_round", seconds, "s", _RAW, raw)
    yield Figure("deployment/large_round/synced", seconds, "s", f"{_RAW} with fsync", synced)


async def _compare_with_raw_tls(
    nodes: int, parameters: int, blocks: int, rounds: int, warm: int
) -> tuple[float, float]:
    """Return the median time of a round and of its bytes over raw TLS, which is timed before and after each block."""
    seconds: list[float] = []
    with connect_raw_nodes(nodes, parameters * 4) as time_raw_rounds:
        async with (
            _federation_with_nodes(nodes) as deployed,
            deployed.start_paused_run(parameters, nodes, warm) as time_rounds,
        ):
            raw = time_raw_rounds(rounds)[1:]
            for _ in range(blocks):
                seconds += await time_rounds(rounds)
                raw += time_raw_rounds(rounds)[1:]

    return median(seconds), median(raw)


def measure_hub_memory(size: Size) -> Iterator[Figure]:
    """Measure the peak memory of the hub and its worker with a 100 MB model, for ten nodes and for two."""
    require_proc()
    parameters = size.of(LARGE, 25_000)
    rounds = size.of(3, 2)
    model = parameters * 4 / _MB
    name = "deployment/hub_memory"
    anonymous, resident = asyncio.run(_peak_memory(size.of(NODES, 3), parameters, rounds))
    yield Figure(name, resident / _MB, "MB", "model size", model)
    yield Figure(f"{name}/anonymous", anonymous / _MB, "MB", "model size", model)
    _, with_two = asyncio.run(_peak_memory(2, parameters, rounds))
    yield Figure(f"{name}/nodes", resident / _MB, "MB", "two nodes", with_two / _MB)


async def _peak_memory(nodes: int, parameters: int, rounds: int) -> tuple[int, int]:
    async with _federation_with_nodes(nodes) as deployed:
        with contextlib.ExitStack() as stack:
            peaks = []

            def start_sampling(_: str) -> None:
                # The first child is the worker; the next is a spare.
                peaks.append(stack.enter_context(PeakMemory([deployed.hub.pid, min(children(deployed.hub.pid))])))

            await deployed.time_rounds(parameters, rounds, nodes, start_sampling)
        return peaks[0].anonymous, peaks[0].resident


def measure_idle_nodes(size: Size) -> Iterator[Figure]:
    """Measure a hub with 1,000 idle nodes, and their round with a 10 kB model."""
    require_proc()
    count = size.of(MANY_NODES, 20)
    seconds = size.of(30, 2)
    rounds = size.of(4, 2)
    name = "deployment/idle_nodes"

    async def run() -> AsyncGenerator[Figure]:
        # Real nodes do not share a disk, so their homes are in memory. The hub uses the disk.
        with tempfile.TemporaryDirectory(prefix="hansa-bench-", dir=_MEMORY, ignore_cleanup_errors=True) as homes:
            async with _federation() as deployed:
                async for figure in measure_at_scale(deployed, Path(homes)):
                    yield figure

    async def measure_at_scale(deployed: Federation, homes: Path) -> AsyncIterator[Figure]:
        _, before = read_memory(deployed.hub.pid)
        await deployed.start_light_nodes(count, size.of(PROCESSES, 2), homes)

        # In its first minute each node cosigns the hub's audit log, and then once an hour.
        await asyncio.sleep(size.of(65, 1))
        start = time.perf_counter()
        idle = read_cpu_time(deployed.hub.pid)
        await asyncio.sleep(seconds)
        elapsed = time.perf_counter() - start

        # CPU time has a resolution of one clock tick.
        cpu_percent = 100 * max(read_cpu_time(deployed.hub.pid) - idle, 1 / os.sysconf("SC_CLK_TCK")) / elapsed
        _, after = read_memory(deployed.hub.pid)
        yield Figure(f"{name}/memory", after / _MB, "MB", "no nodes", before / _MB)
        yield Figure(f"{name}/processor", cpu_percent, "% of a core", "target", 2.0)
        few = count // 4
        quarter = median((await deployed.time_rounds(MIDDLE, rounds, few, parties=few))[1:])
        with PeakMemory([deployed.hub.pid]) as peak:
            round_seconds = median((await deployed.time_rounds(MIDDLE, rounds, count, parties=count))[1:])

        yield Figure(name, round_seconds, "s", "target", 3.0)
        yield Figure(f"{name}/growth", round_seconds, "s", "four rounds of 250 nodes", 4 * quarter)
        yield Figure(f"{name}/round_memory", peak.resident / _MB, "MB", "target", (1 << 30) / _MB)

    return iterate(run())


def measure_recovery(size: Size) -> Iterator[Figure]:
    """Measure the seconds from ``kill -9`` of a hub in the middle of a run to the next reported round."""
    nodes = size.of(NODES, 2)
    kills = size.of(5, 1)

    async def run() -> list[float]:
        async with _federation_with_nodes(nodes) as deployed:
            async with hub_client.calling(deployed.credentials) as operator:
                name = await deployed.submit(operator, SMALL, 10_000, nodes)
            return [await _time_restart(deployed, name) for _ in range(kills)]

    seconds = asyncio.run(run())
    imports = []
    for _ in range(kills):
        start = time.perf_counter()
        modules = "import hansa.deployment.hub.service, hansa.deployment.worker.serve, hansa.horizontal"
        subprocess.run([sys.executable, "-c", modules], check=True, cwd=ROOT)
        imports.append(time.perf_counter() - start)

    yield Figure("deployment/recovery", median(seconds), "s", "import time", median(imports))


async def _time_restart(deployed: Federation, run: str) -> float:
    """Wait for 20 rounds, kill and restart the hub, and return the time until the next round."""
    last = await _wait_for_rounds(deployed, run, 0, 20)
    killed = time.time()
    deployed.kill_hub()
    await deployed.open()
    return (await _wait_for_rounds(deployed, run, last[0], 1))[1] - killed


async def _wait_for_rounds(deployed: Federation, run: str, after: int, count: int) -> tuple[int, float]:
    """Return the event number and time of the ``count``-th round after event ``after``."""
    try:
        async with asyncio.timeout(TIMEOUT), hub_client.calling(deployed.credentials) as operator:
            if not after:
                async for event in operator.events(run, follow=False):
                    after = event.number
            async for event in operator.events(run, after):
                if event.kind == "round" and (count := count - 1) == 0:
                    return event.number, event.time
    except (TimeoutError, HansaError) as error:
        raise Unavailable(f"the run did not resume: {error}") from None
    raise Unavailable("the run ended")


@contextlib.asynccontextmanager
async def _federation(store: str = "") -> AsyncIterator[Federation]:
    with tempfile.TemporaryDirectory(prefix="hansa-bench-", ignore_cleanup_errors=True) as name:
        async with federation(Path(name), store) as deployed:
            yield deployed


@contextlib.asynccontextmanager
async def _federation_with_nodes(nodes: int, store: str = "") -> AsyncIterator[Federation]:
    async with _federation(store) as deployed:
        await deployed.start_nodes(nodes, spares=0)
        yield deployed
