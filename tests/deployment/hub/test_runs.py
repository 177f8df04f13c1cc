"""The run state machine, from submission to each terminal state with its cause, party and hint."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from hansa.core.message import encode
from hansa.core.protocol import Progress
from hansa.deployment.hub import run_admission as joining
from hansa.deployment.hub.membership import revoke_at
from hansa.deployment.hub.rosters import RosterBuilder
from hansa.deployment.machine.settings import HubLimits, HubSettings, NodeLimits
from hansa.deployment.wire import api
from hansa.deployment.wire.packets import Answer, End, Finished, Report, Trouble
from hansa.deployment.wire.worker_messages import Described
from hansa.deployment.worker.description import describe
from hansa.errors import ConfigError, NotAuthorized
from tests.deployment.federation import ANYTHING, MEAN, PLAN, TWO, Federation, drive, federation, iris, refusal
from tests.deployment.hub.runs import FEDAVG, LONG, get_answers, get_record, wait_for_round

FEDBUFF = PLAN.format(name="fedbuff").replace("cohort = 4", "concurrency = 3\nbuffer_size = 1")
ONE_OF_TWO = LONG.replace("cohort = 2", "cohort = 2\nquorum = 0.5") + MEAN
"""A long run that can go on without one of its two clients."""
SECURE_BOOSTING = """
protocol = { name = "boosting", rounds = 1 }
learner = { name = "boosted_trees" }
aggregation = [{ name = "clip", clip_norm = 1.0 }, { name = "secure_sum" }]
"""


def with_sampling(sampler: str, cohort: int) -> str:
    return with_cohort(FEDAVG, cohort).replace("[learner]", f"sampling = {{ name = {sampler} }}\n[learner]")


def with_cohort(plan: str, cohort: int) -> str:
    return plan.replace("cohort = 2", f"cohort = {cohort}")


def refuse_all(fed: Federation, name: str) -> Callable[[], Any]:
    return lambda: fed.start_node(name, fed.settings(name, policy=replace(ANYTHING, protocols=("fedsgd",))))


@pytest.mark.slow
def test_completed_run_has_expected_events_and_state(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = await fed.submit(FEDAVG)
            view = await fed.end(run)
            events = await fed.events(run)
            texts = [event.text for event in events if event.kind == "status"]
            assert texts == [
                "submitted by operator operator; queued", "inviting parties", "runs with 2 parties",
                "completed",
            ]  # fmt: skip
            assert sorted(event.party for event in events if event.kind == "answer") == fed.names
            assert [event.round for event in events if event.kind == "round"] == [0, 1, 2, 3]
            numbers = [event.number for event in events]
            assert numbers == sorted(set(numbers))
            assert (view.cause, view.party, view.remedy) == ("", "", "")
            assert view.ended is not None
            assert fed.hub.runs.table.events(run)[-1].text == "completed"
            # A completed run keeps only its model and its server's last checkpoint.
            for table in ("deliveries", "steps", "outbox"):
                assert fed.hub.database.read(f"SELECT * FROM {table}") == [], table
            assert fed.hub.database.read("SELECT party, live, secret FROM programs") == [("server", 0, b"")]
            assert fed.hub.database.read("SELECT party FROM states") == [("server",)]
            with pytest.raises(ConfigError, match="already completed"):
                await fed.caller.ask(api.StopRun(run), api.Done)
            with pytest.raises(ConfigError, match="is completed; only a run that was stopped or failed"):
                await fed.caller.ask(api.ResumeRun(run), api.Submitted)

    drive(scenario())


@pytest.mark.slow
def test_refusal_by_min_parties_names_the_quorum_that_the_nodes_accept(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=[]) as fed:
            for name in ("node-0", "node-1"):
                await fed.start_node(
                    name, fed.settings(name, policy=replace(ANYTHING, min_parties=2, allow_open_sums=True))
                )

            half = FEDAVG.replace("cohort = 2", "cohort = 2\nquorum = 0.5") + MEAN
            view = await fed.end(await fed.submit(half))
            assert view.status == "failed"
            assert view.cause.count("write quorum = 1.0") == 1 and "--min-parties" not in view.remedy

            view = await fed.end(await fed.submit(half.replace("quorum = 0.5", "quorum = 1.0")))
            assert view.status == "completed"

            # No quorum helps a cohort of one.
            view = await fed.end(await fed.submit(with_cohort(FEDAVG, 1)))
            assert view.remedy.startswith("change the plan as the refusal says") and "quorum = 1.0" not in view.cause

    drive(scenario())


@pytest.mark.slow
def test_run_starts_only_with_min_parties(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=["node-0"]) as fed:
            await refuse_all(fed, "node-1")()
            view = await fed.end(await fed.submit(FEDAVG))
            assert view.status == "failed"
            # The refusal ends the run, however many had accepted by then.
            assert view.cause[1:].startswith(
                " of 2 sites accepted and 2 are required: node-1 refused (policy: [policy] protocols"
            )
            assert view.party == "node-1"
            assert "--min-parties" in view.remedy
            assert fed.hub.metrics.failures.value("joining") == 1
            view = await fed.end(await fed.submit(with_cohort(FEDAVG, 1), least=1))
            assert view.status == "completed", view.cause
            answers = {seat.party: seat.answer for seat in view.participants}
            assert answers == {"server": "accepted", "node-0": "accepted", "node-1": "refused"}

    drive(scenario())


@pytest.mark.slow
def test_unresponsive_node_is_excluded_after_join_window(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=["node-0"]) as fed:
            run = await fed.submit(FEDAVG)
            await fed.until(lambda: get_answers(fed, run).count("accepted") == 2, "one accepts")
            fed.hub.runs.joining._decide(run)  # expire the join window
            view = await fed.end(run)
            assert (view.status, view.party) == ("failed", "node-1")
            assert "node-1 did not answer" in view.cause
            run = await fed.submit(with_cohort(LONG, 1), least=1)
            await fed.until(lambda: get_answers(fed, run).count("accepted") == 2, "one accepts")
            fed.hub.runs.joining._decide(run)  # expire the join window
            await wait_for_round(fed, run, 1)
            # A late node is notified and keeps no state for the run.
            late = await fed.start_node("node-1")
            await fed.until(lambda: late.runs.state(run) == "ended", "the node is notified")
            assert get_record(fed, run).status == "running"
            await fed.caller.ask(api.StopRun(run), api.Done)

    drive(scenario())


@pytest.mark.slow
def test_decisive_refusal_fails_run_immediately(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0"]) as fed:
            manual = await fed.start_node("node-1", fed.settings("node-1", policy=replace(ANYTHING, approval="manual")))
            run = await fed.submit(with_cohort(FEDAVG, 4))  # node-3 never connects
            await fed.until(
                lambda: get_answers(fed, run)[1:3] == ["accepted", "pending"], "one accepts, an owner is asked"
            )
            assert get_record(fed, run).status == "joining"
            await refuse_all(fed, "node-2")()
            view = await fed.end(run)
            assert (view.status, view.party) == ("failed", "node-2")
            assert view.cause.startswith("1 of 4 sites accepted and 4 are required: node-2 refused (policy: ")
            assert view.cause.endswith("; 2 had not decided yet")
            # The cause blames neither the pending node nor the offline one.
            assert not any(name in view.cause for name in ("node-1", "node-3"))
            assert [seat.reason for seat in view.participants][-1] == "the run ended before it answered"
            await fed.until(lambda: manual.runs.state(run) == "ended", "the approval request is withdrawn")
            late = await fed.start_node("node-3")
            # One refusal is tolerable here, so the run waits for the pending node.
            first, run = run, await fed.submit(with_cohort(FEDAVG, 3), least=3)
            await fed.until(lambda: sorted(get_answers(fed, run)[1:]) == ["accepted", "accepted", "pending", "refused"])
            assert get_record(fed, run).status == "joining"
            assert late.runs.state(first) in ("", "ended")  # its messages about the first run arrived earlier
            manual.offers.refuse(run, "not in August")
            view = await fed.end(run)
            assert "3 are required: node-1 refused (its owner's decision); node-2 refused (policy: " in view.cause
            assert view.cause.endswith("the owner of node-1 writes: not in August")

    drive(scenario(), 15.0)


@pytest.mark.slow
def test_cause_lists_all_timely_refusals(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=[]) as fed:
            for name in TWO.names:
                await refuse_all(fed, name)()
            view = await fed.end(await fed.submit(FEDAVG))
            assert "node-0 and node-1 refused ([policy] " in view.cause
            # A connected but unresponsive machine delays the failure only by the grace period.
            monkeypatch.setattr(joining, "REFUSAL_GRACE", 0.01)
            monkeypatch.setattr(fed.nodes["node-1"].offers, "add", lambda _: None)
            view = await fed.end(await fed.submit(FEDAVG))
            assert "node-0 refused" in view.cause and "node-1" not in view.cause

    drive(scenario())


@pytest.mark.slow
def test_revoking_submitter_stops_its_runs(tmp_path: Path) -> None:
    async def scenario() -> None:
        limits = HubSettings(limits=HubLimits(max_concurrent_runs=2))
        async with federation(tmp_path, TWO, hub=limits, start=["node-0"]) as fed:
            async with fed.person("ada", "submitter") as ada:
                runs = [await fed.submit(with_cohort(LONG, 1), ada, parties=("node-0",))]
                await wait_for_round(fed, runs[0], 1)
                runs += [await fed.submit(FEDAVG, ada), await fed.submit(FEDAVG, ada)]
                others = await fed.submit(FEDAVG)
                assert [get_record(fed, run).status for run in (*runs, others)] == [
                    "running",
                    "joining",
                    "queued",
                    "queued",
                ]
                await fed.caller.ask(api.Revoke("ada"), api.Done)
            for run in runs:
                view = await fed.view(run)
                assert (view.status, view.cause) == ("stopped", "its submitter, submitter ada, was revoked")
            assert get_record(fed, others).status == "joining"
            nodes = list(fed.nodes.values())
            await fed.until(lambda: all(node.runs.state(runs[0]) == "ended" for node in nodes), "the nodes stop")
            # An operator can resume such a run, and it survives a hub restart.
            await fed.caller.ask(api.ResumeRun(runs[0]), api.Submitted)
            await fed.stop_hub()
            await fed.start_hub()
            assert get_record(fed, runs[0]).status in ("joining", "running", "queued")

    drive(scenario())


def test_offline_revocation_stops_runs_at_startup(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=[]) as fed:
            async with fed.person("ada", "submitter") as ada:
                run = await fed.submit(FEDAVG, ada)
            await fed.stop_hub()
            assert revoke_at(tmp_path / "hub", "ada", time.time())
            await fed.start_hub()
            assert (get_record(fed, run).status, "ada, was revoked" in get_record(fed, run).cause) == ("stopped", True)

    drive(scenario())


@pytest.mark.slow
def test_client_roster_has_only_server_and_client_count(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = await fed.submit(FEDAVG + MEAN, server="node-1")
            assert (await fed.end(run)).status == "completed"
            client, server = fed.nodes["node-0"].runs, fed.nodes["node-1"].runs
            for message in (client.offer(run), client.start(run)):
                assert message is not None
                assert message.roles == {"server": ("server",), "client": ("node-0",)} and message.others == {
                    "client": 1
                }
            assert client.offer(run).hosts == {"server": "node-1", "node-0": "node-0"}
            for message in (server.offer(run), server.start(run)):
                assert message is not None
                assert message.roles == {"server": ("server",), "client": tuple(fed.names)} and not message.others

    drive(scenario())


def with_cast(plan: Described, hosts: Mapping[str, str]) -> Described:
    return msgspec.structs.replace(plan, cast={party: "server" if party == "server" else "client" for party in hosts})


def test_client_roster_size_is_constant() -> None:
    plan = describe(FEDAVG + MEAN)
    assert isinstance(plan, Described)
    for count in (10, 500):
        hosts = {"server": "hub", **{f"node-{number}": f"node-{number}" for number in range(count)}}
        rosters = RosterBuilder(with_cast(plan, hosts), hosts)
        roster = rosters.build("node-7")
        assert roster.parties == ("server", "node-7") and roster.machines == {"hub"}
        assert roster.others == {"client": count - 1}
        assert len(rosters.build("hub").parties) == count + 1 and len(rosters.representatives()) == 2


def test_parties_named_in_plan_are_in_every_roster() -> None:
    plan = describe(with_sampling('"fixed", names = ["node-1", "node-2"]', 2) + MEAN)
    assert isinstance(plan, Described)
    hosts = {"server": "hub", **{f"node-{number}": f"node-{number}" for number in range(4)}}
    roster = RosterBuilder(with_cast(plan, hosts), hosts).build("node-3")
    assert roster.parties == ("server", "node-3", "node-1", "node-2") and roster.others == {"client": 1}


@pytest.mark.slow
def test_join_event_names_offline_nodes(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=["node-0"]) as fed:
            run = await fed.submit(FEDAVG)
            texts = [event.text for event in await fed.events(run, "status")]
            assert texts[1:] == ["inviting parties", "waiting up to 60 s for node-1, which is offline"]
            fed.hub.runs.joining._decide(run)  # expire the join window
            view = await fed.end(run)
            assert (view.status, view.party) == ("failed", "node-1")
            assert "by naming the others with --parties" in view.remedy and "--min-parties" in view.remedy
            # A resumed run reports its offline nodes again, but not connected or uninvited ones.
            await fed.stop_node("node-0")
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            await fed.start_node("node-0")
            await fed.start_node("node-1")
            assert (await fed.end(run)).status == "completed"
            texts = [event.text for event in await fed.events(run, "status") if "waiting up to" in event.text]
            assert texts == [
                "waiting up to 60 s for node-1, which is offline", "waiting up to 60 s for node-0 and node-1, which are offline",
            ]  # fmt: skip
            await fed.stop_node("node-1")
            single_run = await fed.submit(with_cohort(FEDAVG, 1), parties=("node-0",), seconds=5.5)
            assert (await fed.end(single_run)).status == "completed"
            assert not [event for event in await fed.events(single_run) if "waiting up to" in event.text]

    drive(scenario())


@pytest.mark.slow
def test_long_offline_list_is_abbreviated(tmp_path: Path) -> None:
    async def scenario() -> None:
        names = [f"node-{number}" for number in range(10)]
        async with federation(tmp_path, data=iris(10), start=[]) as fed:
            run = await fed.submit(FEDAVG, seconds=7.5, server="node-9")
            texts = (await fed.events(run, "status"))[-1].text
            # The server's machine is also a client's, and is listed once.
            first = ", ".join(["node-9", *names[:7]])
            assert texts == f"waiting up to 7.5 s for {first} and 2 more, which are offline"

    drive(scenario())


@pytest.mark.slow
def test_server_refusal_fails_run_immediately(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0"]) as fed:
            await refuse_all(fed, "node-3")()
            run = await fed.submit(with_cohort(FEDAVG, 1), server="node-3", parties=("node-0", "node-1"), least=1)
            view = await fed.end(run)
            assert (view.status, view.party) == ("failed", "server")
            assert "node-3 (server) refused (policy:" in view.cause and "node-1" not in view.cause
            assert "place the server elsewhere" in view.remedy

    drive(scenario(), 15.0)


@pytest.mark.slow
def test_manual_approval_extends_join_window_until_timeout(tmp_path: Path) -> None:
    async def scenario() -> None:
        now, hub = time.time(), HubSettings(limits=HubLimits(approval_timeout=100.0))
        async with federation(tmp_path, TWO, hub=hub, start=["node-0"], clock=lambda: now) as fed:
            manual = fed.settings("node-1", policy=replace(ANYTHING, approval="manual"))
            node = await fed.start_node("node-1", manual)
            run = await fed.submit(FEDAVG)
            await fed.until(
                lambda: get_answers(fed, run).count("accepted") == 2 and "pending" in get_answers(fed, run),
                "the owner is asked",
            )
            fed.hub.runs.joining._decide(run)  # expire the join window
            assert get_record(fed, run).status == "joining"
            node.offers.approve(run)
            assert (await fed.end(run)).status == "completed"
            # With enough acceptances, the run does not wait for an approval.
            run = await fed.submit(with_cohort(FEDAVG, 1), least=1)
            await fed.until(
                lambda: get_answers(fed, run).count("accepted") == 2 and "pending" in get_answers(fed, run), "asked"
            )
            fed.hub.runs.joining._decide(run)
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            assert [seat.answer for seat in view.participants][-1] == "pending"
            await fed.until(lambda: node.runs.state(run) == "ended", "the approval request is withdrawn")
            with pytest.raises(ConfigError, match="has already ended"):
                node.offers.approve(run)
            run = await fed.submit(FEDAVG)
            await fed.until(
                lambda: get_answers(fed, run).count("accepted") == 2 and "pending" in get_answers(fed, run), "asked"
            )
            now += 101.0
            fed.hub.runs.joining._decide(run)
            view = await fed.end(run)
            assert (view.status, view.party) == ("failed", "node-1")
            assert "the owner of node-1 has not approved it in time" in view.cause

    drive(scenario())


@pytest.mark.slow
def test_stopped_run_resumes_to_identical_model(tmp_path: Path) -> None:
    plan = FEDAVG.replace("rounds = 3", "rounds = 30")

    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            reference = await fed.run(plan)
            run = await fed.submit(plan)
            for stop in (5, 12, 20):
                await wait_for_round(fed, run, stop)
                await fed.caller.ask(api.StopRun(run), api.Done)
                view = await fed.view(run)
                assert (view.status, view.cause) == ("stopped", "stopped by operator operator")
                assert f"hansa resume {run}" in view.remedy
                # Resume immediately: late messages of the old attempt must not affect the new one.
                await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            np.testing.assert_array_equal(fed.model(run).flat, reference.flat)
            rounds = [event.round or 0 for event in await fed.events(run, "round")]
            assert len(rounds) < 31 + 3 * 4  # it did not restart from round 0

    drive(scenario())


@pytest.mark.slow
def test_queued_and_joining_runs_can_be_stopped_and_resumed(tmp_path: Path) -> None:
    settings = HubSettings(limits=HubLimits(max_concurrent_runs=1))

    async def scenario() -> None:
        async with federation(tmp_path, TWO, hub=settings, start=["node-0"]) as fed:
            joining, queued = await fed.submit(FEDAVG), await fed.submit(FEDAVG)
            assert [get_record(fed, run).status for run in (joining, queued)] == ["joining", "queued"]
            for run in (queued, joining):
                await fed.caller.ask(api.StopRun(run), api.Done)
                assert (await fed.end(run)).status == "stopped"
            await fed.start_node("node-1")
            for run in (queued, joining):
                await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            for run in (queued, joining):
                view = await fed.end(run)
                assert view.status == "completed", view.cause

    drive(scenario())


def test_scheduler_prefers_owner_with_fewest_active_runs(tmp_path: Path) -> None:
    settings = HubSettings(limits=HubLimits(max_concurrent_runs=2))

    async def scenario() -> None:
        async with (
            federation(tmp_path, TWO, hub=settings, start=[]) as fed,
            fed.person("ada", "submitter") as ada,
            fed.person("bob", "submitter") as bob,
        ):
            greedy = [await fed.submit(FEDAVG, by=ada) for _ in range(4)]
            modest = await fed.submit(FEDAVG, by=bob)
            assert [get_record(fed, run).status for run in greedy] == ["joining", "joining", "queued", "queued"]
            await ada.ask(api.StopRun(greedy[0]), api.Done)
            assert get_record(fed, modest).status == "joining"
            await bob.ask(api.StopRun(modest), api.Done)
            assert get_record(fed, greedy[2]).status == "joining"
            with pytest.raises(NotAuthorized):
                await bob.ask(api.StopRun(greedy[1]), api.Done)

    drive(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("crash", [False, True])
def test_hub_restart_recovers_runs_in_every_state(crash: bool, tmp_path: Path) -> None:
    settings = HubSettings(limits=HubLimits(max_concurrent_runs=2))
    once = with_cohort(FEDAVG, 1)
    plan = once.replace("rounds = 3", "rounds = 8")

    async def scenario() -> None:
        async with federation(tmp_path, TWO, hub=settings, start=["node-0"]) as fed:
            done = await fed.submit(once, parties=("node-0",))
            await fed.end(done)
            running = await fed.submit(plan, parties=("node-0",))
            joining, queued = await fed.submit(FEDAVG), await fed.submit(FEDAVG)
            await wait_for_round(fed, running, 3)
            before = fed.model(done).flat
            await fed.stop_hub(crash=crash)
            await fed.start_hub()
            assert get_record(fed, done).status == "completed"
            assert get_record(fed, joining).status == "joining"
            assert get_record(fed, queued).status in ("queued", "joining")
            np.testing.assert_array_equal(fed.model(done).flat, before)
            await fed.start_node("node-1")
            for run in (running, joining, queued):
                view = await fed.end(run)
                assert view.status == "completed", view.cause
            reference = await fed.run(plan, parties=("node-0",))
            np.testing.assert_array_equal(fed.models(running)["server"].flat, reference.flat)

    drive(scenario())


def test_join_window_elapses_while_hub_is_down(tmp_path: Path) -> None:
    async def scenario() -> None:
        now = time.time()
        async with federation(tmp_path, TWO, start=["node-0"], clock=lambda: now) as fed:
            run = await fed.submit(FEDAVG, seconds=60.0)
            await fed.stop_hub()
            now += 61.0
            await fed.start_hub()
            view = await fed.end(run)
            assert view.status == "failed"
            assert "did not answer" in view.cause

    drive(scenario())


@pytest.mark.slow
def test_run_fails_at_time_limit(tmp_path: Path) -> None:
    settings = HubSettings(limits=HubLimits(max_run_time=0.1))

    async def scenario() -> None:
        async with federation(tmp_path, TWO, hub=settings) as fed:
            view = await fed.end(await fed.submit(LONG.replace("rounds = 400", "rounds = 10000")))
            assert view.status == "failed"
            assert "hub's limit of 0.1 s" in view.cause
            assert fed.hub.metrics.failures.value("time-limit") == 1
            assert "hub.toml" in view.remedy

    drive(scenario())


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.slow
def test_run_fails_when_server_node_stays_offline(restart: bool, tmp_path: Path) -> None:
    impatient = HubSettings(limits=HubLimits(pause_timeout=0.1))

    async def scenario() -> None:
        async with federation(tmp_path, TWO, hub=None if restart else impatient) as fed:
            run = await fed.submit(LONG, server="node-1")
            await wait_for_round(fed, run, 1)
            if restart:  # a restarted hub must also notice that the node is offline
                await fed.stop_node("node-1")
                await fed.stop_hub()
                await fed.start_hub(impatient)
            else:
                await fed.stop_node("node-1")
            view = await fed.end(run)
            assert (view.status, view.party) == ("failed", "server")
            assert view.cause == "node-1 has been offline for 0.1 s, and the run cannot continue without it"
            assert fed.hub.metrics.failures.value("away") == 1
            await fed.start_node("node-1")

    drive(scenario())


@pytest.mark.slow
def test_events_report_disconnect_and_reconnect(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = await fed.submit(ONE_OF_TWO)
            await wait_for_round(fed, run, 1)
            await fed.stop_node("node-1")
            fed.hub.runs.running.absentees._report("node-1")  # skip the grace period for brief disconnections
            await fed.start_node("node-1")
            texts = [event.text for event in await fed.events(run, "status") if event.party == "node-1"]
            until = "a round that needs it times out after at most 600 s"
            assert texts == [f"node-1 is offline; {until}", "node-1 reconnected"]
            await fed.caller.ask(api.StopRun(run), api.Done)

    drive(scenario())


@pytest.mark.parametrize("others_finished", [False, True])
@pytest.mark.slow
def test_decentralized_run_reports_a_lost_peer(others_finished: bool, tmp_path: Path) -> None:
    rounds = 2 if others_finished else 400
    plan = (
        PLAN.format(name="d_psgd").replace("cohort = 4", "deadline = 0.3").replace("rounds = 3", f"rounds = {rounds}")
    )

    async def scenario() -> None:
        async with federation(tmp_path, iris(3)) as fed:
            supervision = fed.hub.runs.running
            finish = supervision._finish
            # The hub never learns that node-2 has finished, however fast it is.
            supervision._finish = lambda run, party, how: (
                None if (party, how) == ("node-2", 1) else finish(run, party, how)
            )
            run = await fed.submit(plan)
            await wait_for_round(fed, run, 1)
            if others_finished:
                await fed.until(lambda: sum(seat.finished for seat in fed.hub.runs.table.seats(run)) == 2, "two finish")
            supervision.absentees.on_offline = lambda run: None
            await fed.stop_node("node-2")
            await fed.until(lambda: not supervision._connected("node-2"), "the hub notices")
            supervision._on_reconnect_timeout(run, "node-2", 600.0)
            texts = [event.text for event in await fed.events(run, "trouble") if event.party == "node-2"]
            assert texts == ["node-2 has been offline for 600 s; the run continues without it"]
            assert get_record(fed, run).status == ("completed" if others_finished else "running")

    drive(scenario())


@pytest.mark.slow
def test_control_messages_for_foreign_parties_are_rejected(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0", "node-1"]) as fed:
            run = await fed.submit(ONE_OF_TWO, parties=("node-0", "node-1"), name="theirs")
            await wait_for_round(fed, run, 1)
            receive, frame = partial(refusal, fed.hub.runs.receive), encode(Progress(1, {}, {}))
            assert "hosts none of its parties" in receive("node-3", Trouble(run, 1, "server", "E", "x", fatal=True))
            assert "hosts none of its parties" in receive("node-3", Answer(run, 1, "refused"))
            assert "this run does not exist" in receive("node-3", Finished("00000000000000ff", 1, "server"))
            assert "not hosted on this node" in receive("node-0", Trouble(run, 1, "server", "E", "x", fatal=True))
            assert "not hosted on this node" in receive("node-0", Trouble(run, 1, "node-1", "E", "x", fatal=True))
            assert "not hosted on this node" in receive("node-0", Finished(run, 1, "server"))
            assert receive("node-0", Finished(run, 1, "node-0"))  # a client cannot end a run
            assert receive("node-0", Report(run, "node-0", frame))
            # Stale and duplicate messages are ignored, and exclude nobody.
            for message in (
                Trouble(run, 7, "node-0", "E", "x", fatal=True),
                Answer(run, 1, "accepted"),
                Answer(run, 1, "refused"),
            ):
                assert receive("node-0", message) == ""
            ends = fed.hub.database.read("SELECT inline FROM outbox WHERE peer = 'node-0' AND run = ''")
            assert not any(End.tag.encode() in bytes(frame) for (frame,) in ends)
            # A client's fatal error is recorded, but does not end the run.
            assert receive("node-0", Trouble(run, 1, "node-0", "E", "its disk broke", fatal=True)) == ""
            assert get_record(fed, run).status == "running"
            assert [event.text for event in await fed.events(run, "trouble")] == ["E: its disk broke"]
            await fed.caller.ask(api.StopRun(run), api.Done)
            assert receive("node-0", Trouble(run, 1, "node-0", "E", "crossed the end")) == ""
            assert get_record(fed, run).status == "stopped"

    drive(scenario())


INVALID_REQUESTS: list[tuple[dict[str, Any], str]] = [
    ({"parties": ("node-0", "nobody")}, "unknown node 'nobody'"),
    ({"server": "nobody"}, "unknown node 'nobody'"),
    ({"parties": ("hub",)}, "the hub owns no data"),
    ({"least": 3}, "min_parties must be between 0 and the 2 invited sites, not 3"),
    ({"least": -1}, "min_parties must be between"),
    ({"seconds": -1.0}, "join window"),
    ({"seconds": 1e9}, "join window"),
    ({"seconds": float("nan")}, "join window"),
    ({"plan": "this is no plan"}, "plan"),
    ({"plan": FEDAVG.replace("fedavg", "fedavgg")}, "fedavg"),
    (
        {"plan": with_cohort(FEDAVG, 3)},
        r"^\[protocol\] cohort = 3 needs 3 parties, and 2 are invited: set cohort to 2 .*cohort=2\), or invite more parties$",
    ),
    ({"parties": ("node-0", "node-0")}, "cohort = 2 needs 2 parties, and 1 is invited: set cohort to 1 or less"),
    (
        {"least": 1},
        "with --min-parties 1 the run could start with fewer: set cohort to 1 or less .*, or raise --min-parties to 2$",
    ),
    ({"plan": with_sampling('"poisson"', 3)}, "cohort = 3 needs 3 parties, and 2 are invited"),
    ({"plan": SECURE_BOOSTING}, "^the plan needs 3 parties, and 2 are invited: invite more parties$"),
    ({"plan": FEDBUFF}, "concurrency = 3 needs 3 parties, and 2 are invited: set concurrency to 2 or less"),
    ({"plan": with_sampling('"fixed", names = ["node-1", "node-7"]', 1)}, "names 'node-7', which is not invited"),
    (
        {"plan": with_sampling('"fixed", names = ["node-1"]', 1), "parties": ("node-0",)},
        "names 'node-1', which is not invited: add it to --parties",
    ),
]


@pytest.mark.slow
def test_invalid_submission_stores_nothing(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=[]) as fed:
            for fields, pattern in INVALID_REQUESTS:
                with pytest.raises(ConfigError, match=pattern):
                    await fed.submit(**{"plan": FEDAVG, **fields})
                assert fed.hub.runs.table.all() == []
                assert fed.hub.database.read("SELECT * FROM seats") == []

    drive(scenario())


@pytest.mark.slow
def test_plans_run_with_sufficient_invited_parties(tmp_path: Path) -> None:
    cases: list[tuple[str, dict[str, Any]]] = [
        (with_sampling('"fixed", names = ["node-1", "node-2"]', 9), {"parties": ("node-1", "node-2")}),
        (with_sampling('"poisson"', 3), {}),
        (FEDBUFF.replace("concurrency = 3", "concurrency = 2"), {"parties": ("node-1", "node-2")}),
        (PLAN.format(name="cyclic").replace("cohort = 4", ""), {"parties": ("node-1",)}),
        (PLAN.format(name="d_psgd").replace("cohort = 4", ""), {"parties": ("node-1", "node-2"), "least": 1}),
    ]

    async def scenario() -> None:
        async with federation(tmp_path, iris(3)) as fed:
            for plan, fields in cases:
                view = await fed.end(await fed.submit(plan.replace("rounds = 3", "rounds = 1"), **fields))
                assert view.status == "completed", (plan, view.cause)

    drive(scenario())


@pytest.mark.slow
def test_node_enforces_runs_at_once(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, limits=NodeLimits(max_concurrent_runs=1)) as fed:
            peak = 0

            def busy(run: str) -> Callable[[], bool]:
                return lambda: get_answers(fed, run).count("pending") == 2

            def has_ended(run: str) -> bool:
                nonlocal peak
                for node in fed.nodes.values():
                    peak = max(peak, len(node.runs.all(("examined", "accepted", "started"))))
                return get_record(fed, run).status in ("completed", "failed")

            first = await fed.submit(LONG)
            await wait_for_round(fed, first, 1)
            others = [await fed.submit(FEDAVG) for _ in range(2)]
            for run in others:
                await fed.until(busy(run), "all say that they are busy")
                fed.hub.runs.joining._decide(run)  # expire the window: a busy node does not count as absent
                assert get_record(fed, run).status == "joining"
                assert "is busy with another run" in (await fed.events(run, "answer"))[0].text
            await fed.until(
                lambda: all(node.runs.state(run) == "offered" for node in fed.nodes.values() for run in others),
                "the early examinations, which need no slot, are over",
            )
            await fed.caller.ask(api.StopRun(first), api.Done)
            for run in others:
                await fed.until(partial(has_ended, run), "the run ends")
                assert get_record(fed, run).status == "completed", get_record(fed, run).cause
            assert peak == 1

    drive(scenario())
