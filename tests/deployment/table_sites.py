"""An in-process federation whose machines read real table files, with the production code for measuring and loading."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from pathlib import Path

import numpy as np

import hansa as hs
from hansa.deployment.guard.policy import Policy
from hansa.deployment.identity import Credentials
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.outputs.download import download
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from tests.deployment.federation import ANYTHING, DATA, Federation, federation, rename_parties


@contextlib.asynccontextmanager
async def start_sites(
    folder: Path, bindings: Mapping[str, Binding], *, policy: Policy = ANYTHING, test_set: Binding | None = None
) -> AsyncIterator[Federation]:
    """Yield a federation with one node per binding. The hub binds ``test_set``, or nothing."""
    # These rows only name the parties, since each node reads its own file.
    placeholder = hs.data.arrays(np.zeros((30, 1)), np.arange(30) % 2).partition(hs.data.IID(), parties=len(bindings))
    async with federation(folder / "homes", rename_parties(placeholder, list(bindings)), start=[]) as fed:
        await fed.stop_hub()
        fed.workers["hub"] = InlineWorkers(load_serialized)
        await fed.start_hub(replace(fed.hub_settings, data={} if test_set is None else {DATA: test_set}))

        for site, binding in bindings.items():
            fed.workers[site] = InlineWorkers(load_serialized)
            await fed.start_node(site, NodeSettings(data={DATA: binding}, policy=policy))
        yield fed


async def fetch_run(fed: Federation, run: str, folder: Path) -> Path:
    """Fetch a run as the operator, who holds no data, and return its folder."""
    home = fed.folder / "hub" / "operator"
    credentials = replace(Credentials.load(home, fed.clock()), addresses=(str(fed.address),))
    await asyncio.to_thread(download, home, credentials, run, folder, print)
    return folder
