"""deployment/tunnel: the cost of reaching the hub through nginx and a WebSocket tunnel.

Two federations of ten nodes run side by side, one with direct connections and one whose nodes dial a ``wss://`` address.
Their rounds are interleaved. nginx shares the machine, so its TLS counts towards the cost.
"""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from pathlib import Path
from statistics import median

from bench.deployment import LARGE, NODES, SMALL
from bench.federation import federation, free_ports
from bench.figure import Figure, Figures, Size
from bench.ingress import nginx


def measure(size: Size) -> Figures:
    """Time rounds with a 1 kB and a 100 MB model, tunnelled and direct."""
    small, large = asyncio.run(_compare(size))
    return [
        Figure("deployment/tunnel", small[0] * 1e3, "ms", "direct", small[1] * 1e3),
        Figure("deployment/tunnel/large", large[0], "s", "direct", large[1]),
    ]


async def _compare(size: Size) -> list[tuple[float, float]]:
    """Return the median seconds of a tunnelled and of a direct round, for each model size."""
    nodes, (port, tunnel_port) = size.of(NODES, 2), free_ports(2)
    async with contextlib.AsyncExitStack() as stack:
        folder = Path(
            stack.enter_context(tempfile.TemporaryDirectory(prefix="hansa-bench-", ignore_cleanup_errors=True))
        )
        for name in ("tunnelled", "direct"):
            (folder / name).mkdir()
        stack.enter_context(nginx(folder / "tunnelled", port, tunnel_port))
        tunnelled = await stack.enter_async_context(federation(folder / "tunnelled", tunnel=tunnel_port))
        direct = await stack.enter_async_context(federation(folder / "direct"))
        await tunnelled.start_nodes(nodes, url=f"wss://localhost:{port}/hansa")
        await direct.start_nodes(nodes)
        medians = []
        for parameters, repeats, rounds, warm in (
            (SMALL, size.of(4, 1), size.of(120, 10), size.of(20, 2)),
            (size.of(LARGE, 25_000), size.of(3, 1), size.of(4, 3), 1),
        ):
            seconds: tuple[list[float], list[float]] = [], []
            for _ in range(repeats):
                for deployed, times in zip((tunnelled, direct), seconds, strict=True):
                    times.extend((await deployed.time_rounds(parameters, rounds, nodes))[warm:])
            medians.append((median(seconds[0]), median(seconds[1])))
    return medians
