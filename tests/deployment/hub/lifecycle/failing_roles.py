"""Plans that cannot do without a certain role, and ways to make that role fail."""

import contextlib

import numpy as np

import hansa as hs
from hansa.core.protocol import Withdraw
from hansa.deployment.machine.settings import NodeLimits
from hansa.deployment.wire.worker_messages import Lost, Sent
from hansa.deployment.worker.inline import InlineWorker
from hansa.deployment.worker.party import DeployedParty
from hansa.errors import RunError
from hansa.testing import loopback
from tests.deployment.federation import PLAN, federation, iris

PATIENCE = 60.0
"""Far below the plans' deadline of 600 s."""
SECURE = '[[aggregation]]\nname = "clip"\nclip_norm = 1.0\n[[aggregation]]\nname = "{}"\n'
SYNCHRONOUS = PLAN.format(name="fedavg").replace("rounds = 3", "rounds = 50")
ALL_NEEDED = SYNCHRONOUS.replace("cohort = 4", "cohort = 4\nquorum = 1.0")
EDGES = PLAN.format(name="hierarchical").replace("cohort = 4", "edges = 2\ncohort = 2\nedge_quorum = 0.5")
VERTICAL = {"guest": ("node-0",), "host": ("node-1", "node-2")}
CASES = {  # the plan, the nodes of its roles, the party that fails, and its node
    "client": (ALL_NEEDED, {}, "node-1", "node-1"),
    "client under SecAgg": (ALL_NEEDED + SECURE.format("secure_sum"), {}, "node-1", "node-1"),
    "server": (SYNCHRONOUS, {"server": ("node-3",), "client": tuple(iris().names)}, "server", "node-3"),
    "second server": (SYNCHRONOUS + SECURE.format("two_server_sum"), {"second_server": ("node-3",), "client": tuple(iris().names)}, "second_server", "node-3"),
    "edge": (EDGES.replace("0.5", "1.0"), {"edge-1": ("node-3",), "client": tuple(iris().names)}, "edge-1", "node-3"),
    "guest": ('[protocol]\nname = "secureboost"', VERTICAL, "guest", "node-0"),
    "host": ('[protocol]\nname = "secureboost"', VERTICAL, "node-2", "node-2"),
    "dealer": ('[protocol]\nname = "mpc_regression"', {**VERTICAL, "dealer": ("node-3",)}, "dealer", "node-3"),
    "arbiter": ('[protocol]\nname = "vertical_regression"\nsecurity_level = "toy"', {**VERTICAL, "coordinator": ("node-3",)}, "coordinator", "node-3"),
}  # fmt: skip


@contextlib.asynccontextmanager
async def deploy(folder, vertical):
    """Yield four nodes with one run slot each, and with the rows or the columns of a table."""
    async with federation(folder, limits=NodeLimits(max_concurrent_runs=1), start=[]) as fed:
        rng = np.random.default_rng(0)
        for number, name in enumerate(fed.names):
            if vertical:
                labels = rng.integers(2, size=200) if number == 0 else None
                table = hs.data.arrays(rng.normal(size=(200, 2)), labels, ids=np.arange(200))
                fed.workers[name] = loopback._Workers(hs.data.Columns({name: table}), 0)
            await fed.start_node(name)
        yield fed


def sabotage(monkeypatch, party, how):
    """Make a party raise, die or hang at each of its sends, except a withdrawal."""
    send, report = DeployedParty.send, InlineWorker._report

    async def raise_error(self, to, message):
        if self.name == party and not isinstance(message, Withdraw):
            raise RunError("its disk caught fire")
        await send(self, to, message)

    def stop_reporting(self, message):
        if isinstance(message, Sent) and self._party.name == party:
            if how == "is killed":
                report(self, Lost("it was killed by SIGKILL"))
            self._receive = None
        report(self, message)

    if how == "raises":
        monkeypatch.setattr(DeployedParty, "send", raise_error)
    else:
        monkeypatch.setattr(InlineWorker, "_report", stop_reporting)
