"""A small spool serves any number of runs, and a message that can never fit ends its run with the machine and the cause."""

from dataclasses import replace

import pytest

from hansa.deployment.machine.settings import HubLimits, HubSettings, NodeLimits
from hansa.deployment.transport import link
from hansa.deployment.wire import api
from tests.deployment.federation import MEAN, TWO, drive, federation, iris

pytestmark = pytest.mark.slow

MB = 10**6
# The model takes 1.46 MB.
PLAN = (
    """
protocol = { name = "fedavg", rounds = 2, cohort = 2, quorum = 1.0 }
learner = { name = "mlp", hidden = [600, 600] }
"""
    + MEAN
)


def limit_hub(spool):
    return HubSettings(limits=HubLimits(spool=spool, max_message_size=spool))


def test_kept_models_do_not_fill_the_hub(tmp_path):
    async def scenario():
        async with federation(tmp_path, TWO, hub=limit_hub(8 * MB)) as fed:
            while fed.hub.mailbox.spooled() < 10 * MB:
                await fed.run(PLAN)
            await fed.until(lambda: not fed.hub.mailbox.count_message_bytes(), "no message is left")

    drive(scenario())


def test_node_fails_a_run_whose_model_exceeds_its_spool(tmp_path):
    async def scenario():
        async with federation(tmp_path, TWO, start=["node-0"]) as fed:
            await fed.start_node("node-1", fed.settings("node-1", limits=NodeLimits(spool=MB)))
            run = await fed.submit(PLAN)
            view = await fed.end(run)
            assert (view.status, view.party) == ("failed", "node-1")
            assert "node-1 has no space: a message of 1.46 MB exceeds [limits] spool of 1 MB" in view.cause
            assert "node.toml" in view.remedy
            assert not fed.metrics["node-1"].reconnects.value(), "the link has stayed up"

            await fed.stop_node("node-1")
            await fed.start_node("node-1")
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            assert (await fed.end(run)).status == "completed"

    drive(scenario())


def test_hub_fails_a_run_whose_round_exceeds_its_spool(tmp_path, monkeypatch):
    monkeypatch.setattr(link, "CHECKPOINT_PATIENCE", 0.2)

    async def scenario():
        async with federation(tmp_path, iris(4), hub=limit_hub(5 * MB)) as fed:
            run = await fed.submit(PLAN.replace("cohort = 2", "cohort = 4"))
            view = await fed.end(run)
            assert view.status == "failed" and "hub.toml" in view.remedy, view.cause
            assert "the hub has no space" in view.cause and "[limits] spool of 5 MB" in view.cause

            settings = replace(fed.hub_settings, limits=HubLimits())
            await fed.stop_hub()
            await fed.start_hub(settings)
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            assert (await fed.end(run)).status == "completed"

    drive(scenario())
