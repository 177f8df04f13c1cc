"""A bundle's script uses NVFlare's names, or DP-SGD, on nodes."""

import pytest

from hansa.plan import Plan
from tests.config.project_files import write
from tests.deployment.bundles.projects import FEDAVG, finish, review, start, submit
from tests.deployment.federation import drive
from tests.learners.script.scripts import SCRIPT

pytestmark = pytest.mark.slow


def run_on_nodes(tmp_path, project):
    """Return the run's model, and a node's description of the plan."""
    results = []

    async def scenario():
        async with start(tmp_path) as fed:
            run = await submit(fed, project)
            await review(fed, run)
            description = str(fed.nodes["node-0"].runs.described(run))
            results.extend([await finish(fed, run), description])

    drive(scenario(), patience=600)
    return results


def test_nvflare_script_runs_unchanged(tmp_path):
    learner = (
        'name = "script", program = "client.py", args = ["--epochs", "2"], initial = "model:build", nvflare = true'
    )
    files = {
        "plan.toml": f"{FEDAVG}learner = {{ {learner} }}",
        "client.py": SCRIPT.replace("k = int(", "k = 1 + int("),  # these nodes count from 0
        "model.py": "import numpy\ndef build():\n    return {'numpy_key': numpy.zeros(1)}\n",
    }
    model, _ = run_on_nodes(tmp_path, write(tmp_path / "project", files))
    assert model["numpy_key"] == pytest.approx([20 / 3])


PRIVATE_PLAN = f"""{FEDAVG}
learner = {{ name = "script", program = "train.py", initial = "model:build", dp_sgd = {{ sample_rate = 0.5 }} }}
privacy = {{ epsilon = 3.0, delta = 1e-5, unit = "example" }}
"""
PRIVATE_SCRIPT = """
import torch
from hansa import client
model = torch.nn.Linear(4000, 1, bias=False)
loader = torch.utils.data.DataLoader(torch.zeros(20, 4000))
optimizer, loader = client.make_private(model, torch.optim.SGD(model.parameters(), 1.0), loader)
for task in client.rounds(model):
    torch.manual_seed(0)
    for x in loader:
        model(x).mean().backward()
        optimizer.step()
    client.send(model, examples=20)
"""


def test_nodes_add_independent_noise_of_the_accounted_scale(tmp_path):
    build = "import numpy\ndef build():\n    return {'weight': numpy.zeros((1, 4000), 'float32')}\n"
    project = write(tmp_path / "project", {"plan.toml": PRIVATE_PLAN, "train.py": PRIVATE_SCRIPT, "model.py": build})
    model, description = run_on_nodes(tmp_path, project)

    # All gradients are 0. What remains is the noise of 4 steps, divided by the batch size 10 and averaged over 2 nodes.
    multiplier = Plan.load(project / "plan.toml").learner.privacy_event(20).multiplier
    assert model["weight"].std() == pytest.approx(multiplier * (4 / 2) ** 0.5 / 10, rel=0.08)
    assert "relies on the approved code" in description
