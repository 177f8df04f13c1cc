"""A project with a code bundle, and the steps that take it from submission to the end of its run."""

import contextlib
import tempfile
from dataclasses import replace
from pathlib import Path

from hansa.config.programs import Program
from hansa.config.sandbox import find_sandbox_problem
from hansa.deployment.bundles.review import build_review, find_pending_bundle
from hansa.deployment.bundles.settings import BundleSettings
from hansa.deployment.wire import api
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from tests.cli.submission import load_submission
from tests.config.project_files import write
from tests.deployment.federation import DATA, TWO, federation

ENABLED = BundleSettings(enabled=True, launcher=Program(("{python}", "{entry}")))
CONFINED_IF_POSSIBLE = ENABLED if find_sandbox_problem() else BundleSettings(enabled=True)
FEDAVG = 'code = "."\nseed = 7\nprotocol = { name = "fedavg", rounds = 2, cohort = 2, quorum = 1.0 }\n'
PLAN = f"""{FEDAVG}learner = {{ name = "script", program = "train.py", initial = "model:build" }}
data = {{ source = "site:", sites = {{ node-0 = {{ path = "/1" }}, node-1 = {{ path = "/3" }} }} }}
"""
MODEL = """
import os, numpy as np
if os.path.isdir(os.path.dirname({marker!r})):  # the sandbox of a simulation hides the folder
    with open({marker!r}, "a") as marker:
        print(os.environ.get("HANSA_PARTY", "this process"), file=marker)
STEP = {step}
def build():
    return {{"w": np.zeros(1, np.float32)}}
"""
TRAIN = """
import os, model
from hansa import client
open("leftover", "x").close()
while task := client.receive():
    client.send({"w": task.tensors["w"] + model.STEP * float(os.environ["HANSA_DATA"][1:])}, examples=1)
"""


def write_project(tmp_path, step=1, plan=PLAN):
    model = MODEL.format(marker=str(tmp_path / "marker"), step=step)
    return write(tmp_path / "project", {"model.py": model, "train.py": TRAIN, "plan.toml": plan})


async def submit(fed, project, *overrides, by=None, swap=None):
    with tempfile.TemporaryDirectory() as scratch:
        text, _, _, files = load_submission(project / "plan.toml", overrides, scratch=Path(scratch))
        if swap is not None:
            files["code"].write_bytes(swap)
        return (await (by or fed.caller).submit(api.Submit(text, data=DATA), files)).run


@contextlib.asynccontextmanager
async def start(tmp_path, bundles=ENABLED, **options):
    async with federation(tmp_path / "homes", TWO, start=(), **options) as fed:
        await fed.stop_hub()
        await fed.start_hub(replace(fed.hub_settings, data={}))
        for name, path in zip(fed.names, "13", strict=True):
            fed.workers[name] = InlineWorkers(load_serialized)
            await fed.start_node(
                name, replace(fed.settings(name), data={DATA: Binding(f"site:/{path}")}, bundles=bundles)
            )
        yield fed


async def review(fed, run):
    await fed.until(lambda: all(node.runs.state(run) == "pending" for node in fed.nodes.values()), "the run is pending")
    node = fed.nodes[fed.names[0]]
    return build_review(
        find_pending_bundle(node.settings.bundles, node.runs, run, lambda *_: node.settings.policy.allowed_imports)
    )


async def finish(fed, run):
    for node in fed.nodes.values():
        if node.runs.state(run) == "pending":
            node.offers.approve(run)
    view = await fed.end(run)
    assert view.status == "completed", view.cause
    return fed.model(run)
