"""No decision depends on a sentence: each scenario runs with all sentences replaced by the same meaningless one."""

from dataclasses import replace

import pytest

import hansa as hs
from hansa.cli.federation.quarantine import find_quarantined
from hansa.cli.federation.watch_view import WatchView
from hansa.core.codes import encode_code
from hansa.core.message import encode
from hansa.core.patterns.progress import decode_progress
from hansa.core.protocol import Progress, Withdraw
from hansa.deployment.hub.lifecycle.slots import is_on_standby
from hansa.deployment.machine.settings import HubLimits, HubSettings
from hansa.deployment.wire import api, events, reasons
from hansa.deployment.wire.packets import Answer
from hansa.deployment.wire.timeline import Timeline
from hansa.deployment.wire.waiting import Wait, find_waits
from hansa.errors import ConfigError, QuorumNotReached
from hansa.simulation.engine.party import SimulatedParty
from hansa.simulation.simulate import try_simulate
from tests.deployment.federation import ANYTHING, DATA, TWO, drive, federation, iris
from tests.deployment.hub.lifecycle import failing_roles
from tests.deployment.hub.lifecycle.waiting_runs import (
    ONE_ROUND,
    ONE_SLOT,
    OTHERS,
    ask_owner_of_third,
    submit_unapproved,
)
from tests.deployment.hub.runs import FEDAVG, LONG, QUARANTINE_PLAN, get_record, wait_for_round, wait_for_verdict
from tests.deployment.rewording import REWORDED, reword


@pytest.fixture(autouse=True)
def reworded(monkeypatch):
    reword(monkeypatch)


def get_waits(fed, run):
    return find_waits(fed.hub.runs.view(get_record(fed, run)))


@pytest.mark.slow
def test_approval_standby_and_busy_are_told_apart_across_restarts(tmp_path):
    async def restart_hub(fed):
        await fed.stop_hub()
        await fed.start_hub()
        await fed.until(lambda: fed.hub.nodes() == 3)

    async def scenario():
        hub = HubSettings(limits=HubLimits(max_concurrent_runs=1))
        async with federation(tmp_path, iris(3), limits=ONE_SLOT, hub=hub, start=OTHERS) as fed:
            owner = await ask_owner_of_third(fed)
            waiting = await submit_unapproved(fed, ONE_ROUND)
            await fed.stop_node("node-0")
            await fed.start_node("node-0")
            await restart_hub(fed)
            assert fed.nodes["node-0"].runs.state(waiting) == "approved"
            assert [seat.host for seat in fed.hub.runs.table.seats(waiting) if is_on_standby(seat)] == list(OTHERS)
            assert find_waits(await fed.view(waiting)) == [Wait("approval", ("node-2",))]

            other = await fed.submit(LONG, parties=OTHERS)
            await wait_for_round(fed, other, 1)
            owner.offers.approve(waiting)
            await fed.until(lambda: get_waits(fed, waiting) == [Wait("busy", OTHERS)], "both are busy")
            await restart_hub(fed)
            view = await fed.view(waiting)
            assert find_waits(view) == [Wait("busy", OTHERS)]
            assert {seat.reason for seat in view.participants if seat.host in OTHERS} == {REWORDED}
            assert not fed.hub.runs.joining.waits_for_person(get_record(fed, waiting))

            await fed.caller.ask(api.StopRun(other), api.Done)
            assert (await fed.end(waiting)).status == "completed"

    drive(scenario())


def test_node_that_restarts_without_its_hub_still_sends_codes(tmp_path):
    async def scenario():
        async with federation(tmp_path, TWO, start=["node-0"]) as fed:
            run = await fed.submit(FEDAVG)
            await fed.stop_hub()
            await fed.stop_node("node-0")
            node = await fed.start_node("node-0", connect=False)
            code = reasons.Busy()
            node.egress.send_to_hub(Answer(run, 1, "pending", str(code), detail=encode_code(code)))
            queued = node.database.read("SELECT tag FROM outbox ORDER BY seq")
            await fed.start_hub()
            assert queued[-1] == (Answer.tag,)

    drive(scenario())


@pytest.mark.slow
def test_unknown_code_counts_as_waiting_for_a_person(tmp_path):
    async def scenario():
        async with federation(tmp_path, TWO, start=["node-0"]) as fed:
            run = await fed.submit(FEDAVG)
            detail = b'{"code":"output-check","reviewers":2}'
            fed.hub.runs.receive("node-1", Answer(run, 1, "pending", "busy checking", detail=detail))
            assert fed.hub.runs.joining.waits_for_person(get_record(fed, run))
            assert "busy checking" in [seat.reason for seat in (await fed.view(run)).participants]
            await fed.start_node("node-1")
            assert (await fed.end(run)).status == "completed"

    drive(scenario())


@pytest.mark.parametrize("case", ["client", "host"])
@pytest.mark.parametrize("server", ["hub", "node-3"])
@pytest.mark.slow
def test_failure_is_traced_to_its_cause(case, server, tmp_path, monkeypatch):
    plan, roles, party, _ = failing_roles.CASES[case]
    failing_roles.sabotage(monkeypatch, party, "raises")
    roles = roles or {"client": ("node-0", "node-1", "node-2", "node-3")}

    async def scenario():
        async with failing_roles.deploy(tmp_path, case == "host") as fed:
            placements = {role: api.RolePlacement(nodes) for role, nodes in roles.items()}
            view = await fed.end(await fed.submit(plan, server=server, roles=placements))
            assert (view.status, view.party) == ("failed", party) and "its disk caught fire" in view.cause, view

    drive(scenario(), failing_roles.PATIENCE)


@pytest.mark.slow
def test_refused_dataset_keeps_its_remedy(tmp_path):
    async def scenario():
        async with federation(tmp_path, TWO, start=["node-0"]) as fed:
            await fed.start_node("node-1", fed.settings("node-1", replace(ANYTHING, data=(DATA,), max_rounds=5)))
            plan = FEDAVG.replace("t = 2", "t = 1")
            for node in fed.names:  # one does not bind it, and the policy of the other does not list it
                view = await fed.end(await fed.submit(plan, data="flowers", parties=(node,)))
                assert REWORDED in view.cause and "'flowers'" in view.remedy and "--data NAME" in view.remedy

            view = await fed.end(await fed.submit(plan.replace("rounds = 3", "rounds = 9"), parties=("node-1",)))
            assert REWORDED in view.cause and "--data" not in view.remedy

    drive(scenario())


def test_rejected_request_reaches_the_caller_with_its_code(tmp_path):
    async def scenario():
        async with federation(tmp_path, TWO, start=[]) as fed:
            with pytest.raises(ConfigError, match=REWORDED) as caught:
                await fed.submit(FEDAVG.replace("cohort = 2", "cohort = 5"))
            assert caught.value.code == reasons.TooFewParties(needed=5, invited=2, min_parties=2, setting="cohort")

    drive(scenario())


@pytest.mark.slow
def test_quarantined_party_is_found_and_released(tmp_path):
    async def list_quarantined(fed, run):
        history = [event async for event in fed.caller.events(run, follow=False)]
        return find_quarantined(decode_progress(event.progress) for event in history if event.progress)

    async def scenario():
        async with federation(tmp_path) as fed:
            run = await fed.submit(QUARANTINE_PLAN)
            first, party = await wait_for_verdict(fed, run, 0)
            since, _ = (await list_quarantined(fed, run))[party]
            assert since == first - 1

            await fed.caller.ask(api.ReleaseParty(run, party), api.Done)
            await wait_for_verdict(fed, run, first, party, quarantined=False)

    drive(scenario())


def test_simulated_quorum_error_has_the_partys_exception(monkeypatch):
    send = SimulatedParty.send

    def fail_to_contribute(self, to, message):
        if self.name != "server" and not isinstance(message, Withdraw):
            raise ZeroDivisionError("the client broke")
        return send(self, to, message)

    monkeypatch.setattr(SimulatedParty, "send", fail_to_contribute)
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=4), hs.learners.Softmax(), hs.clip(1.0) | hs.secure_sum())
    run = try_simulate(plan, iris())
    assert isinstance(run.error, QuorumNotReached) and isinstance(run.error.__cause__, ZeroDivisionError)


def test_times_exclude_the_wait_for_approval(capfd):
    def make_event(time, code):
        return api.Event(0, time, "", code.kind, "", None, str(code), detail=encode_code(code))

    history = [
        make_event(0.0, events.Inviting()),
        make_event(30.0, events.Started(2)),
        api.Event(0, 31.0, "", "round", "server", 1, "", encode(Progress(1, {}))),
        make_event(33.0, events.Ended("failed", "it broke", "server", 2)),
    ]
    run = api.RunView("1234", "hearts", "ada", "failed", "it broke", "server", "", 1, 2, 0.0, 30.0, 33.0, "", ())
    view = WatchView(run, json=False)
    timeline = Timeline()
    for event in history:
        view.event(event)
        timeline.add(event)
    view.end(run)

    *_, round_line, end_line = capfd.readouterr().err.splitlines()
    assert round_line.endswith(" 1.00 s") and end_line == "failed in 3.0 s; server, round 2: it broke"
    assert (timeline.began, timeline.measure_seconds(33.0)) == (30.0, 3.0)
