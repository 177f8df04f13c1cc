"""A run waits for a site that it needs, lends its slots, and then gives the result of an undisturbed run."""

import asyncio
import time
from dataclasses import replace

import numpy as np
import pytest

from hansa.deployment.machine.settings import HubLimits, HubSettings, NodeLimits
from hansa.deployment.machine.supervisor import Supervisor
from hansa.deployment.wire import api, events
from hansa.deployment.wire.waiting import describe_wait
from hansa.deployment.worker import party
from hansa.deployment.worker.clock import PartyClock
from tests.deployment.federation import ANYTHING, drive, federation, iris
from tests.deployment.guard.limited_queries import QUERY
from tests.deployment.guard.private_plan import PLAN as PRIVATE_PLAN
from tests.deployment.hub.lifecycle.failing_roles import CASES, deploy
from tests.deployment.hub.runs import FEDAVG, freeze, get_record, wait_for_round
from tests.generated import small_driver

pytestmark = pytest.mark.slow

ABSENT = "node-1"
OTHERS = ("node-0", "node-2")
HOUR = 3600.0
SOFTMAX = 'learner = { name = "softmax" }'
PLANS = {
    "trees": """
        protocol = { name = "boosting", rounds = 2, quorum = 0.5 }
        learner = { name = "boosted_trees", max_depth = 2 }
        aggregation = [{ name = "secure_sum" }]""",
    "secure_fedavg": f"""
        protocol = {{ name = "fedavg", rounds = 3, cohort = 3 }}
        aggregation = [{{ name = "clip", clip_norm = 1.0 }}, {{ name = "secure_sum" }}]
        {SOFTMAX}""",
    "sampled": f'protocol = {{ name = "fedavg", rounds = 6, cohort = 2, quorum = 1.0 }}\n{SOFTMAX}',
    "cyclic": f'protocol = {{ name = "cyclic", rounds = 6, quorum = 1.0 }}\n{SOFTMAX}',
    "query": QUERY,
    "study": """
        [protocol]
        name = "analysis"
        quorum = 0.5
        query.name = "study"
        query.analyses.classes = { name = "histogram", column = "target", edges = [0.5, 1.5] }
        query.analyses.model = { name = "regression", columns = ["petal width (cm)"], target = "petal length (cm)" }
        [[aggregation]]
        name = "secure_sum"
        """,
}
ENDLESS = FEDAVG.replace("rounds = 3", "rounds = 9999")


class Stage:
    """A federation with one slot per node and an hour of running time, whose clocks a test can move."""

    def __init__(self, monkeypatch, folder):
        self.monkeypatch = monkeypatch
        self.folder = folder
        self.offset = 0.0
        monkeypatch.setattr(party, "PartyClock", lambda start, _: PartyClock(start, self.read_time))

    def read_time(self):
        return time.time() + self.offset

    def play(self, scenario, policy=ANYTHING, **hub_limits):
        hub = HubSettings(limits=HubLimits(**{"offline_timeout": 0.05, "max_run_time": HOUR, **hub_limits}))
        limits = NodeLimits(max_concurrent_runs=1, max_run_time=HOUR)

        async def main():
            options = {"hub": hub, "limits": limits, "policy": policy, "clock": self.read_time}
            async with federation(self.folder, iris(3), **options) as self.fed:
                await scenario(self.fed)

        drive(main())

    def list_programs(self, run):
        supervisors = [self.fed.hub.runs.running.supervisor, *(node.supervisor for node in self.fed.nodes.values())]
        return [program for each in supervisors for program in each._programs.values() if program.spec.run == run]

    async def submit(self, plan, parties=(ABSENT, *OTHERS), **fields):
        run = await self.fed.submit(plan, parties=tuple(sorted(parties)), **fields)
        for node in map(self.fed.nodes.get, parties if self.fed.policy.approval == "manual" else ()):
            await self.fed.until(lambda node=node: node.runs.state(run) == "pending")
            node.offers.approve(run)
        return run

    async def interrupt(self, plan, after=0, how="killed", **fields):
        """Start a run, take a node away once it has sent ``after`` messages, and wait for the pause."""
        fed = self.fed
        if how == "cut":
            reached = self.cut_at(after)
        else:
            reached = freeze(self.monkeypatch, ABSENT, after)
        run = await self.submit(plan, **fields)
        await reached.wait()

        if how == "stopped":
            await fed.nodes[ABSENT].drain()
        await (fed.cut(ABSENT) if how == "cut" else fed.stop_node(ABSENT, crash=how == "killed"))
        await fed.until(lambda: run in fed.hub.runs.running.absentees.list_paused(), "the hub pauses")
        await fed.until(lambda: all(program.is_paused for program in self.list_programs(run)), "all pause")
        return run

    def cut_at(self, after):
        route, reached, sends = Supervisor._route, asyncio.Event(), iter(range(1 << 30))

        def count_sends(supervisor, program, sent):
            if program.party == ABSENT and next(sends) == after:
                reached.set()
            route(supervisor, program, sent)

        self.monkeypatch.setattr(Supervisor, "_route", count_sends)
        return reached

    async def pass_night(self, run):
        self.offset += 10 * HOUR
        for program in self.list_programs(run):
            if program.worker is not None:
                program.worker._party._reset_timer()
        await asyncio.sleep(0.01)  # an expired timer fires before this one

    async def require_same_result(self, run, plan, **fields):
        fed = self.fed
        view = await fed.end(run)
        assert view.status == "completed", view.cause
        assert get_record(fed, run).attempt == 1 and not await fed.events(run, "trouble")

        undisturbed = await self.submit(plan, **fields)
        await fed.end(undisturbed)
        if plan in (QUERY, PLANS["study"]):
            assert get_record(fed, run).result == get_record(fed, undisturbed).result
        else:
            np.testing.assert_allclose(fed.model(run).flat, fed.model(undisturbed).flat, atol=1e-5)


@pytest.fixture
def stage(monkeypatch, tmp_path):
    return Stage(monkeypatch, tmp_path)


@pytest.mark.parametrize(
    ("name", "after", "how"),
    [
        *((name, 0, "stopped") for name in PLANS),
        *(("secure_fedavg", after, how) for after in (1, 2, 3) for how in ("killed", "cut")),
        *(("trees", after, how) for after in (1, 6) for how in ("killed", "cut")),
    ],
)
def test_run_outlasts_a_night_without_a_site(stage, name, after, how):
    async def scenario(fed):
        run = await stage.interrupt(PLANS[name], after, how)
        await stage.pass_night(run)
        assert describe_wait(await fed.view(run)) == "paused: waiting for node-1, which is offline"

        await (fed.dial(ABSENT) if how == "cut" else fed.start_node(ABSENT))
        await stage.require_same_result(run, PLANS[name])
        codes = [type(event.code) for event in await fed.events(run, "status")]
        assert codes.count(events.Paused) == codes.count(events.Continued) == 1
        assert events.NodeSkipped not in codes

    stage.play(scenario)


@pytest.mark.parametrize(
    ("name", "after", "hub_slots", "server"),
    [
        ("study", 3, 4, "hub"),
        ("trees", 1, 4, "hub"),
        ("trees", 6, 1, "hub"),
        ("secure_fedavg", 2, 4, "hub"),
        ("secure_fedavg", 1, 1, "node-0"),
    ],
)
def test_suspended_run_survives_restarts_and_needs_no_second_approval(stage, name, after, hub_slots, server):
    async def scenario(fed):
        run = await stage.interrupt(PLANS[name], after, server=server)
        competitor = QUERY.replace('"target"', '"sepal width (cm)"') if name == "study" else FEDAVG
        await fed.end(await stage.submit(competitor, OTHERS))

        await stage.pass_night(run)
        await fed.stop_hub(crash=True)
        await fed.stop_node("node-2", crash=True)
        await fed.start_hub()
        await fed.start_node("node-2")
        assert all(program.worker is None for program in stage.list_programs(run))

        await fed.start_node(ABSENT)
        await stage.require_same_result(run, PLANS[name], server=server)

    stage.play(scenario, replace(ANYTHING, approval="manual"), max_concurrent_runs=hub_slots)


def test_driver_waits_for_a_site(stage):
    protocol = f'name = "driver", main = "{small_driver.REFERENCE}", rounds = 3, visibility = "sums"'
    plan = f"protocol = {{ {protocol} }}\n{SOFTMAX}"

    async def scenario(fed):
        run = await stage.interrupt(plan, 2, server="node-0")
        await fed.end(await stage.submit(FEDAVG, OTHERS))
        await stage.pass_night(run)
        await fed.start_node(ABSENT)
        await stage.require_same_result(run, plan, server="node-0")

    stage.play(scenario, replace(ANYTHING, allowed_imports=("*",)))


@pytest.mark.parametrize("case", ["guest", "host", "edge"])
def test_run_waits_for_a_role_that_it_needs(stage, case):
    plan, roles, absent_party, node = CASES[case]
    if "guest" in roles:
        plan += '\nscheme = "oblivious_transfer"\ntrees = { rounds = 1, max_depth = 2 }'

    async def scenario():
        async with deploy(stage.folder, "guest" in roles) as fed:
            stage.fed = fed
            frozen = freeze(stage.monkeypatch, absent_party, 3)
            run = await fed.submit(plan, roles={role: api.RolePlacement(nodes) for role, nodes in roles.items()})
            await frozen.wait()
            await fed.stop_node(node, crash=True)
            assert describe_wait(await fed.view(run)) == f"paused: waiting for {node}, which is offline"

            await fed.until(lambda: all(program.is_paused for program in stage.list_programs(run)), "all pause")
            await stage.pass_night(run)
            await fed.start_node(node)
            view = await fed.end(run)
            assert view.status == "completed", view.cause

    drive(scenario())


def test_suspension_charges_no_budget_twice(stage):
    async def scenario(fed):
        run = await stage.interrupt(PRIVATE_PLAN, 1, parties=("node-0", ABSENT))
        await fed.end(await stage.submit(FEDAVG, OTHERS))
        assert fed.hub.runs.running.pauses.list_suspended() == [run]

        await fed.start_node(ABSENT)
        assert (await fed.end(run)).status == "completed"
        for node in ("node-0", ABSENT):
            assert fed.nodes[node].database.read("SELECT answers FROM expenses WHERE run = ?", run) == [(3,)]

    stage.play(scenario)


def test_suspended_run_waits_for_its_slots_and_goes_before_the_queue(stage):
    async def scenario(fed):
        run = await stage.interrupt(PLANS["secure_fedavg"])
        borrower = await stage.submit(ENDLESS, OTHERS)
        await wait_for_round(fed, borrower, 1)

        await fed.start_node(ABSENT)
        later = await stage.submit(ENDLESS, OTHERS)
        assert describe_wait(await fed.view(run)) == "paused: waiting for another run to free its slots"

        await fed.caller.ask(api.StopRun(borrower), api.Done)
        assert (await fed.end(run)).status == "completed"
        await wait_for_round(fed, later, 1)

    stage.play(scenario)


def test_limit_counts_from_before_a_restart_of_the_hub_and_the_hint_works(stage):
    async def scenario(fed):
        run = await stage.interrupt(PLANS["trees"], 6)
        await stage.pass_night(run)
        await fed.stop_hub(crash=True)
        await fed.start_hub()

        view = await fed.end(run)
        assert view.cause == "node-1 has been offline for 9 hours, and the run cannot continue without it"
        assert f"hansa resume {run}" in view.remedy

        await fed.start_node(ABSENT)
        await fed.caller.ask(api.ResumeRun(run), api.Submitted)
        assert (await fed.end(run)).status == "completed"

    stage.play(scenario, pause_timeout=9 * HOUR)


def test_hub_leaves_a_pause_out_of_the_running_time(stage):
    async def scenario(fed):
        run = await stage.interrupt(PLANS["sampled"].replace("rounds = 6", "rounds = 9999"))
        fed.hub.runs.running._schedule_time_limit(run, 1.0)
        await asyncio.sleep(1.5)
        assert get_record(fed, run).status == "running"

        await fed.start_node(ABSENT)
        assert "exceeded the hub's limit" in (await fed.end(run)).cause

    stage.play(scenario)


@pytest.mark.parametrize("name", ["trees", "secure_fedavg"])
def test_revoked_site_is_not_waited_for(stage, name):
    async def scenario(fed):
        run = await stage.interrupt(PLANS[name], 3)
        await fed.caller.ask(api.Revoke(ABSENT), api.Done)
        assert "node-1 was revoked" in (await fed.end(run)).cause

    stage.play(scenario)
