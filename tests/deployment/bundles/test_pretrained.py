"""A script finds the plan's checkpoints and its site's folder, in a rehearsal and in a node's sandbox alike."""

import json
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest
from huggingface_hub import constants
from safetensors.numpy import save_file

import hansa as hs
from hansa.config.sandbox import find_sandbox_problem
from hansa.deployment.bundles.settings import BundleSettings
from hansa.deployment.worker.data.binding import Binding
from hansa.errors import ProgramFailed
from hansa.simulation.simulate import try_simulate
from tests.config.project_files import write
from tests.deployment.bundles.projects import FEDAVG, finish, review, start, submit
from tests.deployment.federation import ANYTHING, DATA, drive

pytestmark = pytest.mark.slow

ASKS_OWNER = replace(ANYTHING, approval="manual", allow_checkpoints=True)
PRETRAINED = np.array([1.0, -2.0, 0.5], np.float32)
TARGETS = {"node-0": [[0, 1, 2]], "node-1": [[3, 1, 0], [2, 2, 5], [1, 0, 0]]}
LINE = '"lab/tiny" = ""'
TRAIN = """
import json, os
import numpy as np
from huggingface_hub import hf_hub_download
from safetensors.numpy import load_file
from hansa import client

file = hf_hub_download("lab/tiny", "model.safetensors")
model = load_file(file)
targets = np.array(json.load(open(os.environ["HANSA_DATA"] + "/targets.json")), np.float32)
for task in client.rounds(model):
    model["w"] -= 0.3 * (model["w"] - targets).mean(axis=0)
    client.send(model, examples=len(targets))
"""
CHECK_CONFINED = """
assert not os.access(file, os.W_OK)
assert os.listdir(os.environ["HF_HUB_CACHE"]) == ["models--lab--tiny"]
assert not os.path.exists(os.environ["HF_HOME"] + "/hub")
"""


@pytest.fixture
def bubblewrap():
    if problem := find_sandbox_problem():
        pytest.skip(problem)


@pytest.fixture
def warned(monkeypatch):
    log = Mock()
    monkeypatch.setattr("hansa.learners.script.unlisted_models._log", log)
    monkeypatch.setattr("hansa.learners.script.unlisted_models._warned", set())
    return log.warning


@pytest.fixture(autouse=True)
def cached_model(tmp_path, monkeypatch):
    commit = "0" * 40
    model = write(tmp_path / "hf/hub/models--lab--tiny", {"refs/main": commit, f"snapshots/{commit}/config.json": "{}"})
    save_file({"w": PRETRAINED}, model / "snapshots" / commit / "model.safetensors")
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    monkeypatch.setenv("HANSA_CACHE", str(tmp_path / "cache"))
    monkeypatch.delenv("HF_HUB_CACHE", raising=False)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(model.parent))  # the library has read the variables already


def write_project(tmp_path, *, tables="", script=TRAIN):
    write(tmp_path, {f"{site}/targets.json": json.dumps(rows) for site, rows in TARGETS.items()})
    plan = f"""{FEDAVG}learner = {{ name = "script", program = "train.py" }}
    data = {{ source = "folder:", sites = {{ node-0.path = "../node-0", node-1.path = "../node-1" }} }}
    {tables}"""
    return write(tmp_path / "project", {"train.py": script, "plan.toml": plan})


def test_fine_tuning_in_the_sandbox_equals_plain_fedavg(bubblewrap, tmp_path, warned):
    script = TRAIN.replace("for task", f"{CHECK_CONFINED}for task")
    project = write_project(tmp_path, tables=f"[checkpoints]\n{LINE}", script=script)

    expected = PRETRAINED
    for _ in range(2):
        local_models = [expected - 0.3 * (expected - rows).mean(axis=0) for rows in TARGETS.values()]
        expected = np.average(local_models, axis=0, weights=[len(rows) for rows in TARGETS.values()])

    async def scenario():
        async with start(tmp_path, BundleSettings(enabled=True)) as fed:
            for name, node in fed.nodes.items():
                node.settings = replace(
                    node.settings, data={DATA: Binding(f"folder:{tmp_path / name}", classes=("a", "b"))}
                )
                node.settings = replace(node.settings, policy=ASKS_OWNER)
            run = await submit(fed, project)
            await review(fed, run)
            return await finish(fed, run)

    np.testing.assert_allclose(hs.simulate(project / "plan.toml").params["w"], expected, atol=1e-6)
    np.testing.assert_allclose(drive(scenario(), patience=300.0)["w"], expected, atol=1e-6)
    assert not warned.called


def test_rehearsal_fails_with_the_line_to_add(bubblewrap, tmp_path):
    with pytest.raises(ProgramFailed, match=LINE):
        try_simulate(write_project(tmp_path) / "plan.toml")


def test_unconfined_simulation_completes_with_one_warning(tmp_path, warned):
    tables = '[simulation.programs.train]\ncommand = ["python", "{entry}"]'
    hs.simulate(write_project(tmp_path, tables=tables) / "plan.toml")
    assert warned.call_count == 1 and LINE in str(warned.call_args)
