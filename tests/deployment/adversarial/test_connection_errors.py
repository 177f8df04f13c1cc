"""Failed TLS connections are diagnosed with a specific error and do not affect other members."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import socketserver
import ssl
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from hansa.deployment.identity import Authority, Credentials, SealingKeys, make_tls_key
from hansa.deployment.identity.certificates import read_undated
from hansa.deployment.identity.invitation import read_invitation
from hansa.deployment.identity.keys import private_pem
from hansa.deployment.transport.hub_client import calling, join
from hansa.deployment.transport.late_renewal import renew_expired
from hansa.deployment.transport.reachability import diagnose_connection
from hansa.deployment.wire import api
from hansa.errors import ConfigError, HansaError, IdentityError, Unreachable
from tests.deployment.adversarial.helpers import (
    TlsIdentity,
    assert_no_traceback,
    assert_still_serving,
    capture_logs,
    issue_identity,
    tls_identity,
)
from tests.deployment.federation import Federation, drive, federation


async def diagnose(fed: Federation, identity: TlsIdentity, address: str = "") -> HansaError:
    return await diagnose_connection(
        address or str(fed.address),
        identity.authority_pem,
        identity.certificate_pem,
        identity.key_pem,
        step_timeout=2.0,
    )


@contextlib.contextmanager
def listener(answer: bytes | None) -> Iterator[str]:
    """Run a TCP server that sends ``answer`` and closes, or never responds if it is None."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        taken: list[socket.socket] = []

        def serve() -> None:
            with contextlib.suppress(OSError):
                while True:
                    connection, _ = server.accept()
                    taken.append(connection)
                    if answer is not None:
                        connection.recv(65536)
                        connection.sendall(answer)
                        connection.close()

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield f"127.0.0.1:{server.getsockname()[1]}"
        server.shutdown(socket.SHUT_RDWR)
        thread.join(2.0)
        for connection in taken:
            connection.close()


@pytest.mark.slow
def test_diagnosis_names_the_invalid_certificate(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0", "node-1"]) as fed:
            genuine = fed.hub.authority
            other = Authority.create(tmp_path / "other", "trial", time.time())
            expired = issue_identity(genuine, "node-2", issued=-3000, lifetime=1000)
            foreign = replace(issue_identity(other, "node-2"), authority_pem=genuine.certificate_pem)
            with capture_logs() as lines:
                error = await diagnose(fed, expired)
                assert isinstance(error, IdentityError)
                assert "expired on" in str(error)
                error = await diagnose(fed, foreign)
                assert isinstance(error, IdentityError)
                assert "not issued by the CA" in str(error)
                error = await diagnose(fed, issue_identity(other, "node-2"))
                assert isinstance(error, IdentityError)
                assert "issued by an unknown CA" in str(error)
                mismatched_key = replace(issue_identity(genuine, "node-2"), key_pem=private_pem(make_tls_key()))
                error = await diagnose(fed, mismatched_key)
                assert isinstance(error, IdentityError)
                assert "does not match its private key" in str(error)
                # A certificate that passes the local checks; the hub could reject it only for reasons that the client
                # cannot see.
                error = await diagnose(fed, issue_identity(genuine, "node-2"))
                assert isinstance(error, Unreachable)
                assert "accepts connections now" in str(error)
                await assert_still_serving(fed)
            assert_no_traceback(lines)

    drive(scenario())


@pytest.mark.parametrize("kind", ["expired", "foreign"])
@pytest.mark.slow
def test_clients_and_nodes_report_rejection_reason(tmp_path: Path, kind: str) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0", "node-1"]) as fed:
            good = Credentials.load(fed.folder / "node-2", fed.clock())
            sealing = SealingKeys.make()
            key = make_tls_key()
            authority = fed.hub.authority
            if kind == "foreign":
                authority = Authority.create(tmp_path / "other", "trial", time.time())
            from hansa.deployment.identity import make_request, read_request
            from hansa.deployment.identity.certificates import read_undated

            issued, lifetime = (-3000.0, 1000.0) if kind == "expired" else (0.0, 600.0)
            request = read_request(make_request("node-2", key, sealing))
            pem = authority.issue_member(request, "node", "node-2", time.time() + issued, lifetime)
            bad = Credentials(
                good.home, authority.certificate_pem, read_undated(pem, authority.certificate_pem), private_pem(key), sealing,
                (str(fed.address),),
            )  # fmt: skip
            expected_text = {"expired": "expired on", "foreign": "issued by an unknown CA"}[kind]
            with pytest.raises(IdentityError, match=expected_text):
                async with calling(bad):
                    pass
            with capture_logs() as lines:
                node = await fed.start_node("node-2", connect=False)
                await fed.cut("node-2")
                node.credentials = bad
                running = asyncio.ensure_future(node.run())
                if kind == "expired":
                    with pytest.raises(IdentityError, match=expected_text):
                        await running
                else:
                    # The node keeps retrying, because the wrong server at this address may be temporary.
                    await fed.until(
                        lambda: any(expected_text in str(line[2].get("reason")) for line in lines),
                        "the reason is logged",
                    )
                    running.cancel()
                    await asyncio.wait([running])
                await assert_still_serving(fed)
            assert_no_traceback(lines)

    drive(scenario())


def test_node_survives_temporary_clock_skew(tmp_path: Path) -> None:
    """The node's clock says that its certificate has expired; it must not give up its membership over that."""

    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0"]) as fed:
            node, genuine, clock, key = fed.nodes["node-0"], fed.hub.credentials, fed.clock, make_tls_key()
            later = clock() + 10 * 86400.0
            pem = fed.hub.authority.issue_hub(key.public_key(), genuine.sealing.public, later)
            presented = read_undated(pem, genuine.authority_pem)
            await fed.cut("node-0")
            with capture_logs() as lines:
                fed.hub.credentials = replace(genuine, certificate=presented, tls_key_pem=private_pem(key))
                node.clock = lambda: later
                assert isinstance(await diagnose(fed, tls_identity(node.credentials)), Unreachable)
                dialling = asyncio.create_task(fed.dial("node-0"))
                reason = "clock skew"
                await fed.until(
                    lambda: any(reason in str(line[2].get("reason")) for line in lines), "the reason is logged"
                )
                fed.hub.credentials, node.clock = genuine, clock
                await dialling
            assert "node-0" not in fed.ended

    drive(scenario())


def test_network_failures_are_diagnosed(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            identity = tls_identity(Credentials.load(fed.folder / "node-0", fed.clock()))
            for address, kind, expected_text in (
                ("127.0.0.1:1", Unreachable, "nothing is listening on this loopback address"),
                ("no-such-machine.invalid:7400", Unreachable, "DNS lookup failed for no-such-machine.invalid"),
                ("nonsense", ConfigError, "invalid address"),
            ):
                error = await diagnose(fed, identity, address)
                assert isinstance(error, kind), error
                assert expected_text in str(error)
            for answer, expected_text in (
                (b"HTTP/1.1 400 Bad Request\r\n\r\n", "does not speak TLS"),
                (b"", "closed the connection during the TLS handshake"),
                (b"\x15\x03\x03\x00\x02\x02\x30", "rejected our certificate: unknown CA"),
                (b"\x15\x03\x03\x00\x02\x02\x2d", "has expired"),
                (None, "timed out"),
            ):
                with listener(answer) as address:
                    error = await diagnose_connection(
                        address, identity.authority_pem, identity.certificate_pem, identity.key_pem, step_timeout=0.3
                    )
                assert expected_text in str(error), (answer, error)
                assert isinstance(error, IdentityError if answer and answer[:1] == b"\x15" else Unreachable)

    drive(scenario())


@contextlib.contextmanager
def serve_handshakes(context):
    """Yield the address of a TLS server. It uses threads, because asyncio may not finish a TLS shutdown in time."""

    def shake_hands(connection, *_):
        connection.settimeout(60)
        with contextlib.suppress(OSError), context.wrap_socket(connection, server_side=True):
            pass

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), shake_hands) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


def test_server_with_member_certificate_is_rejected(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            identity = tls_identity(Credentials.load(fed.folder / "node-0", fed.clock()))
            file = tmp_path / "a-member.pem"
            file.write_bytes(identity.key_pem + identity.certificate_pem)
            presented = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            presented.load_cert_chain(file)
            with serve_handshakes(presented) as address:
                assert isinstance(await diagnose(fed, identity, address), IdentityError)
                credentials = Credentials.load(fed.folder / "node-0", fed.clock())
                with pytest.raises(IdentityError):
                    async with calling(replace(credentials, addresses=(address,))):
                        pass

    drive(scenario())


@pytest.mark.parametrize("action", ["call", "join", "renew"])
def test_error_names_the_failure_at_each_address(tmp_path: Path, action: str) -> None:
    async def connect(fed: Federation, addresses: tuple[str, ...]) -> None:
        credentials = replace(Credentials.load(fed.folder / "node-0", fed.clock()), addresses=addresses)
        if action == "call":
            async with calling(credentials):
                pass
        elif action == "renew":
            await renew_expired(credentials, fed.clock)
        else:
            token = fed.hub.invite(api.Invite("new"), "operator").token
            invitation = replace(read_invitation(token), addresses=addresses)
            await join(tmp_path / "new", invitation, fed.clock())

    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            with socket.socket() as first, socket.socket() as second:
                # A port that is bound but does not listen refuses connections.
                first.bind(("127.0.0.1", 0))
                second.bind(("127.0.0.1", 0))
                addresses = tuple(f"127.0.0.1:{port.getsockname()[1]}" for port in (first, second))
                with pytest.raises(Unreachable) as caught:
                    await connect(fed, addresses)

        for address, line in zip(addresses, str(caught.value).splitlines(), strict=True):
            assert address in line and "hansa hub" in line

    drive(scenario())
