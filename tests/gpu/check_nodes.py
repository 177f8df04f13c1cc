"""A user's script on new nodes, inside their sandbox. The owners enable bundles, and do nothing about the GPU."""

import re
import shutil
import sys

import numpy as np
import pytest
import tomlkit
import torch
from safetensors.numpy import load_file

from hansa.config.sandbox import find_sandbox_problem
from tests.gpu import site_script
from tests.gpu.device import DEVICE, IS_EMULATED
from tests.gpu.federation import Federation
from tests.gpu.runs import X, Y

SITES = {"north": slice(0, 12), "south": slice(12, 19), "west": slice(19, 24)}
ROUNDS = 2
PLAN = {
    "name": "gpu",
    "code": ".",
    "protocol": {"name": "fedavg", "rounds": ROUNDS},
    "aggregation": [{"name": "clip", "clip_norm": 10.0}, {"name": "secure_sum"}],
    "data": {"source": "site:", "sites": {site: {"path": f"../{site}.npz"} for site in SITES}},
}


@pytest.fixture
def federation(tmp_path):
    federation = Federation(tmp_path)
    yield federation

    federation.stop()
    sys.stdout.write(federation.describe_logs())  # pytest shows it if the test has failed


def train_on_cpu():
    """Return the weights of FedAvg in a plain loop."""
    x, y = torch.tensor(X, dtype=torch.float32), torch.tensor(Y)
    model = site_script.make_network()
    weights = {name: tensor.clone() for name, tensor in model.state_dict().items()}

    for _ in range(ROUNDS):
        mean = dict.fromkeys(weights, 0.0)
        for rows in SITES.values():
            model.load_state_dict(weights)
            site_script.train(model, x[rows], y[rows])
            for name, tensor in model.state_dict().items():
                mean[name] += tensor * len(y[rows]) / len(y)
        weights = mean

    return weights


def write_project(folder, device):
    for site, rows in SITES.items():
        np.savez(folder / f"{site}.npz", x=X[rows].astype(np.float32), y=Y[rows])

    project = folder / "project"
    project.mkdir()
    shutil.copy(site_script.__file__, project / "train.py")
    learner = {"name": "script", "program": "train.py", "args": [device, str(project / "plan.toml")]}
    (project / "plan.toml").write_text(tomlkit.dumps(PLAN | {"learner": learner}))


def enable_bundles(file):
    settings = tomlkit.parse(file.read_text())
    settings.setdefault("bundles", {})["enabled"] = True
    if find_sandbox_problem():  # the GPU can still be tested
        settings["bundles"]["launcher"] = {"command": ["{python}", "{entry}"]}
    file.write_text(tomlkit.dumps(settings))


@pytest.mark.real_gpu
def test_script_trains_on_the_gpu_inside_the_sandbox(federation, tmp_path):
    device = "cpu" if IS_EMULATED else DEVICE  # the script's process has no emulated device
    write_project(tmp_path, device)

    federation.open({site: f"site:{tmp_path / site}.npz" for site in SITES})
    for site in SITES:
        enable_bundles(tmp_path / site / "node.toml")
    run = federation.submit("project/plan.toml", list(SITES))

    trained = load_file(run / "model.safetensors")
    for name, expected in train_on_cpu().items():
        np.testing.assert_allclose(trained[name], expected, atol=1e-4, err_msg=name)

    problem = find_sandbox_problem()
    for site in SITES:
        output = "".join(log.read_text(errors="replace") for log in (tmp_path / site).rglob("*.log"))
        reports = re.findall(r"trained on (\w+), (\w+)", output)
        assert reports == [(device, "unconfined" if problem else "confined")] * ROUNDS, site

    if problem:
        pytest.skip(f"the script trained correctly on {device}, but without a sandbox: {problem}")
