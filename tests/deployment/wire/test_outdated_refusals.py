"""A refusal asks for an upgrade only if the node's release is its cause."""

import dataclasses
from importlib.metadata import EntryPoint

import pytest

from hansa._compat.wire import refusals
from hansa.deployment.wire.packets import PROTOCOL, SOFTWARE
from hansa.deployment.wire.versions import Peer, explain_refusal
from hansa.deployment.worker.description import describe
from hansa.errors import MissingExtra
from tests.deployment.federation import ANYTHING, drive, federation

PLAN = '[protocol]\nname = "fedavg"\nrounds = 2\ncohort = 3\n[learner]\nname = "softmax"\n'
EARLIER = Peer("0.5.0", PROTOCOL)
FUTURE_PLANS = {
    "setting": f"{PLAN}future = 1\n",
    "two settings": f"future = 1\n{PLAN}future = 1\n",
    "value": f'{PLAN}epochs = "future"\n',
    "component": PLAN.replace("softmax", "future"),
    "edition": f'defaults = "99.0"\n{PLAN}',
    "codebook": f"{PLAN}[codebook.age]\nfuture = 1\n",
}


@pytest.mark.parametrize("plan", FUTURE_PLANS.values(), ids=FUTURE_PLANS)
def test_only_an_earlier_release_is_blamed_for_an_unreadable_plan(plan):
    reason = describe(plan).reason

    explained = explain_refusal(EARLIER, reason)
    assert explained.startswith("it needs an upgrade") and "\n" not in explained

    for software in (SOFTWARE, "99.0.0", "typescript"):
        assert explain_refusal(Peer(software, PROTOCOL), reason) == reason


@pytest.mark.parametrize(
    "reason",
    [
        "refused by its owner",
        "node.toml line 9: [policy] learners does not allow mlp",
        "plan: line 6: [learner.model] [policy] allowed_imports does not allow 'a:b' on this machine",
        f"plan: line 6: [learner.name] {MissingExtra('Torch', 'torch')}",
    ],
)
def test_a_local_cause_is_not_blamed_on_the_release(reason):
    assert explain_refusal(EARLIER, reason) == reason


def test_a_missing_plugin_is_not_blamed_on_the_release(monkeypatch):
    reason = describe(FUTURE_PLANS["component"]).reason
    monkeypatch.setattr(refusals, "entry_points", lambda name: [EntryPoint(name, "lab:Learner", "hansa.learners")])
    assert explain_refusal(EARLIER, reason) == reason


@pytest.mark.slow
def test_an_owner_may_use_the_words_of_the_parser(tmp_path):
    async def scenario():
        async with federation(tmp_path, policy=dataclasses.replace(ANYTHING, approval="manual")) as fed:
            node = fed.nodes["node-0"]
            run = await fed.submit(PLAN)
            await fed.until(lambda: node.runs.state(run) == "pending")

            fed.hub.runs.peers["node-0"] = EARLIER
            node.offers.refuse(run, "plan: too many rounds")
            view = await fed.end(run)
            assert "too many rounds" in view.cause and "upgrade" not in view.cause

    drive(scenario())
