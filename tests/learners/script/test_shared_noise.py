"""A script and a bundled model take the steps of a trusted curator when the sites share their noise."""

import sys
from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.dp import noise_share
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from tests.config.project_files import write
from tests.deployment.bundles.projects import ENABLED, finish, review, submit
from tests.deployment.federation import DATA, drive, federation
from tests.horizontal.engine.shared_noise import CLIP_NORM, MOMENTUM, RATE, make_data, make_rows, train_as_curator

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")]

SIZES = (15, 45)
MODEL = """
import torch
def build():
    model = torch.nn.Linear(3, 2)
    for parameter in model.parameters():
        torch.nn.init.constant_(parameter, 0.1)
    return model
"""
TRAIN = """
import os, pathlib, numpy as np, torch
from hansa import client
from model import build

model = build()
rows = np.load(os.environ["HANSA_DATA"])
dataset = torch.utils.data.TensorDataset(torch.tensor(rows["x"]), torch.tensor(rows["y"]))
parameters = list(model.parameters())[:: 1 if len(dataset) < 20 else -1]
crashed = pathlib.Path({marker!r})
for task in client.rounds(model):
    optimizer = torch.optim.SGD(parameters, {rate}, momentum={momentum})
    optimizer, loader = client.make_private(model, optimizer, torch.utils.data.DataLoader(dataset, 10))
    for step, (x, y) in enumerate(loader):
        if (task.round, step, len(dataset)) == (2, 2, 45) and not crashed.exists():
            crashed.touch()
            os._exit(1)
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
    client.send(model, examples=len(dataset))
"""
LEARNERS = {
    "script": f"""name = "script"
        program = "train.py"
        initial = "model:build"
        dp_sgd = {{ sample_rate = 1.0, steps = 3, max_grad_norm = {CLIP_NORM} }}""",
    "bundled": f"""name = "torch"
        model = "model:build"
        batch_size = 100
        epochs = 3
        optimizer = {{ name = "sgd", learning_rate = {RATE}, momentum = {MOMENTUM} }}
        dp_sgd = {{ max_grad_norm = {CLIP_NORM} }}""",
}
PLAN = """
code = "."
protocol = {{ name = "fedavg", rounds = 2, cohort = 2, quorum = 1.0 }}
privacy = {{ epsilon = 3, unit = "example", noise = "shared" }}
{data}
[learner]
{learner}
"""


@pytest.fixture(autouse=True)
def without_noise(monkeypatch):
    monkeypatch.setattr(noise_share, "discrete_gaussian", lambda key, size, variance: 0)


def write_project(tmp_path, kind):
    x, y = make_rows(sum(SIZES))
    np.savez(tmp_path / "node-0.npz", x=x[: SIZES[0]], y=y[: SIZES[0]])
    np.savez(tmp_path / "node-1.npz", x=x[SIZES[0] :], y=y[SIZES[0] :])

    data = (
        f'data = {{ source = "npz:{tmp_path}/node-0.npz", partition = "iid", parties = 2 }}'
        if kind == "bundled"
        else ""
    )
    files = {"model.py": MODEL, "plan.toml": PLAN.format(learner=LEARNERS[kind], data=data)}
    if kind == "script":
        files["train.py"] = TRAIN.format(rate=RATE, momentum=MOMENTUM, marker=str(tmp_path / "crashed"))
    return write(tmp_path / "project", files)


def assert_equals_curator(model):
    expected = train_as_curator(np.full((2, 3), 0.1), np.full(2, 0.1), *make_rows(sum(SIZES)), rounds=2, steps=3)
    np.testing.assert_allclose(np.r_[model["weight"].ravel(), model["bias"]], expected, atol=2e-4)


def test_bundled_model_in_a_simulation(tmp_path):
    plan = hs.Plan.load(write_project(tmp_path, "bundled") / "plan.toml")
    assert_equals_curator(hs.simulate(plan, make_data(SIZES), progress=False).params)


@pytest.mark.parametrize("kind", [pytest.param("script", marks=pytest.mark.essential), "bundled"])
def test_on_nodes_where_a_script_also_dies_in_mid_round(tmp_path, kind):
    project = write_project(tmp_path, kind)
    data = make_data(SIZES)

    async def scenario():
        async with federation(tmp_path / "homes", data, start=()) as fed:
            await fed.stop_hub()
            await fed.start_hub(replace(fed.hub_settings, data={}))
            for name in fed.names:
                settings = replace(fed.settings(name), bundles=ENABLED)
                if kind == "script":
                    fed.workers[name] = InlineWorkers(load_serialized)
                    settings = replace(settings, data={DATA: Binding(f"site:{tmp_path / name}.npz")})
                await fed.start_node(name, settings)

            run = await submit(fed, project)
            await review(fed, run)
            return await finish(fed, run)

    assert_equals_curator(drive(scenario(), patience=300))
    assert (tmp_path / "crashed").exists() == (kind == "script")
