"""Users' actions on runs, members and homes are recorded in the hub's audit log, or rolled back."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from hansa.core.message import Message
from hansa.deployment.audit_log.reader import records
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.node import owner_socket
from hansa.deployment.operations import backup_record
from hansa.deployment.process.logs import Log
from hansa.deployment.wire import api
from hansa.errors import HansaError, StoreError
from tests.deployment.federation import PLAN, Federation, drive, federation

LONG = PLAN.format(name="fedavg").replace("rounds = 3", "rounds = 400")


def read_audit_entries(fed: Federation, *kinds: str) -> list[dict[str, Any]]:
    log = fed.folder / "hub" / "audit.log"
    return [{"kind": record.kind, **record.fields} for record in records(log) if record.kind in kinds]


@pytest.mark.slow
def test_audit_log_records_run_and_user_of_each_action(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            run = await fed.submit(LONG)
            await fed.caller.ask(api.StopRun(run), api.Done)
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            await fed.caller.ask(api.StopRun(run), api.Done)
            (tmp_path / "got").mkdir()
            await fed.caller.fetch(run, tmp_path / "got")
            await fed.caller.ask(api.ForgetRun(run), api.Done)
            await fed.caller.ask(api.RecordBackup(), api.Done)
            await fed.caller.ask(api.Revoke("node-0"), api.Done)
            kinds = ("submitted", "stopped", "resumed", "fetched", "forgot", "backed-up", "revoked")
            entries = read_audit_entries(fed, *kinds)
            assert [record["kind"] for record in entries] == [
                "submitted", "stopped", "resumed", "stopped", "fetched", "forgot", "backed-up", "revoked"
            ]  # fmt: skip
            assert len({str(record["by"]).removeprefix("operator ") for record in entries}) == 1
            assert all(record["run"] == run for record in entries[:6])

    drive(scenario())


@pytest.mark.parametrize(
    "act",
    [api.Submit(LONG, data="iris"), api.Invite("clinic"), api.Revoke("node-1")],
    ids=lambda one: type(one).__name__,
)
def test_action_is_rolled_back_if_audit_write_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, act: Message
) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            append = AuditLog.append

            def append_to_full_disk(self: AuditLog, kind: str, **fields: object) -> object:
                if kind in ("submitted", "invited", "revoked"):
                    raise StoreError("audit.log: No space left on device")
                return append(self, kind, **fields)

            with monkeypatch.context() as patch:
                patch.setattr(AuditLog, "append", append_to_full_disk)
                with pytest.raises(HansaError):
                    await fed.caller.ask(act, api.Done)
                assert isinstance(await fed.hub.disk_failure(), StoreError)
                await fed.stop_hub(crash=True)
            await fed.start_hub()
            assert fed.hub.runs.table.all() == []
            assert all(member.revoked is None for member in fed.hub.members.all())
            assert not fed.hub.database.read("SELECT 1 FROM invitations")

    drive(scenario())


def test_backup_is_recorded_online_and_offline(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            home = fed.folder / "node-0"
            async with owner_socket.listening(home, fed.nodes["node-0"], Log("node")):
                await asyncio.to_thread(backup_record.record_backup, home)
            await fed.stop_node("node-0")
            await asyncio.to_thread(backup_record.record_backup, home)
            assert [record.fields["by"] for record in records(home / "audit.log") if record.kind == "backed-up"] == [
                "owner", "the owner of the home"
            ]  # fmt: skip

    drive(scenario())
