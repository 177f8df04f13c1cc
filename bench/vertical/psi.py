"""vertical/psi and deployment/psi: ECDH and KKRT private set intersection of two sets that overlap by half.

The single-core suite counts both parties' work, without transport. The deployed one runs each party in its own
process and times the whole run, including reading the tables.

``python -m bench.vertical.psi COUNT`` runs two nodes with COUNT IDs each, and prints each worker's peak memory.
"""

from __future__ import annotations

import asyncio
import re
import sys
import tempfile
from pathlib import Path
from typing import Final

import numpy as np

import hansa as hs
from bench.clock import time_interleaved
from bench.federation import DATA, Federation, federation
from bench.figure import Disagreement, Figure, Figures, Size, Unavailable
from bench.memory import PeakMemory, children
from hansa.core.tensor import Array
from hansa.crypto.primitives import ristretto255
from hansa.deployment.transport import hub_client
from hansa.deployment.wire import api
from hansa.vertical import PSI

_ID: Final = "customer-%015d"
_KKRT: Final = PSI(deadline=3600.0)
"""With one host and many IDs, the default method is KKRT."""


def measure_one_core(size: Size) -> Figures:
    """Time ECDH-PSI against its bare X25519 multiplications, and KKRT against ECDH-PSI."""
    ecdh_count = size.of(4000, 40)
    kkrt_count = size.of(100_000, 400)
    scalar = ristretto255.derive_scalar(bytes(32))
    hashes = np.random.default_rng(0).integers(0, 256, (ecdh_count, 64), np.uint8)
    points = ristretto255.to_montgomery(ristretto255.map_to_points(hashes))

    def bare() -> None:
        for _ in range(4):
            ristretto255.multiply_x25519(scalar, points)

    seconds = time_interleaved(
        {
            "psi": lambda: run_psi(PSI(method="ecdh"), ecdh_count),
            "bare": bare,
            "transfer": lambda: run_psi(_KKRT, kkrt_count),
        },
        size.of(5, 1),
    )
    ecdh_rate = ecdh_count / seconds["psi"]
    name = "vertical/psi"

    return [
        Figure(name, ecdh_rate, "ids/s", "scalar multiplications", ecdh_count / seconds["bare"]),
        Figure(f"{name}/transfer", kkrt_count / seconds["transfer"], "ids/s", "ECDH-PSI", ecdh_rate),
    ]


def run_psi(protocol: PSI, count: int) -> None:
    """Simulate PSI between two parties with ``count`` IDs each, and check the intersection's size."""
    guest_ids, host_ids = _make_ids(count)
    bank = hs.data.arrays(np.zeros((count, 1)), np.zeros(count, int), ids=guest_ids)
    shop = hs.data.arrays(np.zeros((count, 1)), None, ids=host_ids)
    run = hs.simulate(hs.Plan(protocol), {"guest": bank, "host": shop}, progress=False)
    if run.metrics["common"] != count - count // 2:
        raise Disagreement(f"{run.metrics['common']:g} IDs in the intersection, expected {count - count // 2}")


def measure_two_nodes(size: Size) -> Figures:
    """Measure KKRT's throughput and memory between two nodes."""
    name = "deployment/psi"
    figures = []
    for count, label in ((size.of(100_000, 400), ""), (size.of(1_000_000, 800), "/million")):
        seconds, peaks = asyncio.run(_run_deployed(count))
        memory = sum(peaks.values())
        figures.append(Figure(f"{name}{label}", count / seconds, "ids/s", "target", 20_000.0))
        figures.append(Figure(f"{name}{label}/memory", memory / 1e6, "MB", "size of the IDs", 48 * count / 1e6))

    return figures


async def _run_deployed(count: int) -> tuple[float, dict[str, int]]:
    """Return a run's duration and each worker's peak anonymous memory."""
    with tempfile.TemporaryDirectory(prefix="hansa-bench-", ignore_cleanup_errors=True) as home:
        folder = Path(home)
        sources = []
        for index in range(2):
            path = folder / f"table-{index}.csv"
            _write_table(path, count, index * (count // 2))
            sources.append(f"csv:{path}?ids=customer&" + ("drop=y" if index else "target=y"))

        async with federation(folder) as deployed:
            await deployed.start_nodes(2, sources)
            return await _time_run(deployed)


def _write_table(path: Path, count: int, first: int) -> None:
    """Write a shuffled table of ``count`` customers, numbered from ``first``."""
    numbers = np.random.default_rng(first).permutation(count) + first
    with path.open("w") as file:
        file.write("customer,x,y\n")
        for start in range(0, count, 1 << 16):
            file.writelines(
                f"{_ID % number},{number % 7},{number % 2}\n" for number in numbers[start : start + (1 << 16)].tolist()
            )


async def _time_run(deployed: Federation) -> tuple[float, dict[str, int]]:
    start = 0.0
    end = 0.0

    text = hs.Plan(_KKRT).to_toml()
    peaks = dict[str, PeakMemory]()
    roles = {role: api.RolePlacement((f"node-{index}",)) for index, role in enumerate(("guest", "host"))}
    async with hub_client.calling(deployed.credentials) as operator:
        run = (await operator.ask(api.Submit(text, data=DATA, seconds=3600.0, roles=roles), api.Submitted)).run
        async for event in operator.events(run):
            end = event.time
            if not peaks and re.match("runs with", event.text):
                start = event.time
                peaks = {
                    role: PeakMemory(children(node.pid))
                    for role, node in zip(roles, deployed.processes[1:], strict=True)
                }
                for peak in peaks.values():
                    peak.__enter__()

        (view,) = (await operator.ask(api.ListRuns(begins=run), api.RunList)).runs

    for peak in peaks.values():
        peak.__exit__()

    if not peaks or view.status != "completed":
        raise Unavailable(f"the run {view.status}: {view.cause}")
    return end - start, {role: peak.anonymous for role, peak in peaks.items()}


def _make_ids(count: int) -> tuple[Array, Array]:
    """Return two shuffled ID arrays that overlap by half."""
    union = np.array([_ID % number for number in range(count + count // 2)])
    rng = np.random.default_rng(0)
    return rng.permutation(union[:count]), rng.permutation(union[-count:])


if __name__ == "__main__":
    rows = int(sys.argv[1])
    taken, held = asyncio.run(_run_deployed(rows))
    print(
        f"{taken:.0f} s, {rows / taken:,.0f} ids/s;", *(f"{role}: {peak / 1e6:,.0f} MB" for role, peak in held.items())
    )
