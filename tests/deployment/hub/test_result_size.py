"""A result either fits the hub's message limit, or the run fails by the limit's name before round 1."""

from dataclasses import replace

import pytest

pytest.importorskip("torch")
from torch import nn

from hansa.deployment.guard.policy import HubPolicy
from hansa.deployment.machine.settings import HubLimits, HubSettings
from tests.deployment.federation import ANYTHING, MEAN, TWO, drive, federation

pytestmark = pytest.mark.slow


def make_frozen():
    return nn.Sequential(nn.Linear(4, 100), nn.Linear(100, 3000).requires_grad_(False), nn.Linear(3000, 3))


def make_large():
    return nn.Sequential(nn.Linear(4, 40_000), nn.Linear(40_000, 3))


def make_half_as_large():
    return nn.Sequential(nn.Linear(4, 20_000), nn.Linear(20_000, 3))


def make_plan(model, evaluation=""):
    return (
        f'[protocol]\nname = "fedavg"\nrounds = 2\ncohort = 2\nevaluation = {{ {evaluation} }}\n'
        f'[learner]\nname = "torch"\nengine = "sequential"\nmodel = "{__name__}:{model}"\n'
    )


def test_result_fits_or_run_is_refused_before_training(tmp_path):
    hub = HubSettings(limits=HubLimits(max_message_size=1_000_000), policy=HubPolicy(allowed_imports=("*",)))

    async def scenario():
        async with federation(tmp_path, TWO, hub=hub, policy=replace(ANYTHING, allowed_imports=("*",))) as fed:
            model = await fed.run(make_plan("make_frozen"))
            assert model.layout.names == ("0.weight", "0.bias", "2.weight", "2.bias") and model.layout.frozen

            without_best = make_plan("make_half_as_large", "keep_best = false")
            for plan, remedy in (
                (make_plan("make_large"), "train fewer parameters"),
                (make_plan("make_half_as_large"), "keep_best"),
                (without_best, "in the secure sum"),
            ):
                run = await fed.submit(plan)
                view = await fed.end(run)
                assert view.status == "failed" and "[limits] max_message_size" in view.cause and remedy in view.cause
                assert not await fed.events(run, "round")
            await fed.run(without_best + MEAN)

    drive(scenario())
