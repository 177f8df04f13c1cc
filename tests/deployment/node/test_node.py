"""The node daemon: policy decisions, manual approval, crash recovery and certificate renewal."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from hansa.deployment.guard.policy import Policy
from hansa.deployment.hub.owner_reasons import strip_reasons
from hansa.deployment.identity import SealingKeys
from hansa.deployment.identity.csr import make_request, read_request
from hansa.deployment.identity.keys import make_tls_key
from hansa.deployment.machine.settings import NodeLimits, NodeSettings, parse
from hansa.deployment.wire import api
from hansa.deployment.wire.packets import Answer, End, Offer, Sending, control
from hansa.errors import ConfigError, IdentityError, LinkError, StoreError
from tests.deployment.federation import ANYTHING, MEAN, PLAN, TWO, Federation, drive, federation, refusal

FEDAVG = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2")
LONG = FEDAVG.replace("rounds = 3", "rounds = 400")
NODE_TOML = """
[data.iris]
source = "sklearn:iris"
[policy]
protocols = ["fedavg"]
learners = ["*"]
submitters = ["operator/operator"]
data = ["iris"]
approval = "automatic"
min_parties = 1
max_rounds = 2
"""


def current_round(fed: Federation, run: str) -> int:
    record = fed.hub.runs.table.get(run)
    assert record is not None
    return record.round or 0


@pytest.mark.slow
def test_refusal_names_node_and_policy_line(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=["node-0"]) as fed:
            settings = parse(NodeSettings, NODE_TOML, tmp_path / "node.toml")
            node = await fed.start_node("node-1", settings)
            view = await fed.end(await fed.submit(FEDAVG))
            assert (view.status, view.party) == ("failed", "node-1")
            line = 1 + NODE_TOML.splitlines().index("max_rounds = 2")
            assert f"node.toml line {line}" in view.cause or f"line {line}" in view.cause, view.cause
            assert "max_rounds = 2 does not allow 3 rounds" in view.cause
            (answer,) = [event.text for event in await fed.events(view.run, "answer") if event.party == "node-1"]
            assert answer.startswith("node-1 refused: ")
            assert node.runs.state(view.run) in ("refused", "ended")
            assert node.database.read("SELECT * FROM programs") == []

    drive(scenario())


def test_empty_policy_refuses_all_runs(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, policy=Policy()) as fed:
            view = await fed.end(await fed.submit(FEDAVG))
            assert view.status == "failed"
            assert view.cause.startswith("0 of 2 sites accepted")

    drive(scenario())


def test_refusal_names_unbound_dataset(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            view = await fed.end(await fed.submit(FEDAVG, data="hearts"))
            assert view.status == "failed"
            assert "no dataset named 'hearts'" in view.cause

    drive(scenario())


def test_no_program_runs_before_manual_approval(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, policy=replace(ANYTHING, approval="manual")) as fed:
            run = await fed.submit(FEDAVG)
            for node in fed.nodes.values():
                await fed.until(node.offers.pending, "the run is pending")
                (offer,) = node.offers.pending()
                assert (offer.run, offer.submitter, offer.data) == (run, "operator/operator", "iris")
                assert node.database.read("SELECT * FROM programs") == []
            # A pending offer survives a crash.
            await fed.stop_node("node-1", crash=True)
            node = await fed.start_node("node-1")
            assert [offer.run for offer in node.offers.pending()] == [run]
            for node in fed.nodes.values():
                node.offers.approve(run)
                with pytest.raises(ConfigError, match="is already approved"):
                    node.offers.approve(run)
                with pytest.raises(ConfigError, match="is already approved"):
                    node.offers.refuse(run, "too late")
            assert (await fed.end(run)).status == "completed"
            run = await fed.submit(FEDAVG)
            for node in fed.nodes.values():
                await fed.until(node.offers.pending, "the run is pending")
            for name, node in fed.nodes.items():
                if name == "node-1":
                    node.offers.refuse(run, "not this month")
                else:
                    node.offers.approve(run)
            view = await fed.end(run)
            assert (view.status, view.party) == ("failed", "node-1")
            assert "node-1 refused" in view.cause and "the owner of node-1 writes: not this month" in view.cause
            assert strip_reasons(view) == fed.hub.runs.table.get(run).cause

            await fed.until(lambda: fed.nodes["node-0"].runs.state(run) == "ended", "node-0 learns of the end")
            logs = {name: (tmp_path / name / "audit.log").read_text() for name in ("hub", "node-0", "node-1")}
            assert [name for name, log in logs.items() if "not this month" in log] == ["node-1"]
            with pytest.raises(ConfigError, match="no run 'unknown'"):
                fed.nodes["node-0"].offers.approve("unknown")

    drive(scenario())


@pytest.mark.slow
@pytest.mark.parametrize(("server", "crash"), [("node-1", True), ("node-1", False), ("hub", True)])
def test_restarted_node_resumes_with_same_model(server: str, crash: bool, tmp_path: Path) -> None:
    plan = FEDAVG.replace("rounds = 3", "rounds = 10")

    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            baseline = await fed.run(plan)
            run = await fed.submit(plan, server=server)
            for name, number in (("node-0", 3), ("node-1", 6)):
                await fed.until(lambda number=number: current_round(fed, run) >= number, f"round {number}")  # type: ignore[misc]
                await fed.stop_node(name, crash=crash)
                await fed.start_node(name)
            view = await fed.end(run)
            assert view.status == "completed", (view.cause, view.party)
            np.testing.assert_array_equal(fed.model(run).flat, baseline.flat)

    drive(scenario(), 60.0)


@pytest.mark.slow
def test_reconnection_loses_and_duplicates_nothing(tmp_path: Path) -> None:
    plan = FEDAVG.replace("rounds = 3", "rounds = 8")

    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            baseline = await fed.run(plan)
            run = await fed.submit(plan)
            for number, name in ((1, "node-0"), (3, "node-1"), (5, "node-0")):
                await fed.until(lambda number=number: current_round(fed, run) >= number, f"round {number}")  # type: ignore[misc]
                await fed.cut(name)
                await fed.dial(name)
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            np.testing.assert_array_equal(fed.model(run).flat, baseline.flat)

    drive(scenario())


@pytest.mark.slow
def test_end_followed_by_offer_does_not_affect_next_attempt(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = await fed.submit(LONG)
            await fed.until(lambda: current_round(fed, run) >= 2, "the run starts")
            node = fed.nodes["node-0"]
            await fed.cut("node-0")
            await fed.caller.ask(api.StopRun(run), api.Done)
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            await fed.dial("node-0")  # the End and the next Offer arrive together
            await fed.until(lambda: node.runs.state(run) == "started", "the node rejoins")
            before = current_round(fed, run)
            await fed.until(lambda: current_round(fed, run) > before + 2, "the run continues")
            await fed.caller.ask(api.StopRun(run), api.Done)
            await fed.until(lambda: node.runs.state(run) == "ended", "it ends")
            assert node.supervisor.programs() == 0

    drive(scenario())


@pytest.mark.slow
def test_ended_run_stays_ended_after_crash(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = await fed.submit(LONG)
            await fed.until(lambda: current_round(fed, run) >= 1, "the run starts")
            node = fed.nodes["node-0"]
            node._control(End(run, 1, "stopped", "for a test"))
            node.database.commit()
            await fed.stop_node("node-0", crash=True)
            node = await fed.start_node("node-0")
            assert node.runs.state(run) == "ended"
            assert node.supervisor.programs() == 0
            await fed.caller.ask(api.StopRun(run), api.Done)

    drive(scenario())


@pytest.mark.slow
def test_end_of_another_attempt_is_ignored(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = await fed.submit(LONG)
            await fed.until(lambda: current_round(fed, run) >= 1, "the run starts")
            node = fed.nodes["node-0"]
            node._control(End(run, 2, "stopped", ""))
            node._control(End("00000000000000ff", 1, "stopped", ""))
            assert node.runs.state(run) == "started"
            await fed.caller.ask(api.StopRun(run), api.Done)

    drive(scenario())


def test_peer_message_before_start_is_retryable(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=["node-0"]) as fed:
            run = await fed.submit(FEDAVG)
            node = fed.nodes["node-0"]
            await fed.until(lambda: node.runs.state(run) == "accepted", "it waits for the others")
            sending = Sending(run, 1, "node-1", "node-0", True, "t/1", 1, b"x")
            # A refusal is permanent, and would lose the message.
            with pytest.raises(LinkError, match="has not started on this node yet"):
                node.admit("node-1", sending)
            assert "does not participate" in refusal(node.admit, "hub", sending)
            await fed.caller.ask(api.StopRun(run), api.Done)
            await fed.until(lambda: node.runs.state(run) == "ended", "it ends")
            assert "does not participate" in refusal(node.admit, "node-1", sending)

    drive(scenario())


@pytest.mark.slow
def test_peer_with_changed_sealing_keys_is_rejected(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            assert (await fed.end(await fed.submit(FEDAVG, server="node-1"))).status == "completed"
            # The operator issues node-1's name to someone else; every node that pinned its keys notices.
            hub, now = fed.hub, time.time()
            key, sealing = make_tls_key(), SealingKeys.make()
            request = read_request(make_request("node-1", key, sealing))
            pem = hub.authority.issue_member(request, "node", "node-1", now, 3600.0)
            certificate = fed.nodes["node-1"].credentials.certificate
            hub.members.add_certificate("node-1", "node", certificate.serial + 1, pem, now)
            view = await fed.end(await fed.submit(FEDAVG, server="node-1"))
            assert view.status == "failed"
            assert "pinned key mismatch: 'node-1'" in view.cause

    drive(scenario())


@pytest.mark.slow
def test_certificate_renewal_does_not_interrupt_run(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = await fed.submit(LONG)
            node = fed.nodes["node-1"]
            before = node.credentials
            first_stream = fed.hub._streams["node-1"]
            await node.renew()
            assert node.credentials.certificate.serial != before.certificate.serial
            assert node.credentials.sealing is before.sealing

            # The hub would close the first stream when its certificate expires, so the node replaces it without an error.
            await fed.until(lambda: fed.hub._streams.get("node-1", first_stream) is not first_stream, "it reconnects")
            assert node.metrics.reconnects.value() == 0
            reached = current_round(fed, run)
            await fed.until(lambda: current_round(fed, run) > reached + 2, "the run continues")
            await fed.caller.ask(api.StopRun(run), api.Done)
            assert (await fed.end(await fed.submit(FEDAVG, server="node-1"))).status == "completed"

    drive(scenario())


@pytest.mark.slow
def test_revoked_node_exits(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            await fed.caller.ask(api.Revoke("node-1"), api.Done)
            await fed.until(lambda: fed.ended.get("node-1") is not None, "node-1 ends")
            error = fed.ended.pop("node-1")
            assert isinstance(error, IdentityError)
            assert "was revoked" in str(error)
            assert (await fed.end(await fed.submit(FEDAVG.replace("cohort = 2", "cohort = 1")))).status == "completed"

    drive(scenario())


def test_home_is_locked_against_second_process(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            with pytest.raises(StoreError, match="in use by another process"):
                await fed.start_node("node-0")

    drive(scenario())


@pytest.mark.slow
def test_invalid_control_messages_are_rejected(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = "00000000000000ee"
            fed.hub.mailbox.put("node-0", "", "", "", control(Answer(run, 1, "accepted")))
            invalid_offer = Offer(
                run,
                1,
                "n",
                FEDAVG,
                "0" * 64,
                "operator/operator",
                "iris",
                {"client": ("node-1",)},
                {"node-1": "node-1"},
                {},
                1.0,
            )
            fed.hub.mailbox.put("node-0", "", "", "", control(invalid_offer))
            node = fed.nodes["node-0"]
            await fed.until(lambda: node.runs.state(run) == "refused", "it refuses")
            assert (await fed.end(await fed.submit(FEDAVG))).status == "completed"

    drive(scenario())


@pytest.mark.slow
def test_run_time_limit_persists_across_restarts(tmp_path: Path) -> None:
    now = [0.0]
    limits = NodeLimits(max_run_time=3600.0)

    async def scenario() -> None:
        now[0] = time.time()
        async with federation(tmp_path, TWO, clock=lambda: now[0], limits=limits) as fed:
            run = await fed.submit(
                LONG.replace("cohort = 2", "cohort = 2\nquorum = 0.5") + MEAN
            )  # it outlasts the node
            await fed.until(lambda: current_round(fed, run) >= 1, "the run starts")

            async def remaining_time() -> float:
                await fed.stop_node("node-0", crash=True)
                node = await fed.start_node("node-0", connect=False)
                return node.active_runs.clocks._states[run].timer.when() - asyncio.get_running_loop().time()

            assert 3500 < await remaining_time() <= 3600
            now[0] += 3000.0
            assert 500 < await remaining_time() <= 600
            now[0] -= 7200.0  # setting the clock back never extends the limit
            assert 3500 < await remaining_time() <= 3600
            now[0] += 7200.0 + 700.0
            await fed.stop_node("node-0", crash=True)
            node = await fed.start_node("node-0")
            await fed.until(lambda: node.runs.state(run) == "ended", "the run times out")
            assert not node.runs.all(("started",))
            await fed.until(lambda: fed.hub.runs.table.events(run, kind="trouble"), "the hub is notified")
            await fed.caller.ask(api.StopRun(run), api.Done)

    drive(scenario())
