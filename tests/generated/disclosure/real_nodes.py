"""Starts hospitals as nodes that read CSV files, and asks them queries."""

import contextlib
from dataclasses import replace

import numpy as np

import hansa as hs
from hansa.analytics import Answer
from hansa.core.message import decode
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.wire.worker_messages import Result
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from tests.deployment.federation import DATA, federation, rename_parties
from tests.generated.disclosure.hospitals import POLICY, change_rules, make_plan


def make_policy(approval="automatic", **rules):
    return change_rules(replace(POLICY, approval=approval), **rules)


@contextlib.asynccontextmanager
async def start_hospitals(folder, tables, policy, **options):
    """Yield a federation whose nodes each bind one of the tables as a CSV file."""
    # These rows only name the parties, since each node reads its own file.
    placeholder = hs.data.arrays(np.zeros((30, 1)), np.arange(30) % 2).partition(hs.data.IID(), parties=len(tables))
    async with federation(folder / "homes", rename_parties(placeholder, list(tables)), start=[]) as fed:
        for site, table in tables.items():
            table.to_csv(folder / f"{site}.csv", index=False)
            binding = Binding(f"csv:{folder / site}.csv", options={"target": "died", **options})
            fed.workers[site] = InlineWorkers(load_serialized)
            await fed.start_node(site, NodeSettings(data={DATA: binding}, policy=policy))
        yield fed


async def ask_nodes(fed, query):
    """Return the answer. The owners accept a query that is held because it nearly equals an earlier one."""
    run = await fed.submit(make_plan(query).to_toml())

    def approve_until_ended():
        for node in fed.nodes.values():
            if node.runs.state(run) == "pending":
                node.offers.approve(run)
        return fed.hub.runs.table.get(run).status in ("completed", "failed", "stopped")

    await fed.until(approve_until_ended)
    return await read_answer(fed, run)


async def read_answer(fed, run):
    """Return the answer, or the cause of the failure as the submitter sees it."""
    view = await fed.end(run)
    if view.status != "completed":
        return view.cause

    body = fed.hub.runs.table.get(run).result
    frame = body.inline if body.inline is not None else bytes(fed.hub.spool.map(body.blob))
    return decode(decode(frame, Result).frame, Answer)
