"""Nodes with one slot, and runs that wait for an owner's approval."""

from dataclasses import replace

from hansa.deployment.machine.settings import NodeLimits
from hansa.deployment.wire.reasons import OnStandby
from tests.deployment.federation import ANYTHING
from tests.deployment.hub.runs import FEDAVG

ONE_SLOT, MANUAL = NodeLimits(max_concurrent_runs=1), replace(ANYTHING, approval="manual")
ONE_ROUND = FEDAVG.replace("rounds = 3", "rounds = 1")
OTHERS = ("node-0", "node-1")


def stands_by(node, run):
    """Return whether a node is on standby. Its state alone does not say, since it is the same while the data loads."""
    return any(row.run == run and isinstance(row.code, OnStandby) for row in node.runs.all(("approved",)))


async def submit_unapproved(fed, plan, **fields):
    """Submit a run that node-0 and node-1 accept, and that waits for the owner of node-2."""
    run = await fed.submit(plan, **fields)
    await fed.until(lambda: all(stands_by(fed.nodes[name], run) for name in OTHERS), "both stand by")
    return run


async def ask_owner_of_third(fed, policy=MANUAL):
    return await fed.start_node("node-2", fed.settings("node-2", policy))
