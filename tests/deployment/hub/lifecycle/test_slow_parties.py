"""A default deadline waits for a party that is still computing, but not for one that is gone.

The deadline has its real default. The tests hold one party's computation, and move all clocks ahead by hours.
"""

import asyncio
import time

import pytest

from hansa.deployment.hub.lifecycle.slow_parties import SlowParties
from hansa.deployment.wire import api, packets
from hansa.deployment.worker import inline, party
from hansa.deployment.worker.clock import PartyClock
from tests.deployment.federation import drive, federation
from tests.deployment.hub.lifecycle.failing_roles import CASES, deploy

pytestmark = pytest.mark.slow

SLOW = "node-1"
SOFTMAX = 'learner = { name = "softmax" }'
SECURE_SUM = 'aggregation = [{ name = "clip", clip_norm = 1.0 }, { name = "secure_sum" }]'
FEDAVG = 'name = "fedavg", rounds = 2, cohort = 4, quorum = 1.0'
PLANS = {
    "fedavg": f"protocol = {{ {FEDAVG} }}\n{SOFTMAX}",
    "secure_sum": f"protocol = {{ {FEDAVG} }}\n{SOFTMAX}\n{SECURE_SUM}",
    "cyclic": f'protocol = {{ name = "cyclic", rounds = 4, quorum = 1.0 }}\n{SOFTMAX}',
    "cross_site": f'protocol = {{ name = "cross_site", quorum = 1.0 }}\n{SOFTMAX}',
    "d_psgd": f'protocol = {{ name = "d_psgd", rounds = 2 }}\n{SOFTMAX}',
    "boosting": 'protocol = { name = "boosting", rounds = 1, quorum = 1.0 }\nlearner = { name = "boosted_trees" }',
}


class Stage:
    """Holds the computations of the slow party, and controls the time of all parties."""

    def __init__(self, monkeypatch, slow=SLOW):
        self.may_finish = asyncio.Event()
        self.parties = []
        self.reports = 0
        self.offset = 0.0

        run_party = party.DeployedParty.run
        should_pause = SlowParties.should_pause

        async def work(function, *arguments):
            if asyncio.current_task().get_name() == f"worker {slow}":
                await self.may_finish.wait()
            return function(*arguments)

        async def run(deployed):
            self.parties.append(deployed)
            try:
                await run_party(deployed)
            finally:
                self.parties.remove(deployed)

        def count_report(decider, seconds):
            self.reports += 1
            return should_pause(decider, seconds)

        monkeypatch.setattr(packets, "COMPUTING_INTERVAL", 0.1)
        monkeypatch.setattr(inline, "_run_inline", work)
        monkeypatch.setattr(party.DeployedParty, "run", run)
        monkeypatch.setattr(SlowParties, "should_pause", count_report)
        monkeypatch.setattr(party, "PartyClock", lambda start, _: PartyClock(start, self.read_time))

    def read_time(self):
        return time.monotonic() + self.offset

    def list_paused(self):
        return [deployed._party_clock.is_paused for deployed in self.parties]

    async def skip_hours(self, when):
        """Move the time ahead at a moment at which a condition holds."""
        while not when():  # noqa: ASYNC110 - no event announces it
            await asyncio.sleep(0.01)

        self.offset += 10_000
        for deployed in self.parties:
            deployed._reset_timer()
        await asyncio.sleep(0.01)  # an expired timer fires before this one


@pytest.mark.parametrize("name", PLANS)
def test_default_deadline_waits_for_a_computing_party(tmp_path, monkeypatch, name):
    async def scenario():
        stage = Stage(monkeypatch)
        async with federation(tmp_path) as fed:
            run = await fed.submit(PLANS[name])
            await stage.skip_hours(when=lambda: stage.reports and all(stage.list_paused()))
            stage.may_finish.set()

            view = await fed.end(run)
            assert view.status == "completed", view.cause
            assert not await fed.events(run, "trouble")

            prompt = await fed.submit(PLANS[name])
            await fed.end(prompt)
            if name not in ("cross_site", "secure_sum"):  # one has no model, and the other rounds at random
                assert fed.models(run).keys() == fed.models(prompt).keys()
                assert all(model.equals(fed.models(prompt)[owner]) for owner, model in fed.models(run).items())

    drive(scenario())


@pytest.mark.parametrize(("case", "slow"), [("edge", SLOW), ("second server", SLOW), ("dealer", "guest")])
def test_roles_on_nodes_wait_too(tmp_path, monkeypatch, case, slow):
    plan, roles, _, _ = CASES[case]
    placement = {role: api.RolePlacement(nodes) for role, nodes in roles.items()}

    async def scenario():
        stage = Stage(monkeypatch, slow)
        async with deploy(tmp_path, vertical="guest" in roles) as fed:
            run = await fed.submit(plan.replace("rounds = 50", "rounds = 1"), roles=placement)
            await stage.skip_hours(when=lambda: stage.reports and all(stage.list_paused()))
            stage.may_finish.set()

            view = await fed.end(run)
            assert view.status == "completed", view.cause

    drive(scenario())


@pytest.mark.parametrize("deadline", [600.0, 3000.0])
def test_explicit_deadline_drops_a_computing_party(tmp_path, monkeypatch, deadline):
    async def scenario():
        stage = Stage(monkeypatch)
        async with federation(tmp_path) as fed:
            run = await fed.submit(f"protocol = {{ {FEDAVG}, deadline = {deadline} }}\n{SOFTMAX}")
            await stage.skip_hours(when=lambda: stage.reports >= 3)

            view = await fed.end(run)
            assert view.status == "failed" and SLOW in view.cause

    drive(scenario())


def test_default_deadline_expires_for_a_party_that_is_gone(tmp_path, monkeypatch):
    async def scenario():
        stage = Stage(monkeypatch)
        async with federation(tmp_path) as fed:
            run = await fed.submit(PLANS["fedavg"])
            await fed.until(lambda: stage.reports and all(stage.list_paused()))

            # The hub tells the submitter once that the run waits beyond the default.
            for seconds in (600.0, 630.0):
                fed.hub.runs.receive(SLOW, packets.StillComputing(run, 1, SLOW, seconds))
            assert sum("is still computing" in event.text for event in await fed.events(run)) == 1

            # The run would pause for a node that is offline, so this one stays connected and only falls silent.
            await fed.nodes[SLOW].supervisor.end(run)
            await stage.skip_hours(when=lambda: not any(stage.list_paused()))

            view = await fed.end(run)
            assert view.status == "failed" and SLOW in view.cause

    drive(scenario())
