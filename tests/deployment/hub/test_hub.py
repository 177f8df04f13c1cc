"""The hub: enrolment, message admission, storage failure and metrics."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from hansa.core.message import encode
from hansa.core.protocol import Progress
from hansa.deployment import daemon
from hansa.deployment.identity import read_invitation
from hansa.deployment.identity.names import HUB
from hansa.deployment.machine.supervisor import INLINE, RunSpec
from hansa.deployment.transport import hub_client as dial
from hansa.deployment.wire import api
from hansa.deployment.wire.packets import Sending
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import ConfigError, HansaError, IdentityError, NotAuthorized, StoreError
from tests.deployment.federation import MEAN, TWO, drive, federation, refusal
from tests.deployment.hub.runs import FEDAVG, get_record, start_long_run


def make_sending(run: str, sender: str, receiver: str, sealed: bool) -> Sending:
    return Sending(run, 1, sender, receiver, sealed, "t", 1, b"1")


def test_invitation_enrols_exactly_one_member(tmp_path: Path) -> None:
    async def scenario() -> None:
        (tmp_path / "fed").mkdir()
        async with federation(tmp_path / "fed", start=[]) as fed:
            invited = await fed.caller.ask(api.Invite("clinic"), api.Invited)
            invitation = read_invitation(invited.token)
            joined = await dial.join(tmp_path / "clinic", invitation, fed.clock())
            assert (joined.identity.name, joined.identity.kind) == ("clinic", "node")
            pinned = joined.pins().get(HUB)  # the key with which it verifies the hub's log
            assert pinned is not None and pinned.same_as(fed.hub.credentials.sealing.public)
            with pytest.raises(IdentityError, match="already used"):
                await dial.join(tmp_path / "thief", invitation, fed.clock())
            with pytest.raises(IdentityError, match="already a member"):
                await fed.caller.ask(api.Invite("clinic"), api.Invited)
            listing = await fed.caller.ask(api.ListMembers(), api.MemberList)
            assert "clinic" in {member.name for member in listing.members}
            with pytest.raises(ConfigError, match="no member"):
                await fed.caller.ask(api.Revoke("nobody"), api.Done)

    drive(scenario())


def test_expired_member_can_be_reinvited(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            with pytest.raises(IdentityError, match="already a member"):
                await fed.caller.ask(api.Invite("node-0"), api.Invited)
            fed.hub.clock = lambda: time.time() + fed.hub.settings.certificates.node + 1
            assert (await fed.caller.ask(api.Invite("node-0"), api.Invited)).token.startswith("hansa1-")

    drive(scenario())


def test_invitation_lifetime_setting_is_capped_at_30_days(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            settings, now = fed.hub.settings, time.time()
            fed.hub.settings = replace(settings, certificates=replace(settings.certificates, invitation=90 * 86400))
            fed.hub.clock = lambda: now
            assert (await fed.caller.ask(api.Invite("clinic"), api.Invited)).expires == now + 30 * 86400

    drive(scenario())


@pytest.mark.slow
def test_spooled_progress_report_is_recorded(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = await start_long_run(fed)
            parties = {f"party-{number:04}": {"accuracy": 0.5, "loss": 1.0} for number in range(2000)}
            frame = encode(Progress(7, {}, parties, "long"))
            assert len(frame) > INLINE
            body = Body(Progress.tag, len(frame), None, fed.hub.spool.write([frame]))
            hub = fed.hub.runs.running
            hub.report(RunSpec(run, 1, "", {}, frozenset(), {}), "server", body)
            assert any(event.text == "long" for event in await fed.events(run))

    drive(scenario())


def test_hub_rejects_spoofed_senders_and_wrong_sealing(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = await start_long_run(fed)
            admit = partial(refusal, fed.hub.admit)
            assert admit("node-0", make_sending(run, "node-0", "server", False)) == ""
            assert admit("node-0", make_sending(run, "node-0", "node-1", True)) == ""
            assert "not hosted on this node" in admit("node-0", make_sending(run, "node-1", "server", False))
            assert "not hosted on this node" in admit("node-0", make_sending(run, "server", "node-1", True))
            assert "sealed" in admit("node-0", make_sending(run, "node-0", "node-1", False))
            assert "sealed" in admit("node-0", make_sending(run, "node-0", "server", True))
            assert [fed.hub.metrics.refusals.value(reason) for reason in ("foreign-name", "sealing")] == [2, 2]
            for unknown in ("nobody", "", "hub", "../x"):
                assert "no such party" in admit("node-0", make_sending(run, "node-0", unknown, False))
                assert "no such party" in admit("node-0", make_sending(run, unknown, "server", False))
            assert "not running" in admit("node-0", make_sending("00000000000000ff", "node-0", "server", False))
            await fed.caller.ask(api.StopRun(run), api.Done)
            assert "not running" in admit("node-0", make_sending(run, "node-0", "server", False))

    drive(scenario())


@pytest.mark.slow
def test_no_messages_or_programs_remain_after_runs_end(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            for server in ("hub", "node-1"):
                await fed.run(FEDAVG + MEAN, server=server)
            databases = [fed.hub.database, *(node.database for node in fed.nodes.values())]
            await fed.until(
                lambda: all(database.read("SELECT count(*) FROM outbox") == [(0,)] for database in databases),
                "everything is delivered",
            )
            for node in fed.nodes.values():
                assert node.supervisor.programs() == 0
                # The client of a plain mean stores no state; the server stores its model.
                expected = [("server",)] if node.name == "node-1" else []
                assert node.database.read("SELECT party FROM programs") == expected
            assert fed.hub.supervisor.programs() == 0

            # The client of a secure sum keeps a state, but not the secret of its masks.
            await fed.run(FEDAVG)
            await fed.until(lambda: not any(node.active for node in fed.nodes.values()), "the nodes are free")
            for node in fed.nodes.values():
                assert set(node.database.read("SELECT live, secret FROM programs")) == {(0, b"")}

    drive(scenario())


@pytest.mark.slow
def test_run_survives_hub_storage_failure(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = await start_long_run(fed)
            database = fed.hub.database
            database.commit()
            database.read("PRAGMA query_only = ON")  # simulates a disk that rejects writes
            async with asyncio.timeout(10):
                error = await fed.hub.disk_failure()
            assert isinstance(error, StoreError)
            assert "hub.db" in str(error) and "readonly" in str(error)
            with pytest.raises(HansaError):
                await fed.caller.ask(api.StopRun(run), api.Done)
            await fed.stop_hub(crash=True)
            await fed.start_hub()
            assert get_record(fed, run).status == "running"
            before = get_record(fed, run).round or 0
            await fed.until(lambda: (get_record(fed, run).round or 0) > before + 1, "the run continues")
            await fed.caller.ask(api.StopRun(run), api.Done)

    drive(scenario())


def test_submitter_sees_and_stops_only_own_runs(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with (
            federation(tmp_path, start=[]) as fed,
            fed.person("ada", "submitter") as ada,
            fed.person("eve", "submitter") as eve,
            fed.person("oda", "observer") as oda,
        ):
            run = await fed.submit(FEDAVG, by=ada)
            assert (await eve.ask(api.ListRuns(), api.RunList)).runs == ()
            assert [view.run for view in (await ada.ask(api.ListRuns(), api.RunList)).runs] == [run]
            for caller in (eve, oda):
                with pytest.raises(NotAuthorized):
                    await caller.ask(api.StopRun(run), api.Done)
            with pytest.raises(NotAuthorized):
                await oda.ask(api.Submit(FEDAVG), api.Submitted)
            with pytest.raises(NotAuthorized):
                await ada.ask(api.Invite("friend"), api.Invited)
            await ada.ask(api.StopRun(run), api.Done)

    drive(scenario())


def test_second_hub_on_same_home_is_rejected(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            with pytest.raises(StoreError, match="in use by another process"):
                await fed.start_hub()

    drive(scenario())


@pytest.mark.slow
def test_metrics_report_queued_messages_and_workers(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0", "node-1"]) as fed:
            await fed.submit(FEDAVG)  # two nodes are offline
            await fed.until(lambda: fed.hub.mailbox.count() == 2, "the offers of the others have arrived")
            assert {"hansa_messages_waiting 2.0", "hansa_workers 0.0"} <= set(
                daemon.lifecycle.scrape_metrics(fed.hub).splitlines()
            )
            plan = FEDAVG.replace("rounds = 3", "rounds = 400")
            run = await fed.submit(plan, parties=("node-0", "node-1"))
            await fed.until(lambda: get_record(fed, run).round, "it runs")
            assert "hansa_workers 1.0" in daemon.lifecycle.scrape_metrics(fed.hub)
            node = fed.nodes["node-0"]
            node.mailbox.put("away", run, "node-0", "away", Body("t", 7, None, node.spool.write([b"x" * 7])))
            node.settings = replace(node.settings, policy=replace(node.settings.policy, max_epsilon={"*": 8.0}))
            node.budgets.spent = lambda data: 6.0  # type: ignore[method-assign]
            assert {
                "hansa_spool_bytes 7.0", "hansa_workers 1.0", "hansa_link_connected 1.0",
                'hansa_privacy_spent_ratio{data="iris"} 0.75',
            } <= set(daemon.lifecycle.scrape_metrics(node).splitlines())  # fmt: skip
            assert "\nhansa_link_connected " not in daemon.lifecycle.scrape_metrics(fed.hub), (
                "only nodes export the link gauge"
            )

    drive(scenario())
