"""A run that waits for a person reserves nothing, and runs that compete for nodes never deadlock."""

import asyncio
import random
from dataclasses import replace

import pytest

from hansa.deployment.machine.settings import HubLimits, HubSettings
from hansa.deployment.wire import api
from hansa.deployment.wire.waiting import describe_wait
from hansa.errors import ConfigError
from tests.deployment.federation import ANYTHING, DATA, drive, federation, iris
from tests.deployment.guard.limited_queries import QUERY
from tests.deployment.guard.private_plan import PLAN as BUDGETED
from tests.deployment.hub.lifecycle.waiting_runs import (
    MANUAL,
    ONE_ROUND,
    ONE_SLOT,
    OTHERS,
    ask_owner_of_third,
    submit_unapproved,
)
from tests.deployment.hub.runs import LONG, get_record, wait_for_round

slow = pytest.mark.slow


@pytest.mark.slow
@pytest.mark.parametrize("restart", ["", pytest.param("hub", marks=slow), pytest.param("node", marks=slow)])
def test_unapproved_run_blocks_neither_nodes_nor_hub(restart, tmp_path):
    hub = HubSettings(limits=HubLimits(max_concurrent_runs=1))

    async def scenario():
        async with federation(tmp_path, iris(3), limits=ONE_SLOT, hub=hub, start=OTHERS) as fed:
            owner = await ask_owner_of_third(fed)
            waiting = await submit_unapproved(fed, ONE_ROUND)
            if restart == "hub":
                await fed.stop_hub(crash=True)
                await fed.start_hub()
                await fed.until(lambda: fed.hub.nodes() == 3)
            elif restart == "node":
                await fed.stop_node("node-0")
                await fed.start_node("node-0")
            text = "waiting for approval by the owner of node-2"
            assert describe_wait(await fed.view(waiting)) == text
            assert text in [event.text for event in await fed.events(waiting, "status")]
            other = await fed.submit(LONG, parties=OTHERS)
            await wait_for_round(fed, other, 1)
            owner.offers.approve(waiting)
            await fed.until(
                lambda: (
                    "node-0 and node-1, which are busy" in describe_wait(fed.hub.runs.view(get_record(fed, waiting)))
                )
            )
            await fed.caller.ask(api.StopRun(other), api.Done)
            view = await fed.end(waiting)
            assert view.status == "completed", view.cause
            assert {(seat.answer, seat.reason) for seat in view.participants} == {("accepted", "")}

    drive(scenario())


@pytest.mark.slow
def test_busy_node_refuses_at_once_and_keeps_other_runs_queued(tmp_path):
    async def scenario():
        async with federation(tmp_path, iris(2), limits=ONE_SLOT) as fed:
            training = await fed.submit(LONG)
            await wait_for_round(fed, training, 1)

            allowed = await fed.submit(ONE_ROUND)
            forbidden = await fed.submit(ONE_ROUND, data="unknown")
            view = await fed.end(forbidden)

            assert "refused" in [seat.answer for seat in view.participants]
            assert get_record(fed, training).status == "running"
            await fed.until(lambda: all(node.runs.state(allowed) == "offered" for node in fed.nodes.values()))

            await fed.caller.ask(api.StopRun(training), api.Done)
            view = await fed.end(allowed)
            assert view.status == "completed", view.cause

    drive(scenario())


@slow
def test_approved_run_waits_for_the_hubs_slot(tmp_path):
    async def scenario():
        async with federation(
            tmp_path, iris(3), hub=HubSettings(limits=HubLimits(max_concurrent_runs=1)), start=OTHERS
        ) as fed:
            owner = await ask_owner_of_third(fed)
            waiting = await submit_unapproved(fed, ONE_ROUND)
            other = await fed.submit(LONG, parties=OTHERS)
            await wait_for_round(fed, other, 1)
            owner.offers.approve(waiting)
            await fed.until(
                lambda: all(s.answer == "accepted" and not s.reason for s in fed.hub.runs.table.seats(waiting))
            )
            assert get_record(fed, waiting).status == "joining"
            await fed.caller.ask(api.StopRun(other), api.Done)
            assert (await fed.end(waiting)).status == "completed"

    drive(scenario())


@slow
@pytest.mark.grid(cover=[lambda seed: seed if seed < 5 else None])
@pytest.mark.parametrize("seed", range(20))
def test_runs_approved_in_any_order_all_complete_one_at_a_time(seed, tmp_path):
    rng = random.Random(seed)

    async def scenario():
        async with federation(tmp_path, iris(3), limits=ONE_SLOT, policy=MANUAL) as fed:
            runs = [
                await fed.submit(ONE_ROUND, parties=tuple(rng.sample(fed.names, rng.choice([2, 3])))) for _ in range(4)
            ]
            approvals = [
                (run, seat.host) for run in runs for seat in fed.hub.runs.table.seats(run) if seat.host != "hub"
            ]
            await fed.until(lambda: all(fed.nodes[name].runs.state(run) == "pending" for run, name in approvals))
            rng.shuffle(approvals)
            for run, name in approvals:
                fed.nodes[name].offers.approve(run)
                await asyncio.sleep(rng.choice([0.0, 0.0, 0.01]) * (seed % 2))

            def have_completed():
                assert all(len(node.runs.all(("accepted", "started"))) <= 1 for node in fed.nodes.values())
                return all(get_record(fed, run).status == "completed" for run in runs)

            await fed.until(have_completed, "all complete")

    drive(scenario())


@slow
@pytest.mark.parametrize("sampling", ["", 'sampling = { name = "poisson" }\n'])
def test_waiting_run_reserves_no_privacy_budget(sampling, tmp_path):
    """With Poisson sampling the cohorts are secret, so a run that has started costs its epsilon without any answer."""
    plan = BUDGETED.replace("quorum = 1.0\n", f"quorum = 1.0\n{sampling}").replace(
        "[privacy]", "[privacy]\npopulation = 3" if sampling else "[privacy]"
    )
    policy = replace(ANYTHING, max_epsilon={DATA: 2.0}, trust_hub=True)

    async def scenario():
        async with federation(tmp_path, iris(3), policy=policy, start=OTHERS) as fed:
            owner, budgets = await ask_owner_of_third(fed), fed.nodes["node-0"].budgets
            refused = await submit_unapproved(fed, plan)
            assert budgets.spent(DATA) == 0
            owner.offers.refuse(refused, "no")
            await fed.until(lambda: fed.nodes["node-0"].runs.state(refused) == "ended")
            assert budgets.spent(DATA) == 0
            if sampling:
                return
            waiting = await submit_unapproved(fed, plan)
            await fed.run(plan, parties=OTHERS)
            owner.offers.approve(waiting)
            view = await fed.end(waiting)
            assert view.status == "failed" and "max_epsilon = 2 does not allow" in view.cause
            assert budgets.spent(DATA) == 1.7

    drive(scenario())


@pytest.mark.slow
def test_run_with_enough_parties_starts_with_all_that_stood_by(tmp_path):
    async def scenario():
        async with federation(tmp_path, iris(3), start=OTHERS) as fed:
            owner = await ask_owner_of_third(fed)
            run = await submit_unapproved(fed, LONG.replace("cohort = 2", "cohort = 1"), least=1)
            fed.hub.runs.joining._decide(run)  # expire the join window
            await fed.until(lambda: owner.runs.state(run) == "ended", "the late node is told")
            texts = [event.text for event in await fed.events(run, "status")]
            advice = f"to add a late site, the submitter runs: hansa stop {run[:6]}, then: hansa resume {run[:6]}"
            assert "runs with 2 parties" in texts and f"started without node-2; {advice}" in texts
            with pytest.raises(ConfigError, match=advice):
                owner.offers.approve(run)

    drive(scenario())


@slow
def test_query_passes_trainings_at_the_hub_and_at_the_nodes(tmp_path):
    async def scenario():
        hub = HubSettings(limits=HubLimits(max_concurrent_runs=2))
        async with federation(tmp_path, iris(3), limits=ONE_SLOT, hub=hub) as fed:
            running = await fed.submit(LONG)
            await wait_for_round(fed, running, 1)

            # A training that looks like a query until it is parsed must not keep a query's slot.
            disguised = await fed.submit(ONE_ROUND.replace('"trial"', '"analysis"'))
            queued = await fed.submit(ONE_ROUND)
            assert (await fed.end(await fed.submit(QUERY))).status == "completed"

            statuses = [get_record(fed, run).status for run in (running, disguised, queued)]
            assert statuses == ["running", "joining", "queued"]

    drive(scenario())


@slow
def test_training_and_query_in_their_own_slots_share_one_privacy_budget(tmp_path):
    async def scenario():
        policy = replace(ANYTHING, max_epsilon={DATA: 2.0}, trust_hub=True)
        async with federation(tmp_path, iris(3), limits=ONE_SLOT, policy=policy, start=OTHERS) as fed:
            training = await fed.submit(BUDGETED)  # it keeps its reservations while node-2 may still answer
            await fed.until(lambda: all(fed.nodes[name].runs.state(training) == "accepted" for name in OTHERS))

            query = QUERY + "record_level_dp = { epsilon = 1.5 }\n"
            refused = await fed.end(await fed.submit(query, parties=OTHERS))
            assert refused.status == "failed" and "max_epsilon" in refused.cause

            await fed.caller.ask(api.StopRun(training), api.Done)
            await fed.until(lambda: all(fed.nodes[name].runs.state(training) == "ended" for name in OTHERS))
            assert (await fed.end(await fed.submit(query, parties=OTHERS))).status == "completed"

    drive(scenario())
