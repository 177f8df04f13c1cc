"""A hub or node restored from a backup: which runs continue or fail, membership, and replay protection."""

from __future__ import annotations

import dataclasses
import shutil
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

pytest.importorskip("grpc", reason="needs the extra 'site'")

from hansa.deployment.hub.hub import Hub
from hansa.deployment.identity import Credentials, SealingKeys, read_invitation
from hansa.deployment.identity.authority import Authority
from hansa.deployment.identity.certificates import BACKDATE, Certificate, read
from hansa.deployment.identity.csr import make_request, read_request
from hansa.deployment.identity.keys import make_tls_key
from hansa.deployment.machine import supervisor
from hansa.deployment.machine.settings import HubLimits, HubSettings
from hansa.deployment.node.node import Node
from hansa.deployment.operations.backup import take
from hansa.deployment.operations.restore import Restored, restore
from hansa.deployment.process.address import Address
from hansa.deployment.store import Parcel, Record
from hansa.deployment.transport import hub_client
from hansa.deployment.transport.hub_client import calling
from hansa.deployment.wire import api
from hansa.deployment.wire.packets import Lane, Offer, Start
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import ConfigError, IdentityError, LinkError, MessageError, SealError
from tests.deployment.adversarial.helpers import connect_as, hello
from tests.deployment.federation import PLAN, TWO, Federation, drive, federation, iris

FEDAVG = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2")
LONG = FEDAVG.replace("rounds = 3", "rounds = 1000")
DROPOUT_TOLERANT = LONG.replace("cohort = 2", 'cohort = 2\nquorum = 0.5\ndeadline = 0.6\nmissed_quorum = "skip"')


def record(fed: Federation, run: str) -> Record:
    run_record = fed.hub.runs.table.get(run)
    assert run_record is not None
    return run_record


async def wait_for_round(fed: Federation, run: str, wanted: int) -> None:
    await fed.until(lambda: (record(fed, run).round or 0) >= wanted, f"round {wanted}")


def back_up(fed: Federation, name: str, now: float | None = None) -> Path:
    """Back up the hub or a node, and return the archive."""
    file = fed.folder / f"{name}-{len(list(fed.folder.iterdir()))}.tar"
    take(fed.folder / name, file, time.time() if now is None else now)
    return file


async def restore_hub(
    fed: Federation, file: Path, crash: bool = False, connect: bool = True, now: float = 0.0
) -> Restored:
    """Replace the hub's home with a restored backup, and restart it."""
    if fed._hub is not None:
        await fed.stop_hub(crash)
    shutil.rmtree(fed.folder / "hub")
    restored = restore(file, fed.folder / "hub", now or time.time())
    await fed.start_hub()
    if connect:
        await fed.until(lambda: all(fed.hub.connected(name) for name in fed.nodes), "the nodes reconnect")
    return restored


async def restore_node(fed: Federation, name: str, file: Path, **more: Any) -> Node:
    """Replace a node's home with a restored backup, and restart it."""
    if name in fed.nodes:
        await fed.stop_node(name)
    shutil.rmtree(fed.folder / name)
    restore(file, fed.folder / name, time.time())
    return await fed.start_node(name, **more)


def audit_lines(home: Path, *kinds: str) -> Sequence[str]:
    return [
        line for line in (home / "audit.log").read_text().splitlines() if any(f'"kind":"{k}"' in line for k in kinds)
    ]


# A hub.


@pytest.mark.slow
def test_restored_hub_keeps_results_and_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor, "INLINE", 64)  # store results in the spool

    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            first = await fed.submit(FEDAVG)
            assert (await fed.end(first)).status == "completed"
            model = fed.model(first)
            file = back_up(fed, "hub")
            for _ in range(2):
                assert (await fed.end(await fed.submit(FEDAVG))).status == "completed"
            restored = await restore_hub(fed, file)
            assert restored.left is not None
            assert (restored.left.runs, restored.left.results, restored.left.failed) == (1, 1, [])
            assert [view.run for view in (await fed.caller.ask(api.ListRuns(), api.RunList)).runs] == [first]
            np.testing.assert_array_equal(fed.model(first).flat, model.flat)
            (fetched := tmp_path / "fetched").mkdir()
            assert any(path.name == "model.safetensors" for path in await fed.caller.fetch(first, fetched))
            new_run = await fed.submit(FEDAVG)
            view = await fed.end(new_run)
            assert view.status == "completed", view.cause
            np.testing.assert_array_equal(fed.model(new_run).flat, model.flat)
            # A backup of a restored home works too.
            await restore_hub(fed, back_up(fed, "hub"))
            assert (await fed.end(await fed.submit(FEDAVG))).status == "completed"
            for name in fed.names:
                assert len(audit_lines(fed.folder / name, "peer-restored")) == 2

    drive(scenario(), 60.0)


@pytest.mark.slow
@pytest.mark.parametrize("crash", [False, True], ids=["stopped", "killed"])
def test_active_run_fails_everywhere_and_restarts(tmp_path: Path, crash: bool) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = await fed.submit(LONG)
            await wait_for_round(fed, run, 2)
            file = back_up(fed, "hub")
            await wait_for_round(fed, run, 10)
            restored = await restore_hub(fed, file, crash)
            assert restored.left is not None and [failed_run.run for failed_run in restored.left.failed] == [run]
            view = await fed.view(run)
            assert view.status == "failed" and view.cause.startswith("restored from a backup of 2")
            assert f"hansa resume {run}" in view.remedy
            for node in fed.nodes.values():
                await fed.until(lambda node=node: node.runs.state(run) == "ended", "its run ends")  # type: ignore[misc]
                await fed.until(lambda node=node: not node.supervisor.programs(), "its workers stop")  # type: ignore[misc]
                assert run not in node.active
                assert (
                    node.database.read("SELECT * FROM states") == node.database.read("SELECT * FROM deliveries") == []
                )
                assert "the hub was restored from a backup" in audit_lines(node.credentials.home, "ended")[-1]
            new_run = (await fed.caller.ask(api.ResumeRun(run), api.Submitted)).run
            assert new_run != run and new_run in (await fed.view(run)).remedy
            await wait_for_round(fed, new_run, 2)
            assert [node.runs.attempt(new_run) for node in fed.nodes.values()] == [1] * 2
            assert [node.runs.attempt(run) for node in fed.nodes.values()] == [1] * 2
            assert record(fed, new_run).owner == record(fed, run).owner
            await fed.caller.ask(api.StopRun(new_run), api.Done)

    drive(scenario(), 60.0)


@pytest.mark.slow
def test_run_resumed_after_backup_restarts_from_scratch(tmp_path: Path) -> None:
    plan = FEDAVG.replace("rounds = 3", "rounds = 30")

    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            baseline = await fed.run(plan)
            run = await fed.submit(plan)
            await wait_for_round(fed, run, 5)
            await fed.caller.ask(api.StopRun(run), api.Done)
            file = back_up(fed, "hub")
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)  # attempt 2, which only the nodes will remember
            assert (await fed.end(run)).status == "completed"
            await restore_hub(fed, file)
            assert (await fed.view(run)).status == "stopped"
            new_run = (await fed.caller.ask(api.ResumeRun(run), api.Submitted)).run
            assert new_run != run
            view = await fed.end(new_run)
            assert view.status == "completed", view.cause
            np.testing.assert_array_equal(fed.model(new_run).flat, baseline.flat)
            rounds = [event.round for event in await fed.events(new_run, "round")]
            assert rounds[0] == 0, "from the beginning"

    drive(scenario(), 60.0)


@pytest.mark.slow
def test_joining_run_fails_and_completed_run_is_kept(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=["node-0"]) as fed:
            completed = await fed.submit(FEDAVG.replace("cohort = 2", "cohort = 1"), parties=("node-0",))
            assert (await fed.end(completed)).status == "completed"
            joining = await fed.submit(FEDAVG)
            await fed.until(lambda: fed.nodes["node-0"].runs.state(joining) == "accepted", "it takes part")
            await restore_hub(fed, back_up(fed, "hub"))
            assert (await fed.view(joining)).status == "failed" and (await fed.view(completed)).status == "completed"
            await fed.until(lambda: fed.nodes["node-0"].runs.state(joining) == "ended", "the node is notified")
            with pytest.raises(ConfigError, match="only a run that was stopped or failed"):
                await fed.caller.ask(api.ResumeRun(completed), api.Submitted)

    drive(scenario())


@pytest.mark.slow
def test_node_rejects_original_home_after_restore(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=["node-0"]) as fed:
            file = back_up(fed, "hub")
            await fed.stop_hub()
            shutil.copytree(fed.folder / "hub", fed.folder / "old")
            await restore_hub(fed, file)
            node = fed.nodes["node-0"]
            await fed.stop_hub()
            shutil.rmtree(fed.folder / "hub")
            (fed.folder / "old").rename(fed.folder / "hub")
            await fed.start_hub()
            with pytest.raises(LinkError, match="stale home"):
                await node._connect(str(fed.address))
            assert not node.connected.is_set()
            # Backing up and restoring the old home gives it a new epoch.
            await restore_hub(fed, back_up(fed, "hub"))
            await fed.until(node.connected.is_set, "it is connected")

    drive(scenario())


@pytest.mark.slow
def test_manually_rolled_back_hub_is_rejected_until_restored(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=["node-0"]) as fed:
            plan = FEDAVG.replace("cohort = 2", "cohort = 1")
            await fed.stop_hub()
            shutil.copytree(fed.folder / "hub", fed.folder / "old")
            await fed.start_hub()
            node = fed.nodes["node-0"]
            await fed.until(node.connected.is_set, "it is back")
            assert (await fed.end(await fed.submit(plan, parties=("node-0",)))).status == "completed"
            await fed.stop_hub()
            shutil.rmtree(fed.folder / "hub")
            (fed.folder / "old").rename(fed.folder / "hub")
            await fed.start_hub()
            with pytest.raises(LinkError, match=r"rolled back to an older copy of its home.*hansa restore"):
                await node._connect(str(fed.address))
            await restore_hub(fed, back_up(fed, "hub"))
            assert (await fed.end(await fed.submit(plan, parties=("node-0",)))).status == "completed"

    drive(scenario())


# Membership at a restored hub.


def issue_certificate(fed: Federation, name: str, sealing: SealingKeys, at: float, kind: Any = "node") -> Certificate:
    """Issue a certificate with the federation's CA, without recording it at the hub."""
    authority, key = Authority.open(fed.folder / "hub" / "authority"), make_tls_key()
    pem = authority.issue_member(read_request(make_request(name, key, sealing)), kind, name, at, 86400.0)
    return read(pem, authority.certificate_pem, time.time())


def rejection(hub: Hub, certificate: Certificate) -> str:
    with pytest.raises(IdentityError) as caught:
        hub.require_valid(certificate)
    assert not hub.members.is_valid(certificate.serial)
    return str(caught.value)


@pytest.mark.slow
def test_certificate_renewed_after_backup_is_adopted(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            file = back_up(fed, "hub")
            node = fed.nodes["node-0"]
            await node.renew()
            await fed.cut("node-0")
            await fed.dial("node-0")
            serial = node.credentials.certificate.serial
            await restore_hub(fed, file)
            assert fed.hub.members.is_valid(serial)
            member = fed.hub.members.get("node-0")
            assert member is not None and member.serial == f"{serial:x}"
            assert len(audit_lines(fed.folder / "hub", "adopted")) == 1
            assert (await fed.end(await fed.submit(FEDAVG))).status == "completed"
            await fed.caller.ask(api.Revoke("node-0"), api.Done)
            assert "was revoked" in rejection(fed.hub, node.credentials.certificate)
            fed.ended.clear()

    drive(scenario())


def test_certificate_renewed_within_a_second_becomes_current(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            credentials = Credentials.load(fed.folder / "node-0", time.time())
            enrolled = credentials.certificate.not_before + BACKDATE
            await restore_hub(fed, back_up(fed, "hub", enrolled))
            renewed = issue_certificate(fed, "node-0", credentials.sealing, enrolled)
            fed.hub.require_valid(renewed)
            assert fed.hub.members.get("node-0").serial == f"{renewed.serial:x}"

    drive(scenario())


@pytest.mark.slow
def test_other_unknown_certificates_are_rejected(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            async with fed.person("ada", "submitter"):
                pass
            keys = {name: Credentials.load(fed.folder / name, time.time()).sealing for name in fed.names}
            before = issue_certificate(fed, "node-0", keys["node-0"], time.time())
            assert "was revoked" in rejection(fed.hub, before), "a hub that was never restored adopts nobody"
            await fed.caller.ask(api.Revoke("node-1"), api.Done)
            old, now = issue_certificate(fed, "node-0", keys["node-0"], time.time()), time.time() + 60
            await restore_hub(fed, back_up(fed, "hub", now), now=now)
            hub = fed.hub
            for certificate in (
                issue_certificate(fed, "node-0", SealingKeys.make(), now),  # an attacker with the CA key
                issue_certificate(fed, "stranger", SealingKeys.make(), now),
                issue_certificate(fed, "node-0", keys["node-0"], now, "operator"),
                issue_certificate(fed, "ada", keys["node-0"], now, "submitter"),
                old,  # issued before the backup, which would have recorded it
                issue_certificate(fed, "node-0", keys["node-0"], now, "observer"),
            ):
                assert "is not known to this hub, which was restored from a backup of" in rejection(hub, certificate)
            assert "not known" in rejection(hub, issue_certificate(fed, "node-1", keys["node-1"], now)), (
                "revoked before the copy"
            )
            assert audit_lines(fed.folder / "hub", "adopted") == []
            hub.require_valid(issue_certificate(fed, "node-0", keys["node-0"], now))
            assert len(audit_lines(fed.folder / "hub", "adopted")) == 1

    drive(scenario())


@pytest.mark.slow
def test_revocation_survives_restore(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            credentials = fed.nodes["node-0"].credentials
            await fed.caller.ask(api.Revoke("node-0"), api.Done)
            await fed.until(lambda: "node-0" in fed.ended, "node-0 ends")
            fed.ended.clear()
            await fed.stop_node("node-0")
            await restore_hub(fed, back_up(fed, "hub"))
            assert "was revoked" in rejection(fed.hub, credentials.certificate)
            with pytest.raises(IdentityError, match="revoked"):
                async with calling(replace(credentials, addresses=(str(fed.address),))):
                    pass

    drive(scenario())


@pytest.mark.slow
def test_restore_invalidates_invitations(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:

            async def join(token: str, home: str) -> None:
                invitation = dataclasses.replace(read_invitation(token), addresses=(str(fed.address),))
                await hub_client.join(tmp_path / home, invitation, time.time())

            tokens = [(await fed.caller.ask(api.Invite(name), api.Invited)).token for name in ("early", "late", "idle")]
            await join(tokens[0], "early")
            file = back_up(fed, "hub")
            await join(tokens[1], "late")
            restored = await restore_hub(fed, file)
            assert restored.left is not None and restored.left.invitations == 2
            for token, message in zip(tokens, ("already used", "was revoked", "was revoked"), strict=True):
                with pytest.raises(IdentityError, match=message):
                    await join(token, f"again {message} {token[-5:]}")
            late = Credentials.load(tmp_path / "late", time.time())
            assert "not known to this hub" in rejection(fed.hub, late.certificate)
            # After a new invitation, it joins with its existing keys.
            await join((await fed.caller.ask(api.Invite("late"), api.Invited)).token, "late")
            fed.hub.require_valid(Credentials.load(tmp_path / "late", time.time()).certificate)
            assert Credentials.load(tmp_path / "late", time.time()).sealing.public.same_as(late.sealing.public)

    drive(scenario())


# A node.


@pytest.mark.slow
def test_run_fails_if_server_node_is_restored(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = await fed.submit(LONG, server="node-1")
            await wait_for_round(fed, run, 3)
            file = back_up(fed, "node-1")
            await wait_for_round(fed, run, 6)
            node = await restore_node(fed, "node-1", file)
            view = await fed.end(run)
            assert (view.status, view.party) == ("failed", "server"), view
            assert "node-1 was restored from a backup and lost its state" in view.cause
            assert f"hansa resume {run}" in view.remedy
            assert node.runs.state(run) == "ended" and not node.supervisor.programs()
            for name in fed.names:
                await fed.until(lambda name=name: fed.nodes[name].runs.state(run) == "ended", "all end")  # type: ignore[misc]
            new_run = (await fed.caller.ask(api.ResumeRun(run), api.Submitted)).run
            assert new_run != run
            await wait_for_round(fed, new_run, 3)  # messages are sealed to the new epoch
            await fed.caller.ask(api.StopRun(new_run), api.Done)

    drive(scenario(), 60.0)


@pytest.mark.slow
def test_run_continues_without_restored_client(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = await fed.submit(DROPOUT_TOLERANT)
            await wait_for_round(fed, run, 2)
            node = await restore_node(fed, "node-1", back_up(fed, "node-1"))
            (trouble,) = [event.text for event in await fed.events(run, "trouble")]
            assert trouble == "node-1 was restored from a backup and lost its state; the run continues without it"
            await wait_for_round(fed, run, (record(fed, run).round or 0) + 3)
            assert not node.supervisor.programs() and node.runs.state(run) == "ended"
            await fed.caller.ask(api.StopRun(run), api.Done)
            # Its saved state is lost, so it would resume from a different round than the others.
            new_run = (await fed.caller.ask(api.ResumeRun(run), api.Submitted)).run
            assert new_run != run
            await fed.until(lambda: node.runs.state(new_run) == "started", "it is asked again")
            await fed.caller.ask(api.StopRun(new_run), api.Done)

    drive(scenario(), 60.0)


@pytest.mark.slow
def test_restored_node_counts_as_refusing_open_offer(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            await fed.stop_node("node-1")
            run = await fed.submit(FEDAVG)  # the offer waits for node-1
            await fed.until(lambda: fed.hub.mailbox.next("node-1", "", 0) is not None, "it is asked")
            await restore_node(fed, "node-1", back_up(fed, "node-1"))
            view = await fed.end(run)
            assert (view.status, view.party) == ("failed", "node-1")
            assert "node-1 refused (node-1 was restored from a backup and lost its state)" in view.cause
            assert (await fed.end(await fed.submit(FEDAVG))).status == "completed"

    drive(scenario())


@pytest.mark.slow
def test_queued_resume_fails_if_node_lost_its_state(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, hub=HubSettings(limits=HubLimits(max_concurrent_runs=1))) as fed:
            first = await fed.submit(LONG)
            await wait_for_round(fed, first, 2)
            second = await fed.submit(FEDAVG)
            await fed.caller.ask(api.StopRun(first), api.Done)
            assert (await fed.end(second)).status == "completed"
            third = await fed.submit(DROPOUT_TOLERANT)
            await wait_for_round(fed, third, 1)
            await fed.caller.ask(api.ResumeRun(first), api.Submitted)
            assert record(fed, first).status == "queued"
            await restore_node(fed, "node-0", back_up(fed, "node-0"))
            view = await fed.view(first)
            assert (view.status, view.party) == ("failed", "node-0") and "cannot resume" in view.cause
            assert fed.hub.metrics.failures.value("state-lost") == 1
            assert (await fed.view(third)).status == "running" and (await fed.view(second)).status == "completed"
            await fed.caller.ask(api.StopRun(third), api.Done)

    drive(scenario(), 60.0)


@pytest.mark.slow
def test_node_that_changes_epochs_does_not_affect_others(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0", "node-1"]) as fed:
            run = await fed.submit(LONG, parties=("node-0", "node-1"))
            await wait_for_round(fed, run, 2)
            for number in range(5):
                async with connect_as(fed, "node-2", epoch=f"{number:032x}"):
                    pass
            for former in (0, 3):
                with pytest.raises(LinkError, match="stale home"):
                    async with connect_as(fed, "node-2", epoch=f"{former:032x}"):
                        pass
            # The other nodes' run is unaffected.
            before = record(fed, run).round or 0
            await wait_for_round(fed, run, before + 3)
            assert (await fed.events(run, "trouble")) == []
            await fed.caller.ask(api.StopRun(run), api.Done)

    drive(scenario(), 60.0)


def test_sequence_mismatch_within_epoch_is_rejected(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            lanes, hub_epoch = [Lane("", 7)], fed.hub.mailbox.epoch
            with pytest.raises(LinkError, match="was rolled back"):
                async with connect_as(fed, "node-2", lanes=lanes, known=hub_epoch) as puppet:
                    await puppet.read_abort()
                    raise LinkError(await puppet.stream.details())
            async with connect_as(fed, "node-2", lanes=lanes, known="f" * 32):
                await fed.until(lambda: fed.hub.connected("node-2"))

    assert hello().known == ""
    drive(scenario())


@pytest.mark.slow
def test_old_messages_cannot_be_replayed_to_restored_node(tmp_path: Path) -> None:
    """A malicious hub replays a finished attempt that the restored node no longer remembers."""

    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            file = back_up(fed, "node-1")
            node = fed.nodes["node-1"]
            parcels: list[Parcel] = []
            real_open = node.sealed_channel.open

            def recording_open(spec: Any, parcel: Parcel) -> Any:
                parcels.append(parcel)
                return real_open(spec, parcel)

            node.sealed_channel.open = recording_open  # type: ignore[method-assign]
            run = await fed.submit(FEDAVG, server="node-1")
            await fed.until(lambda: node.runs.start(run) is not None, "it begins")
            offer, start = node.runs.offer(run), node.runs.start(run)
            assert (await fed.end(run)).status == "completed" and start is not None
            assert len(parcels) > 2 and offer.attempt == 1
            with pytest.raises(MessageError, match="was already offered"):
                node.offers.add(offer)

            before = node.mailbox.epoch
            node = await restore_node(fed, "node-1", file)
            assert node.mailbox.epoch != before
            await fed.cut("node-1")
            replayed_spec = await _replay_start(fed, node, offer, start)
            first = {parcel.sender: parcel for parcel in reversed(parcels)}
            assert set(first) == {"node-0"}
            for parcel in parcels:
                message = "context mismatch: run" if parcel is first[parcel.sender] else "out-of-order .* expected 1 "
                with pytest.raises(SealError, match=message):
                    node.sealed_channel.open(replayed_spec, parcel)
            # Nor do peers accept its new messages as part of the old attempt.
            other = fed.nodes["node-0"]
            work = dataclasses.replace(replayed_spec, run=run)
            other.sealed_channel.pin(run, other.runs.offer(run).certificates)
            other.sealed_channel.bind(run, {"node-1": before}, plan=other.runs.offer(run).digest)
            with node.database.transaction():
                sealed = node.sealed_channel.seal(replayed_spec, "server", "node-0", Body("t/1", 1, b"x"))
            with pytest.raises(SealError, match="context mismatch: run"):
                other.sealed_channel.open(work, Parcel(run, 1, "server", "node-0", True, sealed))

    drive(scenario(), 60.0)


async def _replay_start(fed: Federation, node: Node, offer: Offer, start: Start) -> Any:
    with node.database.transaction():
        node.offers.add(offer)
    await fed.until(lambda: node.runs.state(offer.run) == "accepted", "it takes part again")
    with node.database.transaction():
        node._control(start)
    return node.active[offer.run].spec


@pytest.mark.slow
def test_direct_links_reset_after_restore(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(3), start=["node-1", "node-2"]) as fed:
            listening = replace(fed.settings("node-0"), listen=Address("127.0.0.1", 0))
            await fed.start_node("node-0", listening)
            assert (await fed.end(await fed.submit(FEDAVG, server="node-0"))).status == "completed"
            assert fed.nodes["node-1"].mailbox.epoch_of("node-0") == fed.nodes["node-0"].mailbox.epoch
            files = {name: back_up(fed, name) for name in ("node-0", "node-1")}
            run = await fed.submit(LONG, server="node-0")
            await wait_for_round(fed, run, 3)
            await restore_node(fed, "node-0", files["node-0"], settings=listening)
            assert (await fed.end(run)).status == "failed"
            for name in ("node-0", "node-1"):
                view = await fed.end(await fed.submit(FEDAVG, server="node-0"))
                assert view.status == "completed", (name, view.cause)
                await restore_node(fed, "node-1", files["node-1"])
            assert fed.nodes["node-2"].mailbox.epoch_of("node-0") == fed.nodes["node-0"].mailbox.epoch

    drive(scenario(), 60.0)


@pytest.mark.slow
def test_hub_and_node_both_restored(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            assert (await fed.end(await fed.submit(FEDAVG))).status == "completed"
            hub, node = back_up(fed, "hub"), back_up(fed, "node-0")
            run = await fed.submit(LONG)
            await wait_for_round(fed, run, 3)
            await fed.stop_node("node-0")
            await restore_hub(fed, hub)
            await restore_node(fed, "node-0", node)
            assert run not in [view.run for view in (await fed.caller.ask(api.ListRuns(), api.RunList)).runs]
            view = await fed.end(await fed.submit(FEDAVG))
            assert view.status == "completed", view.cause

    drive(scenario())
