"""Rounds that have their quorum do not wait for an offline node. All plans keep the default deadline of 600 s."""

import asyncio

import numpy as np
import pytest

import hansa as hs
from hansa.core.patterns.progress import decode_progress
from hansa.deployment.machine.settings import HubLimits, HubSettings
from hansa.deployment.wire import api
from tests.deployment.federation import MEAN, PLAN, drive, federation, iris
from tests.deployment.hub.runs import freeze, get_record, wait_for_round

slow = pytest.mark.slow
PATIENCE = 60.0
SHORT_GRACE = HubSettings(limits=HubLimits(offline_timeout=0.05))
FEDAVG = PLAN.format(name="fedavg")
CLIP = '[[aggregation]]\nname = "clip"\nclip_norm = 1.0\n'
SECAGG = f'{FEDAVG}{CLIP}[[aggregation]]\nname = "secure_sum"\n'
PLANS = {
    "fedavg": FEDAVG,
    "mean": FEDAVG + MEAN,
    "secagg": SECAGG,
    "encrypted_sum": SECAGG.replace("secure_sum", "encrypted_sum"),
    "median": f'{FEDAVG}[[aggregation]]\nname = "median"\n',
    "fedbuff": PLAN.format(name="fedbuff").replace("cohort = 4", "concurrency = 4\nbuffer_size = 4"),
    "cyclic": PLAN.format(name="cyclic").replace("cohort = 4", "quorum = 0.5").replace("rounds = 3", "rounds = 8"),
    "hierarchical": PLAN.format(name="hierarchical").replace("cohort = 4", "edges = 2\ncohort = 2") + MEAN,
    "cross_site": PLAN.format(name="cross_site").replace("rounds = 3\ncohort = 4", "quorum = 0.5"),
    "boosting": 'protocol = { name = "boosting", rounds = 2, quorum = 0.5, reveal_histograms = true }\nlearner = { name = "boosted_trees", max_depth = 2 }',
    **{name: PLAN.format(name=name).replace("cohort = 4", "") for name in ("d_psgd", "push_sum")},
    "gosgd": PLAN.format(name="gosgd").replace("cohort = 4", "quorum = 0.5"),
}


async def start_and_kill(fed, monkeypatch, plan, *, after=0, node="node-1", **fields):
    frozen = freeze(monkeypatch, node, after)
    run = await fed.submit(plan, **fields)
    await frozen.wait()
    await fed.stop_node(node, crash=True)
    return run


async def get_rounds(fed, run):
    return [decode_progress(event.progress) for event in await fed.events(run, "round")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "server", "after"),
    [
        ("fedavg", "hub", 0),
        pytest.param("fedavg", "node-3", 0, marks=slow),
        *(pytest.param("secagg", "hub", phase, marks=slow) for phase in range(5)),
        pytest.param("secagg", "node-3", 1, marks=slow),
        *(pytest.param(name, "hub", 0, marks=slow) for name in PLANS if name not in ("fedavg", "secagg")),
    ],
)
def test_run_completes_without_an_offline_node(name, server, after, tmp_path, monkeypatch):
    async def scenario():
        async with federation(tmp_path, hub=SHORT_GRACE) as fed:
            run = await start_and_kill(fed, monkeypatch, PLANS[name], after=after, server=server)
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            if name in ("fedavg", "secagg"):
                last = (await get_rounds(fed, run))[-1]
                assert last.invited == {"node-0": "", "node-1": "it is offline", "node-2": "", "node-3": ""}

    drive(scenario(), PATIENCE)


@slow
def test_result_equals_simulation_with_that_party_cut_off(tmp_path, monkeypatch):
    plan = FEDAVG.replace("cohort = 4", "cohort = 4\nquorum = 0.75")

    async def scenario():
        async with federation(tmp_path, hub=SHORT_GRACE) as fed:
            run = await start_and_kill(fed, monkeypatch, plan)
            await fed.stop_hub(crash=True)  # the restarted hub does not know whom the round has invited
            await fed.start_hub(HubSettings(limits=HubLimits(offline_timeout=3600.0)))
            await fed.until(lambda: fed.hub.nodes() == 3)
            fed.hub.runs.running.absentees.disconnect("node-1", shut_down=True)
            assert (await fed.end(run)).status == "completed"
            return fed.model(run)

    faults = hs.simulation.FaultPlan(partitions=(hs.simulation.NetworkPartition(("node-1",), 0.0, np.inf),))
    expected = hs.simulate(hs.plan.parse(plan, {})[0], iris(), faults=faults).params
    np.testing.assert_allclose(drive(scenario(), PATIENCE).flat, expected.flat, atol=1e-6)


@slow
@pytest.mark.parametrize(
    ("plan", "hub", "parties"),
    [
        (FEDAVG, HubSettings(), 4),
        (FEDAVG.replace("cohort = 4", "cohort = 4\nquorum = 1.0"), SHORT_GRACE, 4),
        # The hub sees a quorum of two, but a secure sum needs three.
        (SECAGG.replace("cohort = 4", "cohort = 3"), SHORT_GRACE, 3),
    ],
    ids=["within the grace period", "no quorum", "below the SecAgg threshold"],
)
def test_round_waits_for_a_node_that_returns(plan, hub, parties, tmp_path, monkeypatch):
    async def scenario():
        async with federation(tmp_path, iris(parties), hub=hub) as fed:
            undisturbed = await fed.run(plan)
            run = await start_and_kill(fed, monkeypatch, plan)
            await asyncio.sleep(0.3)
            assert get_record(fed, run).status == "running" and not get_record(fed, run).round
            await fed.start_node("node-1")
            assert (await fed.end(run)).status == "completed"
            np.testing.assert_allclose(fed.model(run).flat, undisturbed.flat, atol=1e-6)

    drive(scenario(), PATIENCE)


@slow
@pytest.mark.parametrize("plan", [FEDAVG, SECAGG], ids=["fedavg", "secagg"])
def test_node_that_shut_down_is_skipped_at_once_and_rejoins_without_a_backlog(plan, tmp_path):
    async def scenario():
        async with federation(tmp_path, hub=HubSettings(limits=HubLimits(offline_timeout=3600.0))) as fed:
            run = await fed.submit(plan.replace("rounds = 3", "rounds = 1000"))
            await wait_for_round(fed, run, 1)
            await fed.nodes["node-1"].drain()
            await fed.stop_node("node-1")
            await wait_for_round(fed, run, get_record(fed, run).round + 12)
            assert fed.hub.mailbox.count_for("node-1") <= 6
            await fed.start_node("node-1")
            await wait_for_round(fed, run, get_record(fed, run).round + 3)
            await fed.caller.ask(api.StopRun(run), api.Done)
            assert (await get_rounds(fed, run))[-1].metrics["contributors"] == 4

    drive(scenario(), PATIENCE)
