"""Networked runs of every kind in every state, on an in-process federation of three hospitals."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np

import hansa as hs
from hansa.core.examples import Shard
from hansa.deployment.guard.policy import Policy
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.wire import api
from hansa.deployment.worker.inline import InlineWorkers
from tests.deployment.federation import ANYTHING, Federation, federation, iris

DATA = iris(3)
POLICY = replace(ANYTHING, max_rounds=100_000, min_rows=1)
UNUSED = '[data]\nsource = "sklearn:wine"\npartition = "iid"\nparties = 3\n'
PLANS = {
    "horizontal": '[protocol]\nname = "fedavg"\nrounds = {rounds}\ncohort = 3\n[learner]\nname = "softmax"\n',
    "decentralized": '[protocol]\nname = "d_psgd"\nrounds = {rounds}\n[learner]\nname = "softmax"\n',
    "vertical": '[protocol]\nname = "split_learning"\nepochs = {rounds}\n',
    "analysis": '[protocol]\nname = "analysis"\nmin_rows = 1\nquery = {{ name = "histogram", column = "target", edges = [1, 2] }}\n',
}
ROLES = {"guest": api.RolePlacement(("node-0",)), "host": api.RolePlacement(("node-1",))}
_X = np.random.default_rng(0).normal(size=(80, 4))
COLUMNS = {
    "node-0": hs.data.arrays(_X[:, :2], (_X.sum(axis=1) > 0).astype(np.int64), ids=np.arange(80)),
    "node-1": hs.data.arrays(_X[:, 2:], None, ids=np.arange(80)),
}


@contextlib.asynccontextmanager
async def hospitals(folder: Path, kind: str) -> AsyncIterator[Federation]:
    """Yield a federation whose nodes hold data for this kind of run."""
    async with federation(folder, DATA, policy=POLICY, start=()) as fed:
        for name in COLUMNS if kind == "vertical" else fed.names:
            if kind == "vertical":
                shard = hs.data.Columns({name: COLUMNS[name]}).shard(0)

                def load(_: Mapping[str, Any], many: bool, shard: Shard = shard) -> Shard:
                    return shard

                fed.workers[name] = InlineWorkers(load)
            await fed.start_node(name)
        yield fed


def log_in(fed: Federation) -> Credentials:
    """Return the operator's credentials."""
    return replace(Credentials.load(fed.folder / "hub" / "operator", fed.clock()), addresses=(str(fed.address),))


async def submit(fed: Federation, kind: str, name: str, rounds: int = 3) -> str:
    """Submit a plan whose ``[data]`` table names other data than the nodes hold."""
    plan = f'name = "{name}"\n' + PLANS[kind].format(rounds=rounds) + UNUSED
    return await fed.submit(plan, **({"roles": ROLES} if kind == "vertical" else {}))


async def restart(fed: Federation, policy: Policy, *names: str) -> None:
    """Restart nodes with another policy."""
    for name in names:
        await fed.stop_node(name)
        await fed.start_node(name, fed.settings(name, policy))


async def reach_round(fed: Federation, run: str, round: int) -> None:
    """Wait until a run has reported a round."""
    async for event in fed.caller.events(run):
        if (event.round or 0) >= round:
            return
    raise AssertionError((await fed.view(run)).cause)


async def visit_states(fed: Federation, kind: str) -> AsyncIterator[tuple[str, str]]:
    """Bring runs into each state in turn, and yield the state and the run while it lasts."""
    table = fed.hub.runs.table
    done = await submit(fed, kind, "done")
    assert (view := await fed.end(done)).status == "completed", view.cause
    yield "done", done

    if kind != "analysis":  # a query has too few rounds to be caught in the act
        running = await submit(fed, kind, "long", rounds=100_000)
        await reach_round(fed, running, 2)
        yield "running", running
        await fed.caller.ask(api.StopRun(running), api.Done)
        yield "stopped", running
        failing = await submit(fed, kind, "doomed", rounds=100_000)
        await reach_round(fed, failing, 2)
        fed.hub.runs.running._time_out(failing)
        yield "failed", failing

    await restart(fed, replace(POLICY, approval="manual"), "node-1")
    waiting = await submit(fed, kind, "unapproved")
    await fed.until(lambda: sum(s.reason.startswith("hansa approve") or s.answer == "accepted" for s in table.seats(waiting))
                    == len(table.seats(waiting)))  # fmt: skip
    yield "waiting", waiting
    await fed.caller.ask(api.StopRun(waiting), api.Done)
    yield "withdrawn", waiting

    await restart(fed, replace(POLICY, protocols=("fedsgd",)), *fed.nodes)
    refused = await submit(fed, kind, "unwanted")
    await fed.end(refused)
    yield "refused", refused

    with patch.object(type(fed.hub.runs), "_begin_next", lambda *_: None):  # as if no run slot were free
        yield "queued", await submit(fed, kind, "later")
