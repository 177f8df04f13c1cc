"""On nodes as in a simulation, a script knows its rounds, has the global model after ``send``, and keeps the final one."""

import sys

import pytest
from safetensors.numpy import load_file

pytest.importorskip("grpc")

import hansa as hs
from tests.config.project_files import write
from tests.deployment.bundles.projects import PLAN, finish, review, start, submit
from tests.deployment.federation import drive

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")]

TRAIN = """
import os, sys
import numpy as np
from hansa import client
model = {"w": np.zeros(1, np.float32)}
for task in client.rounds(model):
    model["w"] += float(os.environ["HANSA_DATA"][1:])
    client.send(model, examples=1)
    print(f"{task.round}/{sys.argv[1]}: {model['w'][0]:.2f}", file=open("history", "a"), flush=True)
"""


def test_nodes_and_simulation_leave_the_same_output(tmp_path):
    plan = PLAN.replace('initial = "model:build"', 'args = ["{rounds}"]')
    project = write(tmp_path / "project", {"train.py": TRAIN, "plan.toml": plan})

    async def scenario():
        async with start(tmp_path) as fed:
            run = await submit(fed, project)
            await review(fed, run)
            await finish(fed, run)

    hs.simulate(project / "plan.toml", folder=tmp_path / "run")
    drive(scenario(), patience=300.0)

    outputs = [*tmp_path.glob("run/logs/*.output"), *tmp_path.glob("homes/*/logs/*/*.output")]
    assert len(outputs) == 4
    for output in outputs:
        assert (output / "history").read_text().splitlines() == ["1/2: 2.00", "2/2: 4.00"]
        assert load_file(output / "federated.safetensors")["w"] == pytest.approx([4], abs=1e-3)
