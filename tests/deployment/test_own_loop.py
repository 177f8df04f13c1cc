"""A user's own loop over a hub and three nodes behind secure aggregation, with a worker and a node crashing."""

from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.deployment.machine.settings import HubPolicy, HubSettings, NodeSettings
from hansa.deployment.worker.data.binding import Binding
from tests.deployment.federation import ANYTHING, DATA, drive, federation, iris
from tests.learners import loop_programs as programs

pytestmark = pytest.mark.slow

CODE = (f"{programs.__name__}:*",)


def test_state_survives_crashes_of_a_worker_and_a_node(tmp_path, monkeypatch, request):
    monkeypatch.setenv("PYTHONPATH", str(request.config.rootpath), prepend=":")
    learner = hs.learners.TorchLoop(model=programs.make_convnet, train=programs.train_with_state)
    plan = hs.Plan(hs.FedAvg(rounds=4, cohort=3, quorum=1.0), learner, hs.clip(5.0) | hs.secure_sum())
    names, trap = iris(3).names, tmp_path / "trap"
    options = {name: {"rows": 4 * (i + 1), "trap": "" if i else str(trap)} for i, name in enumerate(names)}
    expected = hs.simulate(plan, hs.data.local(options, loader=programs.load_in_worker), workers=1)
    trap.touch()

    def make_settings(name):
        binding = Binding(f"loader:{programs.__name__}:load_in_worker", options=options[name])
        return NodeSettings(data={DATA: binding}, policy=replace(ANYTHING, allowed_imports=CODE))

    async def scenario():
        hub = HubSettings(policy=HubPolicy(allowed_imports=CODE))
        async with federation(tmp_path / "homes", iris(3), processes=True, start=(), hub=hub) as fed:
            await fed.stop_hub()
            await fed.start_hub(hub)  # without the central test set
            for name in names:
                await fed.start_node(name, make_settings(name))
            run = await fed.submit(plan.to_toml())
            await fed.until(lambda: any((tmp_path / "homes" / names[1]).rglob("round-3")), "a node has trained round 3")
            await fed.stop_node(names[1], crash=True)
            await fed.start_node(names[1], make_settings(names[1]))
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            return fed.model(run)

    np.testing.assert_allclose(drive(scenario(), patience=600).flat, expected.params.flat, atol=1e-3)
    assert not trap.exists()
