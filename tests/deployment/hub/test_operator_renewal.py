"""The hub renews its founding operator's certificate, and no other credentials placed in that home."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import sqlite3
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from hansa.deployment import daemon
from hansa.deployment.client import credentials_at
from hansa.deployment.hub.bootstrap import create
from hansa.deployment.hub.hub import Hub
from hansa.deployment.hub.service import serving
from hansa.deployment.identity import Credentials
from hansa.deployment.machine.settings import DAY, HubSettings
from hansa.deployment.process.address import Address
from hansa.deployment.process.logs import Log
from hansa.deployment.process.metrics import Metrics
from hansa.deployment.store import Database, MemberTable
from hansa.deployment.transport.hub_client import calling
from hansa.deployment.wire import api
from hansa.deployment.worker.inline import InlineWorkers
from hansa.errors import IdentityError, StoreError
from tests.deployment.adversarial.helpers import capture_logs
from tests.deployment.federation import certify, drive, enrol

NOT_RENEWED = "operator's certificate not renewed"


def create_home(folder: Path, days: float) -> Path:
    """Create a hub's home, backdated by ``days``."""
    create(folder / "hub", "trial", "grace", HubSettings(), time.time() - days * DAY)
    return folder / "hub"


@contextlib.asynccontextmanager
async def running_hub(home: Path, clock: Callable[[], float] = time.time) -> AsyncIterator[Hub]:
    """Run the hub in ``home`` for the duration of the context."""
    instance = Hub(home, HubSettings(), InlineWorkers(lambda *_: None), Log("hub"), Metrics(), clock)  # type: ignore[arg-type]
    try:
        await instance.start()
        yield instance
    finally:
        await instance.close()


def load_operator(home: Path) -> Credentials:
    return Credentials.load(home / "operator", time.time(), even_expired=True)


async def wait_for_renewal(home: Path, before: int) -> None:
    """Wait until the operator's certificate no longer has the serial number ``before``."""
    for _ in range(2000):
        if load_operator(home).certificate.serial != before:
            return
        await asyncio.sleep(0.005)
    raise AssertionError("the certificate was not renewed")


def start_and_stop(home: Path) -> list[str]:
    """Start and stop the hub; return the logged reasons for failed renewals."""

    async def scenario() -> None:
        async with running_hub(home) as instance:
            instance.operator_renewal.renew()  # the periodic retry must not log the same reason again

    with capture_logs() as lines:
        drive(scenario())
    return [fields["reason"] for _, event, fields in lines if event == NOT_RENEWED]


@pytest.mark.parametrize("days", [61, 89.99, 91, 1000])
def test_idle_operator_is_renewed_at_startup(tmp_path: Path, days: float) -> None:
    home = create_home(tmp_path, days)
    before = load_operator(home)
    with contextlib.nullcontext() if days < 90 else pytest.raises(IdentityError, match="expired"):
        credentials_at(home)

    async def scenario() -> None:
        async with running_hub(home) as instance, serving(instance, Address("127.0.0.1", 0)) as address:
            renewed = replace(credentials_at(home), addresses=(str(address),))
            assert renewed.certificate.serial != before.certificate.serial
            assert renewed.sealing.public.same_as(before.sealing.public)
            async with calling(renewed) as caller:
                (member,) = (await caller.ask(api.ListMembers(), api.MemberList)).members
                assert (member.name, member.kind) == ("grace", "operator")
                await caller.ask(api.Invite("second", "operator"), api.Invited)

    drive(scenario())


@pytest.mark.parametrize("days", [0, 59])
def test_certificate_is_not_renewed_early(tmp_path: Path, days: float) -> None:
    home = create_home(tmp_path, days)
    before = load_operator(home).certificate.serial
    assert start_and_stop(home) == []
    assert load_operator(home).certificate.serial == before


def test_certificate_is_renewed_while_hub_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home, ahead = create_home(tmp_path, 0), [0.0]
    before = load_operator(home).certificate.serial
    monkeypatch.setattr(daemon.hub, "HOUR", 0.005)

    async def scenario() -> None:
        async with running_hub(home, lambda: time.time() + ahead[0]) as instance:
            renewing = asyncio.ensure_future(daemon.hub._renew_periodically(instance))
            await asyncio.sleep(0.05)
            assert load_operator(home).certificate.serial == before
            ahead[0] = 61 * DAY
            await wait_for_renewal(home, before)
            # After a fast clock is corrected, the certificate is not yet valid.
            late = load_operator(home).certificate.serial
            ahead[0] = 0.0
            await wait_for_renewal(home, late)
            load_operator(home).certificate.require_valid(time.time())
            renewing.cancel()

    drive(scenario())


def test_revoked_operator_is_not_renewed(tmp_path: Path) -> None:
    home = create_home(tmp_path, 61)
    enrol(home, tmp_path / "second", "second", "operator")
    with contextlib.closing(Database(home / "hub.db")) as database, database.transaction():
        MemberTable(database).revoke("grace", time.time())
    before = load_operator(home).certificate.serial
    (reason,) = start_and_stop(home)
    assert "revoked" in reason
    assert load_operator(home).certificate.serial == before


def test_revoked_home_is_not_renewed_after_reinvitation(tmp_path: Path) -> None:
    home = create_home(tmp_path, 61)
    with contextlib.closing(Database(home / "hub.db")) as database, database.transaction():
        MemberTable(database).revoke("grace", time.time())
        certify(home, MemberTable(database), tmp_path / "laptop", "grace", "operator")
    (reason,) = start_and_stop(home)
    assert "revoked" in reason


def test_old_home_is_not_renewed_after_rejoin_elsewhere(tmp_path: Path) -> None:
    home = create_home(tmp_path, 91)
    enrol(home, tmp_path / "laptop", "grace", "operator")
    (reason,) = start_and_stop(home)
    assert "another home" in reason
    with pytest.raises(IdentityError, match="expired"):
        credentials_at(home)


def plant_foreign_operator(home: Path, folder: Path) -> None:
    create(folder / "other", "trial", "grace", HubSettings(), time.time() - 61 * DAY)
    shutil.copytree(folder / "other" / "operator", home / "operator")


def plant_second_operator(home: Path, folder: Path) -> None:
    enrol(home, home / "operator", "second", "operator", seconds=61.0)


def plant_node(home: Path, folder: Path) -> None:
    enrol(home, home / "operator", "clinic", "node", seconds=61.0)


def plant_namesake(home: Path, folder: Path) -> None:
    enrol(home, home / "operator", "grace", "operator", seconds=61.0)


@pytest.mark.parametrize("lay", [plant_foreign_operator, plant_second_operator, plant_node, plant_namesake])
def test_planted_credentials_are_not_renewed(tmp_path: Path, lay: Callable[[Path, Path], None]) -> None:
    home = create_home(tmp_path, 0)
    shutil.rmtree(home / "operator")
    lay(home, tmp_path)
    before = load_operator(home).certificate.serial

    async def scenario() -> None:
        async with running_hub(home, lambda: time.time() + 60.9) as instance:
            members = instance.members.all()
            assert not any(instance.members.is_founder(member.name, "") for member in members)

    with capture_logs() as lines:
        drive(scenario())
    assert [event for _, event, _ in lines if event == NOT_RENEWED] == [NOT_RENEWED]
    assert load_operator(home).certificate.serial == before


def test_hub_starts_without_operator_home(tmp_path: Path) -> None:
    home = create_home(tmp_path, 61)
    (home / "operator").rename(tmp_path / "kept elsewhere")
    assert start_and_stop(home) == []


@pytest.mark.parametrize("harm", ["others can read", "cut", "no folder"])
def test_hub_starts_with_damaged_operator_credentials(tmp_path: Path, harm: str) -> None:
    home = create_home(tmp_path, 61)
    file = home / "operator" / "identity" / "tls.pem"
    if harm == "others can read":
        file.chmod(0o644)
    elif harm == "cut":
        file.write_bytes(file.read_bytes()[:300])
    else:
        shutil.rmtree(file.parent)
        file.parent.write_text("")
    assert len(start_and_stop(home)) == 1


def test_renewal_commits_before_writing_credentials(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home = create_home(tmp_path, 61)
    before, replace_certificate, counts = load_operator(home).certificate.serial, Credentials.replace_certificate, []

    def crash(credentials: Credentials, pem: bytes, key: Any, now: float) -> Credentials:
        if credentials.identity.kind != "operator":
            return replace_certificate(credentials, pem, key, now)
        with contextlib.closing(sqlite3.connect(home / "hub.db")) as other:
            counts.append(other.execute("SELECT count(*) FROM certificates WHERE name = 'grace'").fetchone()[0])
        raise StoreError("the disk is full")

    monkeypatch.setattr(Credentials, "replace_certificate", crash)
    assert start_and_stop(home) == ["the disk is full"]
    assert counts == [2, 3]
    assert load_operator(home).certificate.serial == before
    monkeypatch.undo()
    assert start_and_stop(home) == []
    assert load_operator(home).certificate.serial != before
