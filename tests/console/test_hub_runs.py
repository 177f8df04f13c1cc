"""The console's view of a federation's runs, as a member and through an operator's console."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest

pytest.importorskip("grpc")

from hansa.artifacts.saved_run import SavedRun, read_run
from hansa.console.hub_runs import HubRun, HubRuns
from hansa.console.member_logins import MEMBERSHIP_TTL, MemberLogins
from hansa.core.message import Message
from hansa.deployment import client
from hansa.deployment.audit_log.reader import records
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.outputs import fetching
from hansa.deployment.wire import api
from hansa.errors import ConfigError, IdentityError, NotAuthorized, Unreachable
from tests.deployment.federation import PLAN, Federation, certify, drive, federation
from tests.monitoring.folders import CURVE, write


@pytest.mark.slow
def test_member_sees_only_authorized_runs(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            home = fed.folder / "hub" / "operator"
            operator = replace(Credentials.load(home, fed.clock()), addresses=(str(fed.address),))
            eve = certify(fed.folder / "hub", fed.hub.members, tmp_path / "eve", "eve", "submitter")
            fed.hub.database.commit()
            name = await fed.submit(PLAN.format(name="fedavg"))
            run = await asyncio.to_thread(HubRuns(lambda: operator).open, name)
            assert (await asyncio.to_thread(run.read)).status["name"] == "trial"
            await fed.end(name)
            while (saved := await asyncio.to_thread(run.read)).status["status"] != "completed":
                pass
            assert [record.round for record in saved.records] == [
                event.round for event in await fed.events(name, "round")
            ]
            fetched = [
                item.fields["model"] for item in records(fed.folder / "hub" / "audit.log") if item.kind == "fetched"
            ]
            assert fetched and not any(fetched)  # following a run does not fetch its model
            assert saved.records[-1].invited and saved.plan and saved.statement is not None
            listed = await asyncio.to_thread(HubRuns(lambda: operator).list_rows)
            assert [item.key for item in listed] == [name]
            others = HubRuns(lambda: replace(eve, addresses=(str(fed.address),)))
            assert await asyncio.to_thread(others.list_rows) == []
            timed = saved.records[-1].pace
            assert {"wait for Masked", "work of the server"} <= {*timed.phases}
            assert {*timed.answers} <= {*fed.names} and sum(timed.phases.values()) <= saved.records[-1].seconds + 0.1
            kinds = {item.kind for item in await asyncio.to_thread(HubRuns(lambda: operator).events, name)}
            assert {"status", "answer"} <= kinds
            with await asyncio.to_thread(HubRuns(lambda: operator).open_file, name, "model.safetensors") as model:
                assert len(model.read()) > 100
            for wrong in (name, name[:6], "", "0" * 16):
                with pytest.raises(ConfigError, match="no run"):
                    await asyncio.to_thread(others.open, wrong)
            await check_member_logins(fed, operator, eve, name)

    drive(scenario())


async def check_member_logins(fed: Federation, operator: Credentials, eve: Credentials, run: str) -> None:
    """Check that logged-in members get only their own permissions, and that only an operator may act for others."""

    def ask(credentials: Credentials, request: Any, answer: Any) -> Any:
        return client.ask(replace(credentials, addresses=(str(fed.address),)), request, answer)

    as_eve = replace(operator, member=eve.certificate.pem.decode())
    assert await asyncio.to_thread(HubRuns(lambda: as_eve).list_rows) == []
    for credentials, request in (
        (as_eve, api.ListMembers()),  # which submitters may not see
        (as_eve, api.Submit(PLAN)),  # which an operator's console may not do for others
        (as_eve, api.Revoke("node-0")),
        (replace(eve, member=operator.certificate.pem.decode()), api.ListRuns()),
    ):
        with pytest.raises(NotAuthorized):
            await asyncio.to_thread(ask, credentials, request, Message)
    for call in (lambda: fetching.fetch(as_eve, run, fed.folder / "got"), lambda: client.watch(as_eve, run, print)):
        with pytest.raises(NotAuthorized, match="submitter 'eve'"):
            await asyncio.to_thread(call)
    clock = [0.0]
    logins = MemberLogins(fed.folder / "hub" / "operator", lambda: operator, lambda: clock[0])
    assert await asyncio.to_thread(logins.kind, as_eve.member) == "submitter"
    await fed.caller.ask(api.Revoke("eve"), api.Done)
    another = certify(fed.folder / "hub", fed.hub.members, fed.folder / "another", "eve", "observer")
    fed.hub.database.commit()
    clock[0] += MEMBERSHIP_TTL
    assert await asyncio.to_thread(logins.kind, another.certificate.pem.decode()) == "observer"
    with pytest.raises(IdentityError, match="'eve' was revoked"):  # even though the name was re-enrolled
        await asyncio.to_thread(logins.kind, as_eve.member)


@pytest.mark.slow
def test_node_polls_run_it_may_not_stream(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hansa.console.hub_runs.POLL_INTERVAL", 0.1)

    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            name = await fed.submit(PLAN.format(name="fedavg").replace("rounds = 3", "rounds = 60"))
            await fed.until(lambda: fed.hub.runs.table.get(name).status == "running")  # type: ignore[union-attr]
            run = await asyncio.to_thread(HubRuns(lambda: fed.nodes["node-0"].credentials).open, name)
            assert (await asyncio.to_thread(run.read)).status["status"] == "running"
            await fed.end(name)
            async with asyncio.timeout(10):
                while (await asyncio.to_thread(run.read)).status["status"] != "completed":
                    pass

    drive(scenario(), 120.0)


def test_read_recovers_after_hub_outage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A read fails while the hub is unreachable; later reads recover and see the final status."""
    status, offline = "running", True

    def fetch(_: object, name: str) -> SavedRun:
        if offline:
            raise Unreachable("no hub")
        return read_run(write(tmp_path, CURVE, status={"status": status}))

    def watch(_: object, name: str, each: object, after: int, lost: Callable[[str], None]) -> None:
        lost("no hub")

    monkeypatch.setattr("hansa.deployment.outputs.fetching.read_without_model", fetch)
    monkeypatch.setattr("hansa.deployment.client.watch", watch)
    run = HubRun(lambda: cast(Any, None), "00ff00ff00ff00ff")
    with pytest.raises(Unreachable):
        run.read()
    offline = False
    assert run.read().status["status"] == "running"
    status, offline = "completed", True
    with pytest.raises(Unreachable):
        for _ in range(200):  # the watcher thread has to notice first
            run.read()
    offline = False
    assert run.read().status["status"] == "completed"


def test_deleted_run_is_not_served_from_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def find_run(*_: object) -> None:
        raise ConfigError("no run that you may see")

    monkeypatch.setattr(
        "hansa.deployment.outputs.fetching.read_without_model",
        lambda *_: read_run(write(tmp_path, CURVE, status={"status": "completed"})),
    )
    monkeypatch.setattr("hansa.deployment.client.find_run", find_run)
    run = HubRun(lambda: cast(Any, None), "00ff00ff00ff00ff")
    assert run.read().status["status"] == "completed"
    monkeypatch.setattr("hansa.console.hub_runs.POLL_INTERVAL", 0.0)
    with pytest.raises(ConfigError, match="no run that you may see"):
        run.read()
