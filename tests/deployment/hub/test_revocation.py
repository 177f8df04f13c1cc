"""After a revocation notice (``Recall``), nodes exchange no messages with the revoked member, even across a crash."""

from __future__ import annotations

import dataclasses
import time
from pathlib import Path

import pytest

from hansa.deployment.guard.egress import ActiveRun
from hansa.deployment.identity import Credentials, read_invitation
from hansa.deployment.machine.settings import NodeLimits
from hansa.deployment.machine.supervisor import RunSpec
from hansa.deployment.node.node import Node
from hansa.deployment.store import Parcel
from hansa.deployment.transport import hub_client
from hansa.deployment.wire import api
from hansa.deployment.wire.packets import Recall, Start
from hansa.deployment.wire.sealing import Envelope, seal
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import SealError
from tests.deployment.federation import MEAN, PLAN, Federation, drive, federation, iris, refusal

FEDAVG = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 3")
LONG = FEDAVG.replace("rounds = 3", "rounds = 400")
PEERS = LONG.replace('"fedavg"', '"d_psgd"').replace("cohort = 3\n", "")
REVOKED = "node-1"


def get_active_run(node: Node, run: str) -> ActiveRun:
    assert run in node.active
    return node.active[run]


def get_revoked_party(spec: RunSpec) -> str:
    """Return the party on the revoked machine."""
    return next(party for party, host in spec.hosts.items() if host == REVOKED)


def seal_next_message(node: Node, run: str, credentials: Credentials) -> Parcel:
    """Return that party's next message to node-0, validly sealed by its machine."""
    spec = get_active_run(node, run).spec
    number = node.mailbox.last_number(f"{run}/{spec.attempt}", get_revoked_party(spec), "node-0") + 1
    envelope = Envelope(
        "trial", f"{run}/{spec.attempt}", REVOKED, "node-0", get_revoked_party(spec), "node-0", "t/1", number
    )
    body = seal(envelope, b"hello", credentials.sealing, node.credentials.sealing.public)
    return Parcel(run, 10**6, get_revoked_party(spec), "node-0", True, Body("t/1", len(body), body))


def assert_cut_off(node: Node, run: str, credentials: Credentials) -> None:
    """Assert that the node neither seals messages for the revoked machine nor opens any from it."""
    assert node.runs.recalled(run) == {REVOKED}
    spec = get_active_run(node, run).spec
    with pytest.raises(SealError, match="were revoked"):
        node.sealed_channel.seal(spec, "node-0", get_revoked_party(spec), Body("t/1", 1, b"x"))
    assert "were revoked" in refusal(node.take, "hub", seal_next_message(node, run, credentials))


async def start_peer_run(fed: Federation) -> tuple[str, Credentials]:
    """Start a decentralized run and stop the node to be revoked; return the run and that node's credentials."""
    run = await fed.submit(PEERS)
    await fed.until(lambda: run in fed.nodes["node-0"].active and run in fed.nodes[REVOKED].active, "it begins")
    credentials = fed.nodes[REVOKED].credentials
    await fed.stop_node(REVOKED)
    return run, credentials


@pytest.mark.slow
@pytest.mark.parametrize("away", [False, True], ids=["revoked before the crash", "revoked after the crash"])
def test_revocation_survives_node_crash(tmp_path: Path, away: bool) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(3)) as fed:
            run, credentials = await start_peer_run(fed)
            node = fed.nodes["node-0"]
            assert (
                node.sealed_channel.seal(get_active_run(node, run).spec, "node-0", REVOKED, Body("t/1", 1, b"x")).size
                > 1
            )
            if away:
                await fed.stop_node("node-0", crash=True)
            await fed.caller.ask(api.Revoke(REVOKED), api.Done)
            if not away:
                await fed.until(lambda: node.runs.recalled(run), "the revocation notice arrives")
                assert_cut_off(node, run, credentials)
                node.database.commit()
                await fed.stop_node("node-0", crash=True)
            node = await fed.start_node("node-0")
            await fed.until(lambda: node.runs.recalled(run), "it knows")
            assert_cut_off(node, run, credentials)
            # The rest of the run is unaffected.
            assert run in node.active and node.runs.state(run) == "started"

    drive(scenario())


@pytest.mark.slow
def test_uncommitted_revocation_is_redelivered(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(3)) as fed:
            run, credentials = await start_peer_run(fed)
            node = fed.nodes["node-0"]
            before = fed.hub.mailbox.sent("node-0", "")
            node.runs.recall(REVOKED)
            await fed.stop_node("node-0", crash=True)  # before the commit
            node = await fed.start_node("node-0", connect=False)
            assert node.runs.recalled(run) == frozenset()
            assert (
                node.sealed_channel.seal(get_active_run(node, run).spec, "node-0", REVOKED, Body("t/1", 1, b"x")).size
                > 1
            )
            await fed.caller.ask(api.Revoke(REVOKED), api.Done)
            assert fed.hub.mailbox.sent("node-0", "") > before  # a node that has reconnected also gets the absences
            await fed.until(lambda: node.runs.recalled(run), "the revocation notice arrives")
            assert_cut_off(node, run, credentials)

    drive(scenario())


def test_revocation_between_accept_and_start_applies(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(3), start=["node-0", REVOKED]) as fed:
            run = await fed.submit(LONG, server=REVOKED)
            node = fed.nodes["node-0"]
            await fed.until(lambda: node.runs.state(run) == "accepted", "it waits for node-2")
            node._control(Recall([REVOKED]))
            node._control(Start(run, 1, node.runs.offer(run).roles, {}))
            assert_cut_off(node, run, fed.nodes[REVOKED].credentials)
            await fed.caller.ask(api.StopRun(run), api.Done)

    drive(scenario())


@pytest.mark.slow
def test_revocation_applies_to_unexamined_offer(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(
            tmp_path, iris(3), start=["node-0", REVOKED], limits=NodeLimits(max_concurrent_runs=1)
        ) as fed:
            node = fed.nodes["node-0"]
            first = await fed.submit(LONG + MEAN)
            await fed.until(lambda: node.runs.state(first) == "accepted", "it waits for the others")
            second = await fed.submit(LONG + MEAN, server=REVOKED)
            await fed.until(lambda: node.runs.state(second) == "offered", "it waits for its turn")
            node._control(Recall([REVOKED]))
            assert node.runs.recalled(first) == frozenset(), "the two nodes do not communicate in this run"
            await fed.caller.ask(api.StopRun(first), api.Done)
            await fed.until(lambda: node.runs.state(second) == "accepted", "the offer is examined")
            node._control(Start(second, 1, node.runs.offer(second).roles, {}))
            assert (second, REVOKED) not in node.sealed_channel._keys
            assert (second, "hub") in node.sealed_channel._keys
            await fed.caller.ask(api.StopRun(second), api.Done)

    drive(scenario())


@pytest.mark.slow
def test_revoking_unrelated_names_is_harmless(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(3)) as fed:
            run = await fed.submit(LONG + MEAN)
            node = fed.nodes["node-0"]
            await fed.until(lambda: run in node.active, "it begins")
            node._control(Recall(["", "../../x", "node-2", "x" * 10_000] * 40))
            assert node.runs.recalled(run) == frozenset()
            await fed.caller.ask(api.StopRun(run), api.Done)
            assert (await fed.end(await fed.submit(FEDAVG, server="node-2"))).status == "completed"

    drive(scenario())


@pytest.mark.slow
def test_reinvited_node_is_readmitted_in_next_attempt(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(3)) as fed:
            run, credentials = await start_peer_run(fed)
            await fed.caller.ask(api.Revoke(REVOKED), api.Done)
            node = fed.nodes["node-0"]
            await fed.until(lambda: node.runs.recalled(run), "the revocation notice arrives")
            token = (await fed.caller.ask(api.Invite(REVOKED), api.Invited)).token
            invitation = dataclasses.replace(read_invitation(token), addresses=(str(fed.address),))
            await hub_client.join(credentials.home, invitation, time.time())
            await fed.start_node(REVOKED)
            await fed.stop_node("node-0", crash=True)
            node = await fed.start_node("node-0")
            # The new certificate does not readmit it to the current attempt.
            assert_cut_off(node, run, credentials)
            await fed.caller.ask(api.StopRun(run), api.Done)
            await fed.until(lambda: node.runs.state(run) == "ended", "it ends")
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            await fed.until(
                lambda: run in node.active and node.active[run].spec.attempt == 2, "the second attempt starts"
            )
            assert node.runs.recalled(run) == frozenset()
            assert (
                node.sealed_channel.seal(get_active_run(node, run).spec, "node-0", REVOKED, Body("t/1", 1, b"x")).size
                > 1
            )
            await fed.caller.ask(api.StopRun(run), api.Done)
            assert (await fed.end(await fed.submit(FEDAVG, server=REVOKED))).status == "completed"

    drive(scenario())
