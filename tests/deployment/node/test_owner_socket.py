"""The owner's control socket: access control, commands and malformed input."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import socket
import stat
import struct
import subprocess
import tempfile
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("grpc")

from hansa.cli import main
from hansa.crypto.primitives.ssh_signature import fingerprint, read_key
from hansa.deployment.guard.approvals import NAMESPACE
from hansa.deployment.node import owner_messages, owner_socket
from hansa.deployment.wire.api import Done
from hansa.errors import ConfigError, HansaError, NotAuthorized, Unreachable
from tests.deployment.node.fake_node import running


async def send_request(home: Path, request: Any, answer: Any) -> Any:
    return await asyncio.to_thread(owner_socket.ask, home, request, answer)


def test_list_approve_and_refuse(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running(tmp_path) as node:
            (offer,) = (await send_request(tmp_path, owner_messages.ListAsked(), owner_messages.PendingList)).runs
            assert (offer.run, offer.submitter, offer.plan) == ("00ff00ff00ff00ff", "ada", "name = 'trial'")
            await send_request(tmp_path, owner_messages.Approve(offer.run), owner_messages.Approved)
            await send_request(tmp_path, owner_messages.Refuse(offer.run, "no"), Done)
            with pytest.raises(ConfigError, match="no run 'x' is awaiting approval"):
                await send_request(tmp_path, owner_messages.Approve("x"), owner_messages.Approved)
            done = [call for call in node.calls if call != ("committed",)]
            assert done == [("approved", offer.run), ("refused", offer.run, "no")]
            assert node.calls[node.calls.index(("approved", offer.run)) + 1] == ("committed",)

    asyncio.run(scenario())


def test_pending_prints_plan_and_privacy_statement(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    def command() -> None:
        with contextlib.suppress(SystemExit):
            main(["pending", "00ff", "--home", str(tmp_path)])

    async def scenario() -> None:
        async with running(tmp_path):
            await asyncio.to_thread(command)

    asyncio.run(scenario())
    output = capfd.readouterr()
    assert output.out == "name = 'trial'\n"
    assert "model update" in output.err
    assert "No noise hides a party." in output.err


@pytest.mark.skipif(shutil.which("ssh-keygen") is None, reason="needs OpenSSH")
def test_approve_with_ssh_key_or_detached_signature(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    key, text, home = tmp_path / "ines", tmp_path / "text", ["--home", str(tmp_path)]
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(key)], check=True)
    key_fingerprint = fingerprint(read_key(key.with_suffix(".pub").read_text()))

    def command(*words: str) -> str:
        with contextlib.suppress(SystemExit):
            main([*words, *home])
        return capfd.readouterr().out

    async def scenario() -> None:
        async with running(tmp_path) as node:
            assert "has no [policy] approvers" in await asyncio.to_thread(refusal, "approve", "00ff", "--key", str(key))
            node.signed = True
            assert "Waiting for jan" in await asyncio.to_thread(command, "approve", "00ff", "--key", str(key))
            text.write_text(await asyncio.to_thread(command, "pending", "00ff", "--text"))
            sign = ["ssh-keygen", "-q", "-Y", "sign", "-n", NAMESPACE, "-f", str(key), str(text)]
            await asyncio.to_thread(subprocess.run, sign, check=True)
            await asyncio.to_thread(command, "approve", "00ff", "--signature", f"{text}.sig")
            assert [call for call in node.calls if call[0] == "approved"] == [
                ("approved", "00ff00ff00ff00ff", key_fingerprint)
            ] * 2

    def refusal(*words: str) -> str:
        with pytest.raises(SystemExit):
            main([*words, *home])
        return capfd.readouterr().err

    asyncio.run(scenario())


def test_socket_is_private_and_removed_on_exit(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running(tmp_path):
            assert stat.S_IMODE((tmp_path / owner_socket.SOCKET).stat().st_mode) == 0o600
        assert not (tmp_path / owner_socket.SOCKET).exists()
        with pytest.raises(Unreachable, match="no node is running in"):
            await send_request(tmp_path, owner_messages.ListAsked(), owner_messages.PendingList)

    asyncio.run(scenario())


def test_stale_socket_is_replaced(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as stale_socket:
        stale_socket.bind(str(tmp_path / owner_socket.SOCKET))

    async def scenario() -> None:
        with pytest.raises(Unreachable, match="no node is running in"):
            await send_request(tmp_path, owner_messages.ListAsked(), owner_messages.PendingList)
        async with running(tmp_path):
            await send_request(tmp_path, owner_messages.ListAsked(), owner_messages.PendingList)

    asyncio.run(scenario())


def test_home_with_long_path(tmp_path: Path) -> None:
    home = tmp_path / ("h" * 120)
    home.mkdir()

    async def scenario() -> None:
        async with running(home):
            await send_request(home, owner_messages.ListAsked(), owner_messages.PendingList)

    asyncio.run(scenario())


@pytest.mark.parametrize(
    "sent",
    [
        b"",
        b"\x01",
        struct.pack("<I", 0xFFFFFFFF) + b"x" * 100,
        struct.pack("<I", owner_socket.MAX_FRAME_BYTES + 1),
        struct.pack("<I", 100) + b"short",
        struct.pack("<I", 5) + b"\x00\xff\x00\xff\x00",
        b"GET / HTTP/1.1\r\n\r\n",
    ],
)
def test_malformed_request_does_not_affect_next(tmp_path: Path, sent: bytes) -> None:
    async def scenario() -> None:
        async with running(tmp_path) as node:
            reader, writer = await asyncio.open_unix_connection(tmp_path / owner_socket.SOCKET)
            writer.write(sent)
            writer.write_eof()
            answer = await reader.read()
            writer.close()
            await writer.wait_closed()
            assert b"approved" not in answer
            await send_request(tmp_path, owner_messages.ListAsked(), owner_messages.PendingList)
            assert not [call for call in node.calls if call[0] != "committed"]

    asyncio.run(scenario())


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can switch users")
def test_other_user_is_rejected_regardless_of_file_mode() -> None:
    async def scenario(home: Path) -> None:
        async with running(home) as node:
            (home / owner_socket.SOCKET).chmod(0o666)
            with pytest.raises(HansaError) as refused:
                await asyncio.to_thread(approve_as_nobody, home)
            assert isinstance(refused.value, Unreachable | NotAuthorized)
            assert node.calls == []

    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        Path(folder).chmod(0o755)
        asyncio.run(scenario(Path(folder)))


def approve_as_nobody(home: Path) -> None:
    """Request an approval as another user, and re-raise the child's error."""
    reading, writing = os.pipe()
    child = os.fork()
    if not child:
        try:
            os.setuid(65534)
            owner_socket.ask(home, owner_messages.Approve("00ff00ff00ff00ff"), owner_messages.Approved)
            os.write(writing, b"approved")
        except HansaError as error:
            os.write(writing, type(error).__name__.encode())
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    os.close(writing)
    with os.fdopen(reading, "rb") as pipe:
        outcome = pipe.read().decode()
    if outcome != "approved":
        raise {"Unreachable": Unreachable, "NotAuthorized": NotAuthorized}[outcome](outcome)
