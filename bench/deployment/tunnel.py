"""deployment/tunnel: the cost of reaching the hub through nginx and a WebSocket tunnel.

Two federations of four nodes run side by side, one with direct connections and one whose nodes dial a ``wss://`` address.
Their small rounds are interleaved, and two nodes take part in the large ones. nginx shares the machine, so its
TLS counts towards the cost.
"""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from collections.abc import AsyncGenerator, Iterator
from pathlib import Path
from statistics import median
from typing import Final

from bench.deployment.ingress import nginx
from bench.deployment.rounds import LARGE, SMALL, iterate
from bench.federation import Federation, federation, free_ports
from bench.figure import Figure, Size

NODES: Final = 4


def measure(size: Size) -> Iterator[Figure]:
    """Time rounds with a 1 kB and a 100 MB model, tunnelled and direct."""
    return iterate(_measure(size))


async def _measure(size: Size) -> AsyncGenerator[Figure]:
    nodes = size.of(NODES, 2)
    port, tunnel_port = free_ports(2)
    async with contextlib.AsyncExitStack() as stack:
        folder = Path(
            stack.enter_context(tempfile.TemporaryDirectory(prefix="hansa-bench-", ignore_cleanup_errors=True))
        )
        for name in ("tunnelled", "direct"):
            (folder / name).mkdir()

        stack.enter_context(nginx(folder / "tunnelled", port, tunnel_port))
        tunnelled = await stack.enter_async_context(federation(folder / "tunnelled", tunnel=tunnel_port))
        direct = await stack.enter_async_context(federation(folder / "direct"))
        await asyncio.gather(
            tunnelled.start_nodes(nodes, url=f"wss://localhost:{port}/hansa", spares=0),
            direct.start_nodes(nodes, spares=0),
        )
        small = await _time_small_rounds(tunnelled, direct, nodes, size)
        yield Figure("deployment/tunnel", small[0] * 1e3, "ms", "direct", small[1] * 1e3)

        # The first round creates the spool files.
        large = [
            median((await deployed.time_rounds(size.of(LARGE, 25_000), size.of(4, 2), 2, parties=2))[1:])
            for deployed in (tunnelled, direct)
        ]
        yield Figure("deployment/tunnel/large", large[0], "s", "direct", large[1])


async def _time_small_rounds(tunnelled: Federation, direct: Federation, nodes: int, size: Size) -> list[float]:
    """Return the median seconds of a tunnelled and of a direct round."""
    rounds = size.of(30, 3)
    seconds = (list[float](), list[float]())
    async with (
        tunnelled.start_paused_run(SMALL, nodes, rounds) as time_tunnelled,
        direct.start_paused_run(SMALL, nodes, rounds) as time_direct,
    ):
        for _ in range(size.of(3, 1)):
            seconds[0].extend(await time_tunnelled(rounds))
            seconds[1].extend(await time_direct(rounds))

    return [median(times) for times in seconds]
