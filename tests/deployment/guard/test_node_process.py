"""What the main process of a real ``hansa node`` has loaded once it has done its job."""

import asyncio
import json
import sys

import numpy as np
import pytest

from hansa.deployment.store.tables.health_reports import HealthTable
from hansa.deployment.wire import api
from hansa.deployment.worker.data.binding import Binding
from tests.deployment.federation import DATA, drive
from tests.deployment.table_sites import start_sites

pytestmark = [pytest.mark.slow, pytest.mark.essential]

RECORDING_HANSA = """
import json, runpy, sys
try:
    runpy.run_module("hansa", run_name="__main__")
finally:
    with open("modules.json", "w") as file:
        json.dump({name: vars(module).get("__file__") for name, module in list(sys.modules.items())}, file)
"""
PLAN = """
protocol = { name = "fedavg", rounds = 2, cohort = 3, quorum = 1.0 }
learner = { name = "softmax" }
"""
UNWANTED = (
    "hansa.deployment.hub", "hansa.deployment.daemon.hub", "hansa.data.readers", "hansa.data.sources", "hansa.learners",
    "hansa.fleet", "hansa.horizontal", "hansa.vertical", "hansa.analytics", "hansa.simulation",
    "duckdb", "pyarrow", "pandas", "sklearn", "torch",
)  # fmt: skip


async def start_hansa(folder, *arguments):
    return await asyncio.create_subprocess_exec(sys.executable, "-c", RECORDING_HANSA, *arguments, cwd=folder)


def test_node_loads_no_hub_reader_learner_or_fleet(tmp_path):
    table = tmp_path / "rows.csv"
    table.write_text("x,y\n" + "".join(f"{x:.3f},{int(x > 0)}\n" for x in np.random.default_rng(0).normal(size=200)))
    source = f"csv:{table}?target=y"

    async def scenario():
        async with start_sites(tmp_path, {"north": Binding(source), "south": Binding(source)}) as fed:
            invited = await fed.caller.ask(api.Invite("clinic"), api.Invited)
            (tmp_path / "invitation").write_text(invited.token)
            options = ("--join", "invitation", "--data", f"{DATA}={source}", "--allow", "operator/operator")
            node = await start_hansa(tmp_path, "node", "--home", "clinic", *options)
            try:
                await fed.until(lambda: HealthTable(fed.hub.database).all() or node.returncode is not None)
                assert node.returncode is None

                run = await fed.submit(PLAN)
                await fed.until(fed.hub.runs.count_unapproved)
                approval = await start_hansa(tmp_path, "approve", run, "--home", "clinic")
                assert await approval.wait() == 0

                view = await fed.end(run)
                assert view.status == "completed", view.cause
                assert {seat.host: seat.answer for seat in fed.hub.runs.table.seats(run)}["clinic"] == "accepted"
            finally:
                if node.returncode is None:
                    node.terminate()
                await node.wait()

    drive(scenario(), patience=600)

    # The node has ended last, so the record is its own. Importing a module also imports its packages.
    loaded = json.loads((tmp_path / "modules.json").read_text())
    assert "hansa.deployment.daemon.node" in loaded
    assert not loaded.keys() & set(UNWANTED)
