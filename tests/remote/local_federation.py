"""A local hub with nodes, for the tests of the Python API."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

import hansa as hs
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.worker.data import binding, loading
from hansa.deployment.worker.inline import InlineWorkers
from hansa.remote.federation import Federation
from tests.deployment.federation import ANYTHING, TWO, drive, federation

NODES = ("node-0", "node-1")


def write_tables(folder: Path) -> dict[str, dict[str, str]]:
    """Write each node's tables, and return their sources."""
    rng, sources = np.random.default_rng(0), {}
    for index, name in enumerate(NODES):
        x = rng.normal(size=(60, 2))
        (folder / f"{name}.csv").write_text("age,dose,grade\n" + "".join(f"{a},{b},{int(a > b) * 2}\n" for a, b in x))
        columns = "".join(f"p{row},{a},{int(a > 0)}\n" for row, (a, _) in enumerate(x))
        (folder / f"{name}-ids.csv").write_text(f"patient,x{index},sick\n{columns}")
        sources[name] = {
            "hearts": f"csv:{folder / name}.csv?target=grade&threshold=0",
            "patients": f"csv:{folder / name}-ids.csv?ids=patient&{('target', 'drop')[index]}=sick",
        }
    return sources


def use_federation(
    folder: Path, cell: Callable[[Federation], None], approval: Any = "automatic", test: float = 0.0, **policy: Any
) -> None:
    policy.setdefault("allowed_imports", ("sha256:*",))

    async def in_notebook() -> None:
        fed = hs.connect(folder / "homes" / "hub")
        while not all(node.datasets for node in fed.nodes()):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        cell(fed)

    async def scenario() -> None:
        async with federation(folder / "homes", TWO, start=[]) as running:
            (running.folder / "hub" / "address").write_text(str(running.address))
            for name, sources in write_tables(folder).items():
                running.workers[name] = InlineWorkers(loading.load_serialized)
                data = {key: binding.Binding(source, test=test, publish=True) for key, source in sources.items()}
                await running.start_node(name, NodeSettings(data, replace(ANYTHING, approval=approval, **policy)))
            await asyncio.to_thread(asyncio.run, in_notebook())

    drive(scenario(), 300)
