"""``hansa join``: its messages, and the enrolment keys that it leaves in a home."""

from __future__ import annotations

import asyncio
import io
import json
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("grpc")

from hansa.cli import main
from hansa.deployment.identity import read_invitation
from hansa.deployment.identity.enrolment import joined
from hansa.deployment.transport import hub_client
from hansa.deployment.wire import api
from hansa.errors import HansaError, IdentityError, LinkError, Unreachable
from tests.deployment.federation import Federation, drive, federation


async def invite(fed: Federation) -> str:
    return (await fed.caller.ask(api.Invite("clinic"), api.Invited)).token


async def run_cli(*arguments: str) -> int:
    """Run a command in a thread, since it starts its own event loop, and return its exit code."""

    def run() -> int:
        with pytest.raises(SystemExit) as exit_info:
            main(list(arguments))
        return int(exit_info.value.code or 0)

    return await asyncio.to_thread(run)


def enrolment_keys(home: Path) -> list[str]:
    return [path.name for path in home.iterdir() if path.name.startswith("enrolment-")]


def snapshot(home: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in home.rglob("*") if path.is_file()}


def test_repeated_join_is_idempotent(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            token, home = await invite(fed), tmp_path / "clinic"
            assert await run_cli("join", token, "--home", str(home)) == 0
            before = snapshot(home)
            capfd.readouterr()
            monkeypatch.setattr("sys.stdin", io.StringIO(token + "\n"))
            assert await run_cli("join", "-", "--home", str(home)) == 0
            output = capfd.readouterr().out
            assert output.startswith(f"{home} has already joined as node 'clinic'") and "nothing to do" in output
            assert await run_cli("join", token, "--home", str(home), "--json") == 0
            assert json.loads(capfd.readouterr().out)["name"] == "clinic"
            assert snapshot(home) == before
            # After a revocation, a new invitation enrols the node again; repeating it is a no-op.
            await fed.caller.ask(api.Revoke("clinic"), api.Done)
            second = await invite(fed)
            assert await run_cli("join", second, "--home", str(home)) == 0
            assert capfd.readouterr().out.startswith("joined as node 'clinic'")
            assert await run_cli("join", second, "--home", str(home)) == 0
            assert "nothing to do" in capfd.readouterr().out
            # Once the certificate has expired, joining is no longer a no-op.
            with pytest.raises(IdentityError, match="new invitation"):
                joined(home, read_invitation(second), fed.clock() + 8 * 86400.0)

    drive(scenario())


def test_used_invitation_is_rejected_and_leaves_no_key(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            token = await invite(fed)
            assert await run_cli("join", token, "--home", str(tmp_path / "clinic")) == 0
            assert await run_cli("join", token, "--home", str(tmp_path / "thief")) == 2
            assert "was already used" in capfd.readouterr().err
            assert enrolment_keys(tmp_path / "thief") == []

    drive(scenario())


def drop_enrol_response(patch: pytest.MonkeyPatch, error: HansaError) -> None:
    """Let the hub issue the certificate, but drop its response."""
    ask = hub_client.Caller.ask

    async def ask_and_drop(self: hub_client.Caller, request: Any, answer: Any, seconds: float = 30.0) -> Any:
        response = await ask(self, request, answer, seconds)
        if isinstance(request, api.Enrol):
            raise error
        return response

    patch.setattr(hub_client.Caller, "ask", ask_and_drop)


@pytest.mark.parametrize("error", [Unreachable("it went away"), LinkError("it broke off"), None])
def test_interrupted_join_survives_temporary_rejection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: HansaError | None
) -> None:
    """A hub with a wrong clock rejects every enrolment; a key that it has already certified must survive that."""

    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            home, invitation, clock = tmp_path / "clinic", read_invitation(await invite(fed)), fed.hub.clock
            if error is not None:
                with monkeypatch.context() as patch:
                    drop_enrol_response(patch, error)
                    with pytest.raises(LinkError):
                        await hub_client.join(home, invitation, clock())
                assert len(enrolment_keys(home)) == 1
            fed.hub.clock = lambda: clock() + 40 * 86400.0
            with pytest.raises(IdentityError, match="expired"):
                await hub_client.join(home, invitation, clock())
            assert len(enrolment_keys(home)) == (0 if error is None else 1)
            fed.hub.clock = clock
            assert (await hub_client.join(home, invitation, clock())).identity.name == "clinic"
            assert enrolment_keys(home) == []

    drive(scenario())


def test_revoked_invitation_deletes_pending_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            home, invitation = tmp_path / "clinic", read_invitation(await invite(fed))
            with monkeypatch.context() as patch:
                drop_enrol_response(patch, Unreachable("it went away"))
                with pytest.raises(Unreachable):
                    await hub_client.join(home, invitation, fed.clock())
            assert len(enrolment_keys(home)) == 1
            await fed.caller.ask(api.Revoke("clinic"), api.Done)
            with pytest.raises(IdentityError, match="revoked"):
                await hub_client.join(home, invitation, fed.clock())
            assert enrolment_keys(home) == []

    drive(scenario())


class Terminal(io.StringIO):
    """A terminal that never reaches EOF, so ``read()`` would block forever."""

    def isatty(self) -> bool:
        return True

    def read(self, *_: Any) -> str:
        raise AssertionError("a terminal does not end by itself")


def test_token_is_read_from_file_or_terminal(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    file, hub = tmp_path / "tok", str(tmp_path / "hub")

    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            (tmp_path / "hub" / "address").write_text(str(fed.address))
            assert await run_cli("invite", "clinic", "--out", str(file), "--home", hub) == 0
            token = file.read_text()
            output = capfd.readouterr()
            assert file.stat().st_mode & 0o777 == 0o600 and "hansa1-" not in output.out + output.err
            assert await run_cli("join", str(file), "--home", str(tmp_path / "clinic")) == 0
            # A mail client has wrapped the token, and the user does not press Ctrl-D.
            monkeypatch.setattr("sys.stdin", Terminal(f"{token[:700]}\n{token[700:]}\nnever read"))
            assert await run_cli("join", "--home", str(tmp_path / "clinic")) == 0
            output = capfd.readouterr()
            assert "has already joined" in output.out and "command line" not in output.err
            assert await run_cli("join", token.strip(), "--home", str(tmp_path / "clinic")) == 0
            assert "token on the command line is visible" in capfd.readouterr().err

    drive(scenario())


@pytest.mark.parametrize("token", ["hansa1-" + "x" * 7000, "hansa1-\0", "", "no/such/file"])
def test_malformed_token_is_rejected(token: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exit_info:
        main(["join", token, "--home", str(tmp_path / "h")])
    assert exit_info.value.code == 2 and "invitation" in capfd.readouterr().err


def test_one_command_invites_several_members(tmp_path, capfd):
    async def scenario():
        async with federation(tmp_path, start=[]) as fed:
            (tmp_path / "hub" / "address").write_text(str(fed.address))
            folder = tmp_path / "invitations"
            options = ("--home", str(tmp_path / "hub"), "--out", str(folder))
            for invalid in (("clinic", "Lab"), ("clinic", "submitter/clinic"), ("clinic", "reader/ada")):
                assert await run_cli("invite", *invalid, *options) != 0 and not folder.exists()
            assert await run_cli("invite", "clinic", "submitter/ada", *options) == 0
            tokens = {file.name: read_invitation(file.read_text()) for file in folder.iterdir()}
            assert {name: token.kind for name, token in tokens.items()} == {
                "clinic.invitation": "node", "ada.invitation": "submitter",
            }  # fmt: skip
            assert all(file.stat().st_mode & 0o077 == 0 for file in (folder, *folder.iterdir()))
            assert await run_cli("invite", "lab", "clinic", *options) != 0 and len([*folder.iterdir()]) == 2

            home = ("--home", str(tmp_path / "ada"))
            assert await run_cli("node", "--join", str(folder / "ada.invitation"), *home) != 0
            assert "for the submitter 'ada'" in capfd.readouterr().err
            assert await run_cli("join", str(folder / "ada.invitation"), *home) == 0

    drive(scenario())


@pytest.mark.parametrize("is_terminal", [False, True])
def test_single_token_is_printed_and_only_a_terminal_is_told_how_to_get_a_file(
    tmp_path, capfd, monkeypatch, is_terminal
):
    async def scenario():
        async with federation(tmp_path, start=[]) as fed:
            (tmp_path / "hub" / "address").write_text(str(fed.address))
            monkeypatch.setattr("sys.stdout.isatty", lambda: is_terminal)
            assert await run_cli("invite", "east", "--home", str(tmp_path / "hub")) == 0

    drive(scenario())
    output = capfd.readouterr()
    assert output.out.startswith("hansa1-") and output.out.count("\n") == 1
    assert ("--out east.invitation" in output.err) == is_terminal
