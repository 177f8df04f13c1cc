"""Identity attacks: revoked or cloned members, impersonation, stolen tokens and incompatible versions."""

from __future__ import annotations

import asyncio
import contextlib
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest

from hansa.core.message import encode
from hansa.deployment.audit_log.reader import records
from hansa.deployment.hub import hub
from hansa.deployment.identity import SealingKeys, make_request, make_tls_key, read_invitation
from hansa.deployment.identity.enrolment import Enrolment
from hansa.deployment.identity.invitation import Invitation
from hansa.deployment.transport import rpc
from hansa.deployment.transport.hub_client import Caller, calling, join
from hansa.deployment.wire import api, packets
from hansa.errors import HansaError, IdentityError, LinkError, NotAuthorized, VersionMismatch
from tests.deployment.adversarial.helpers import (
    FEDAVG_PLAN,
    assert_no_traceback,
    assert_still_serving,
    capture_logs,
    channel,
    connect_as,
    hello,
    issue_identity,
    load_credentials,
    scripted_node,
    tls_identity,
)
from tests.deployment.federation import drive, federation


def refusals(lines: list[Any]) -> list[str]:
    return [str(fields["reason"]) for who, event, fields in lines if who == "hub" and event == "refused"]


def test_revoked_node_is_disconnected_and_cannot_reconnect(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0", "node-1", "node-2"]) as fed:
            with capture_logs() as lines:
                run = await fed.submit(FEDAVG_PLAN, parties=("node-0", "node-1"))
                async with asyncio.timeout(hub.LIVENESS_TIMEOUT + 1):
                    await fed.caller.ask(api.Revoke("node-2"), api.Done)
                    await fed.until(lambda: "node-2" in fed.ended, "node-2 ends")
                assert isinstance(fed.ended["node-2"], IdentityError)
                assert "revoked" in str(fed.ended["node-2"])
                assert not fed.hub.connected("node-2")
                assert (await fed.end(run)).status == "completed"
                assert any("was revoked" in reason for reason in refusals(lines))
            assert_no_traceback(lines)
            with pytest.raises(IdentityError, match="revoked"):
                async with calling(load_credentials(fed, "node-2")):
                    pass
            with pytest.raises(IdentityError, match="revoked"):
                async with connect_as(fed, "node-2"):
                    pass
            fed.ended.clear()

    drive(scenario())


def test_node_that_ignores_farewell_is_disconnected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub, "LIVENESS_TIMEOUT", 0.1)

    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed, connect_as(fed, "node-2") as node:
            await fed.caller.ask(api.Revoke("node-2"), api.Done)
            farewell = await node.receive(packets.Farewell)
            assert isinstance(farewell, packets.Farewell)
            assert "revoked" in farewell.reason
            assert not fed.hub.connected("node-2")

    drive(scenario())


def test_revocation_during_handshake_rejects_stream(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with (
            federation(tmp_path, start=[]) as fed,
            channel(fed, tls_identity(load_credentials(fed, "node-2"))) as connection,
        ):
            stream: Any = connection.stream_stream("/hansa.Hub/Link")()
            # The stream is open, and the hub is waiting for its first packet.
            await fed.until(lambda: fed.hub.members.get("node-2") is not None)
            for _ in range(20):
                await asyncio.sleep(0)
            await fed.caller.ask(api.Revoke("node-2"), api.Done)
            with contextlib.suppress(Exception):
                await stream.write(encode(hello()))
                while isinstance(await stream.read(), bytes):
                    pass
            # A write to a stream that was just closed ends it with gRPC's own error; a reconnect would get Hansa's.
            if "Internal error from Core" not in str(await stream.details()):
                assert "revoked" in str(await stream.details())
            assert not fed.hub.connected("node-2")

    drive(scenario())


def test_revoked_watcher_receives_no_more_events(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0"]) as fed, fed.person("eve", "observer") as eve:
            run = await fed.submit(FEDAVG_PLAN, parties=("node-0", "node-1"), seconds=600.0)  # node-1 never comes
            events: list[api.Event] = []

            async def watch() -> None:
                async for event in eve.events(run):
                    events.append(event)

            watching = asyncio.ensure_future(watch())
            await fed.until(lambda: events, "the run is seen")
            await fed.caller.ask(api.Revoke("eve"), api.Done)
            with pytest.raises(IdentityError, match="revoked"):
                await asyncio.wait_for(watching, 3)
            await fed.caller.ask(api.StopRun(run), api.Done)
            assert not any("stopped" in event.text for event in events)

    drive(scenario())


def test_duplicate_identity_is_rejected_while_first_is_alive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0", "node-1"]) as fed:
            with capture_logs() as lines:
                with pytest.raises(IdentityError, match="connected from another process"):
                    async with connect_as(fed, "node-1", instance="another"):
                        pass
                assert any("another process" in reason for reason in refusals(lines))
                await assert_still_serving(fed)
                assert fed.nodes["node-1"].connected.is_set()
                # An unresponsive connection is replaced by exactly one of several concurrent ones.
                monkeypatch.setattr(hub, "LIVENESS_TIMEOUT", 0.2)
                async with connect_as(fed, "node-2", instance="silent"):
                    connected: list[str] = []

                    async def connect(instance: str) -> None:
                        async with connect_as(fed, "node-2", instance=instance) as node:
                            connected.append(instance)
                            with contextlib.suppress(AssertionError):
                                while True:
                                    probe = await node.receive(packets.Probe)
                                    assert isinstance(probe, packets.Probe)
                                    await node.send(packets.Probe(probe.nonce, answer=True))

                    attempts = [asyncio.ensure_future(connect(f"try-{n}")) for n in range(3)]
                    await fed.until(lambda: sum(attempt.done() for attempt in attempts) == 2, "two are refused")
                    assert len(connected) == 1
                    for attempt in attempts:
                        if attempt.done():
                            assert isinstance(attempt.exception(), IdentityError)
                        else:
                            attempt.cancel()
                    await asyncio.wait(attempts)
            assert_no_traceback(lines)

    drive(scenario())


def test_only_nodes_may_open_links(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0", "node-1"]) as fed:
            for name, kind in (("ada", "submitter"), ("eve", "observer")):
                async with fed.person(name, kind):  # type: ignore[arg-type]
                    with pytest.raises(NotAuthorized):
                        async with connect_as(fed, f"home of {name}"):
                            pass
            # Signed by the CA, but not registered at the hub.
            unregistered = issue_identity(fed.hub.authority, "node-1")
            async with scripted_node(fed, unregistered, hello()) as rogue:
                assert "IdentityError: the certificate of node 'node-1' was revoked" in await rogue.read_abort()
            token = await fed.caller.ask(api.Invite("mallory"), api.Invited)
            invited = read_invitation(token.token)
            presented = replace(unregistered, certificate_pem=invited.certificate.pem, key_pem=invited.key_pem)
            async with scripted_node(fed, presented, hello()) as rogue:
                assert "NotAuthorized" in await rogue.read_abort()
            hubs = fed.hub.credentials
            # The hub's certificate is valid for server authentication only, which TLS enforces.
            with contextlib.suppress(grpc.aio.AioRpcError):
                async with scripted_node(fed, tls_identity(hubs), hello()) as rogue:
                    assert not isinstance(await rogue.stream.read(), bytes)
            assert fed.hub.nodes() == 2
            await assert_still_serving(fed)

    drive(scenario())


def test_invitation_is_single_use_and_bound_to_name(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0", "node-1"]) as fed:
            token = (await fed.caller.ask(api.Invite("mallory"), api.Invited)).token
            invitation = read_invitation(token)

            async def enrol(request: bytes) -> None:
                async with channel(
                    fed,
                    replace(
                        issue_identity(fed.hub.authority, "x"),
                        certificate_pem=invitation.certificate.pem,
                        key_pem=invitation.key_pem,
                    ),
                ) as connection:
                    await Caller(connection, str(fed.address)).ask(api.Enrol(request), api.Certified)

            with capture_logs() as lines:
                # Another member's name, garbage, and an oversized request.
                for request, expected_text in (
                    (make_request("node-0", make_tls_key(), SealingKeys.make()), "not for 'node-0'"),
                    (b"", "invalid CSR"),
                    (b"\x30\x82\xff\xff" + b"\x00" * 100, "invalid CSR"),
                    (b"x" * 100_000, "bytes"),
                ):
                    with pytest.raises(IdentityError, match=expected_text):
                        await enrol(request)
                first = Enrolment.begin(tmp_path / "mallory", invitation, fed.clock())
                await enrol(first.request())
                await enrol(first.request())  # a retry after a lost response
                with pytest.raises(IdentityError, match="already used"):
                    await enrol(make_request("mallory", make_tls_key(), SealingKeys.make()))
                with pytest.raises(IdentityError, match="already used"):
                    await join(tmp_path / "thief", replace(invitation, addresses=(str(fed.address),)), fed.clock())
                assert any("already used" in reason for reason in refusals(lines))
                for flipped in (
                    token[:-1] + ("A" if token[-1] != "A" else "B"),
                    token[:200],
                    token + "AAAA",
                    "hansa1-",
                ):
                    with pytest.raises(IdentityError):
                        read_invitation(flipped)
                # Revoked and expired invitations.
                fed.clock = fed.hub.clock
                withdrawn = read_invitation((await fed.caller.ask(api.Invite("nobody"), api.Invited)).token)
                await fed.caller.ask(api.Revoke("nobody"), api.Done)
                with pytest.raises(IdentityError, match="revoked"):
                    await join(tmp_path / "nobody", withdrawn, fed.clock())
                short = read_invitation((await fed.caller.ask(api.Invite("late", seconds=5.0), api.Invited)).token)
                fed.hub.clock = lambda: fed.clock() + 10
                with pytest.raises(IdentityError, match="the invitation of late has expired"):
                    await join(tmp_path / "late", short, fed.clock())
                fed.hub.clock = fed.clock
                for name in ("../etc/passwd", "a/b", "hub", "observer", "", "A", "x" * 64, "node-0", "a\nb", "ünï"):
                    with pytest.raises(HansaError):
                        await fed.caller.ask(api.Invite(name), api.Invited)
                await assert_still_serving(fed)
            assert_no_traceback(lines)
            assert {member.name for member in fed.hub.members.all()} == {"mallory", "operator", *fed.names}

    drive(scenario())


def test_enrolment_is_rate_limited(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0", "node-1"]) as fed:
            limit = fed.hub.settings.limits.enrolments_per_minute
            error_types = []
            for _ in range(limit + 2):
                with pytest.raises(HansaError) as raised:
                    await fed.caller.ask(api.Enrol(b"guess"), api.Certified)
                error_types.append(type(raised.value))
            assert error_types == [NotAuthorized] * limit + [LinkError] * 2
            await assert_still_serving(fed)

    drive(scenario())


def test_invalid_invitation_use_is_audited_and_rate_limited(tmp_path: Path) -> None:
    now = [time.time()]

    async def scenario() -> None:
        async with federation(tmp_path, start=[], clock=lambda: now[0]) as fed:
            limit = fed.hub.settings.limits.enrolments_per_minute
            tokens = [(await fed.caller.ask(api.Invite(name), api.Invited)).token for name in ("clinic", "late")]
            used, late = map(read_invitation, tokens)
            await join(tmp_path / "clinic", used, now[0])

            async def enrol(invitation: Invitation) -> str:
                request = make_request(invitation.name, make_tls_key(), SealingKeys.make())
                presented = (invitation.authority_pem, invitation.certificate.pem, invitation.key_pem)
                async with rpc.channel(str(fed.address), *presented) as channel:
                    with pytest.raises(HansaError) as refused:
                        await Caller(channel, "").ask(api.Enrol(request), api.Certified)
                return str(refused.value)

            assert "was already used" in await enrol(used)
            now[0] += 2 * 86400.0
            errors = [await enrol(late) for _ in range(limit + 2)]
            assert all("the invitation of late has expired" in entry for entry in errors[:limit])
            assert all("enrolments in a minute from one address" in entry for entry in errors[limit:])
            log = [entry.fields for entry in records(fed.hub.audit.path) if entry.kind == "refused"]
            assert [(entry["peer"], entry["address"]) for entry in log] == [
                (name, "ipv4:127.0.0.1") for name in ("clinic", *["late"] * limit)
            ]

    drive(scenario())


def test_incompatible_protocol_version_is_rejected(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0", "node-1"]) as fed:
            with capture_logs() as lines:
                for newest, oldest, expected_text in ((7, 1, "upgrade node 'node-2'"), (9, 8, "upgrade the hub")):
                    with pytest.raises(VersionMismatch, match=expected_text):
                        async with connect_as(fed, "node-2", protocol=newest, oldest=oldest):
                            pass
                    assert any(expected_text in reason for reason in refusals(lines))
                await assert_still_serving(fed)
            assert_no_traceback(lines)

    drive(scenario())
