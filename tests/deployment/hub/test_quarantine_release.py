"""An operator releases a party from quarantine during a run, and the hub's audit log records it."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from hansa.cli.federation.quarantine import list_quarantined, release
from hansa.deployment import client
from hansa.deployment.identity import Credentials
from hansa.deployment.wire import api
from hansa.errors import ConfigError, NotAuthorized
from tests.deployment.federation import drive, federation
from tests.deployment.hub.runs import QUARANTINE_PLAN, wait_for_verdict

pytestmark = pytest.mark.slow


def test_operator_releases_party_from_quarantine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def scenario() -> None:
        async with federation(tmp_path) as fed:

            async def ask(*party: str) -> str:
                credentials = Credentials.load(fed.folder / "hub" / "operator", fed.clock())
                monkeypatch.setattr(
                    client, "credentials_at", lambda _: replace(credentials, addresses=(str(fed.address),))
                )
                command = release if party else list_quarantined
                await asyncio.to_thread(command, run[:8], *party, home=tmp_path)
                return capsys.readouterr().out

            async with fed.person("ada", "submitter") as ada:
                run = await fed.submit(QUARANTINE_PLAN, ada)
                first, party = await wait_for_verdict(fed, run, 0)  # an honest party with outlying data
                with pytest.raises(NotAuthorized):
                    await ada.ask(api.ReleaseParty(run, party), api.Done)
            await fed.stop_hub(crash=True)
            await fed.start_hub()
            later, _ = await wait_for_verdict(fed, run, first + 1, party)  # the quarantine survives a crash
            assert party in await ask()
            other = next(name for name in fed.names if name != party)
            with pytest.raises(ConfigError, match=f"'{other}' is not in quarantine"):
                await ask(other)
            with pytest.raises(ConfigError, match="has no party 'node-x'"):
                await fed.caller.ask(api.ReleaseParty(run, "node-x"), api.Done)
            assert f"'{party}' is released from the next round on" in await ask(party)
            await fed.stop_hub(crash=True)  # and so must the release
            await fed.start_hub()
            await wait_for_verdict(fed, run, later, party, quarantined=False)
            notes = [event.text for event in await fed.events(run, "note")]
            assert notes.count(f"operator operator released {party} from quarantine") == 1
            assert (tmp_path / "hub" / "audit.log").read_text().count('"released"') == 1
            await fed.caller.ask(api.StopRun(run), api.Done)
            with pytest.raises(ConfigError, match="is stopped"):
                await fed.caller.ask(api.ReleaseParty(run, party), api.Done)

    drive(scenario(), 120.0)
