"""Only queries without code share a process, and only on one data set. A process forgets the rows of each run."""

import asyncio
import os

import pytest

from hansa.deployment.wire.worker_messages import Ready, Sent
from hansa.deployment.worker import process, reuse
from hansa.deployment.worker.process import Workers
from tests.deployment.worker.subprocesses import ROOT, Collector, has_exited, run, setup

pytestmark = pytest.mark.slow

QUERY = 'protocol = { name = "analysis", query = { name = "statistics", columns = ["age"] } }'
TRAINING = 'name = "analysis"\nprotocol = { name = "fedavg", rounds = 1, cohort = 2 }\nlearner = { name = "softmax" }'

# The workers import this module. It logs the number of tables in memory whenever one of them confirms a reset.
OBSERVER = """
import gc, pathlib
import numpy as np
from hansa.core.table import Table
from hansa.deployment.worker import pipe

def write_reset(writer, confirm=pipe.write_reset):
    with open(pathlib.Path(__file__).with_name("tables"), "a") as log:
        print(sum(type(each) is Table for each in gc.get_objects()), file=log)
    confirm(writer)

def rows():
    return np.zeros((9, 1), np.float32), np.arange(9) % 2

pipe.write_reset = write_reset
"""


class Site:
    """A pool that takes each run through the steps of a node."""

    def __init__(self, folder):
        self.folder = folder
        (folder / "observer.py").write_text(OBSERVER)
        path = os.pathsep.join([str(folder), str(ROOT / "src")])
        self.workers = Workers(modules=["observer"], environment={"PYTHONPATH": path}, spares=0)
        self.examples = 0

    def bind(self, name="a", rows=20):
        path = self.folder / f"{name}.csv"
        path.write_text("age,ill\n" + "".join(f"{age},{age % 2}\n" for age in range(rows)))
        return {"source": f"csv:{path}?target=ill", "test": 0.0}

    async def start(self, plan, data, code=(), until=Ready, **changes):
        described = await self.workers.describe(plan, code)
        if data:
            await self.workers.measure({**data, "@plan": [plan, list(code)]})

        collector = Collector()
        party_setup = setup(self.folder / "spool", plan=described.plan, data=data, code=code, cpu=1000.0, **changes)
        worker = await self.workers.start(party_setup, collector)
        await collector.until(until)
        self.examples = (await collector.until(Ready)).examples
        return worker

    async def complete(self, plan, data, **changes):
        """Start and stop a run, and return its process ID."""
        worker = await self.start(plan, data, **changes)
        await worker.stop()
        return worker.pid


def test_only_queries_without_code_share_a_process(tmp_path, monkeypatch):
    monkeypatch.setattr(process, "_RESET_TIMEOUT", 60.0)
    monkeypatch.setattr(process, "_MAX_USED_CHILDREN", 10)
    site = Site(tmp_path)

    async def check_reuse():
        first = await site.start(QUERY, site.bind())
        await first.stop()

        # The next run reads the rows again. A policy may allow code that the plan does not name.
        second = await site.start(QUERY.replace("age", "ill"), site.bind(rows=30), code=("observer:*",))
        assert (second.pid, site.examples) == (first.pid, 30)

        # The handle of the earlier run has no power over the process any more.
        first.signed(b"")
        await first.stop()
        await second.stop()
        assert await site.complete(QUERY, site.bind()) == first.pid
        assert (tmp_path / "tables").read_text().split() == ["0", "0", "0"]
        return first.pid

    async def check_fresh_processes(reused):
        assert await site.complete(QUERY, site.bind("other")) != reused

        for plan, data, changes in [
            (QUERY, site.bind(), {"memory": 1 << 40}),
            (QUERY.replace("age", "0"), {"source": "python:observer:rows"}, {}),
            (TRAINING, site.bind(), {"code": ("observer:*",)}),
        ]:
            pid = await site.complete(plan, data, **changes)
            assert pid != reused and has_exited(pid)

    async def check_ends():
        # A server that still waits for its parties is interrupted.
        pid = await site.complete(QUERY, {}, party="server", role="server", until=Sent)
        assert has_exited(pid)

        monkeypatch.setattr(reuse, "MAX_RUNS", 2)
        pids = [await site.complete(QUERY, site.bind("third")) for _ in range(3)]
        assert pids[0] == pids[1] != pids[2]

        monkeypatch.setattr(reuse, "MAX_IDLE_SECONDS", 0.0)
        pid = await site.complete(QUERY, site.bind("fourth"))
        assert await asyncio.to_thread(has_exited, pid)

    async def test(workers):
        await check_fresh_processes(await check_reuse())
        await check_ends()

    run(test, site.workers)
