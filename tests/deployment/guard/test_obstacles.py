"""Over a network, one refusal has the obstacles of all settings and all sites."""

from dataclasses import replace

import pytest

import hansa as hs
from hansa.deployment.wire.waiting import separate_obstacles
from tests.deployment.federation import ANYTHING, drive, federation, iris

pytestmark = [pytest.mark.slow, pytest.mark.essential]


def test_only_an_allowed_submitter_learns_all_obstacles(tmp_path):
    strict = replace(ANYTHING, protocols=("fedprox",), learners=("mlp",))
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=3), hs.learners.Softmax())

    async def scenario():
        async with federation(tmp_path, iris(3), start=()) as fed:
            await fed.start_node("node-0", fed.settings("node-0", strict))
            await fed.start_node("node-1", replace(fed.settings("node-1", strict), data={}))
            await fed.start_node("node-2", replace(fed.settings("node-2", replace(strict, submitters=())), data={}))
            view = await fed.end(await fed.submit(plan.to_toml()))

        summary, (protocols, learners, binding, submitters) = separate_obstacles(view, view.cause)
        assert "policy" not in summary
        assert protocols.startswith("at node-0 and node-1: [policy] protocols")
        assert learners.startswith("at node-0 and node-1: [policy] learners")
        assert binding.startswith("at node-1: no dataset")
        assert submitters.startswith("at node-2: [policy] submitters")

    drive(scenario(), 600.0)
