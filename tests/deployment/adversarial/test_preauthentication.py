"""Pre-authentication abuse at the TCP, TLS and HTTP/2 layers: idle, slow and malformed connections."""

from __future__ import annotations

import asyncio
import contextlib
import resource
import select
import socket
import ssl
import struct
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from hansa.deployment.hub.service import serving
from hansa.deployment.identity import Credentials
from hansa.deployment.machine.settings import HubLimits, HubSettings
from hansa.deployment.process.address import Address
from hansa.deployment.transport import rpc
from hansa.deployment.wire import api
from hansa.errors import ConfigError
from tests.deployment.adversarial.helpers import (
    TlsIdentity,
    assert_no_traceback,
    assert_still_serving,
    capture_logs,
    client_context,
    connect_tcp,
    read_until_closed,
    tls_identity,
)
from tests.deployment.federation import Federation, drive, federation

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HANDSHAKE_TIMEOUT_MS = 300
"""The handshake timeout in these tests, in milliseconds."""


@pytest.fixture(autouse=True)
def quick_handshakes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the handshake timeout and keep the other server options."""
    options = tuple(option for option in rpc.SERVER_OPTIONS if option[0] != "grpc.server_handshake_timeout_ms")
    assert len(options) == len(rpc.SERVER_OPTIONS) - 1, "the server must set a handshake timeout"
    monkeypatch.setattr(rpc, "SERVER_OPTIONS", (*options, ("grpc.server_handshake_timeout_ms", HANDSHAKE_TIMEOUT_MS)))


def member_identity(fed: Federation, name: str = "node-3") -> TlsIdentity:
    return tls_identity(Credentials.load(fed.folder / name, fed.clock()))


def http2(kind: int, flags: int, stream: int, payload: bytes, claimed_length: int | None = None) -> bytes:
    """Return an HTTP/2 frame (RFC 9113, section 4.1); ``claimed_length`` overrides its length field."""
    length = len(payload) if claimed_length is None else claimed_length
    return struct.pack(">I", length)[1:] + bytes((kind, flags)) + struct.pack(">I", stream) + payload


def send_plaintext(port: int, data: bytes) -> float:
    """Send ``data`` without TLS, and return the seconds until the hub closes the connection."""
    start_time = time.monotonic()
    with connect_tcp(port) as connection:
        with contextlib.suppress(OSError):
            connection.sendall(data)
        read_until_closed(connection)
    return time.monotonic() - start_time


def send_slowly(port: int, data: bytes) -> float:
    """Send ``data`` one byte at a time (slowloris), and return the seconds until the hub closes the connection."""
    start_time = time.monotonic()
    with connect_tcp(port) as connection:
        connection.settimeout(0.05)
        for byte in data:
            try:
                connection.sendall(bytes((byte,)))
                if not connection.recv(65536):
                    break
            except TimeoutError:
                continue
            except OSError:
                break
        else:
            raise AssertionError("the hub did not time out a slow handshake")
    return time.monotonic() - start_time


def send_over_tls(port: int, ctx: ssl.SSLContext, data: bytes) -> int:
    """Send ``data`` over TLS, and return the number of bytes received before the hub closes the connection."""
    with contextlib.ExitStack() as stack:
        stack.enter_context(contextlib.suppress(OSError))
        connection = stack.enter_context(ctx.wrap_socket(stack.enter_context(connect_tcp(port))))
        with contextlib.suppress(OSError):
            connection.sendall(data)
        return read_until_closed(connection)
    return 0


GARBAGE = [
    b"GET / HTTP/1.1\r\nHost: hub\r\n\r\n",
    PREFACE + http2(4, 0, 0, b""),
    b"\x00" * 4096,
    b"\xff" * 4096,
    b"\x16\x03\x01\xff\xff\x01\x00\xff\xfc" + b"\x00" * 70_000,  # a ClientHello of the maximum record length
    b"\x16\x03\x01\x00\x05\x01\xff\xff\xff\x00",  # a ClientHello that claims 16 MB
    b"HNSA" + b"\x01" * 64,
    b"",
]


def test_non_tls_connection_is_closed(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            durations = await asyncio.gather(
                *(asyncio.to_thread(send_plaintext, fed.address.port, data) for data in GARBAGE)
            )
            assert max(durations) < HANDSHAKE_TIMEOUT_MS / 1000 + 3, durations

    drive(scenario())


def test_slow_handshake_times_out(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed:
            incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
            tls = client_context(None, tmp_path).wrap_bio(incoming, outgoing)
            with contextlib.suppress(ssl.SSLWantReadError):
                tls.do_handshake()
            client_hello = outgoing.read()
            assert len(client_hello) > 200
            # Each byte arrives well within the timeout, but all of them would take 10 s.
            durations = await asyncio.to_thread(send_slowly, fed.address.port, client_hello)
            assert durations < HANDSHAKE_TIMEOUT_MS / 1000 + 3

    drive(scenario())


def test_client_without_certificate_receives_no_http2(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0", "node-1"]) as fed:
            with capture_logs() as lines:
                anonymous = client_context(None, tmp_path)
                for data in (b"", PREFACE + http2(4, 0, 0, b""), PREFACE + http2(4, 0, 0, b"") * 10_000):
                    assert await asyncio.to_thread(send_over_tls, fed.address.port, anonymous, data) == 0
                await assert_still_serving(fed)
            assert_no_traceback(lines)

    drive(scenario())


@pytest.mark.slow
def test_malformed_http2_does_not_affect_others(tmp_path: Path) -> None:
    settings = http2(4, 0, 0, b"")

    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0", "node-1"]) as fed:
            member_context = client_context(member_identity(fed), tmp_path)
            with capture_logs() as lines:
                for data in (
                    b"",  # no preface at all
                    b"GET / HTTP/1.1\r\n\r\n",
                    PREFACE,  # and no settings
                    PREFACE + http2(4, 0, 0, b"\x00" * 5),
                    PREFACE + settings + http2(0, 0, 0, b"x"),  # data outside a stream
                    PREFACE + settings + http2(1, 4, 2, b"\x82"),  # a stream that only a server may open
                    PREFACE + settings + http2(1, 4, 1, b"\xff\xff\xff\xff\xff"),  # invalid HPACK
                    PREFACE + settings + http2(1, 4, 1, b"", claimed_length=0xFFFFFF),
                    PREFACE + settings + http2(6, 0, 0, b"1234567"),  # a ping of the wrong size
                    PREFACE + settings + http2(8, 0, 0, b"\x00\x00\x00\x00"),  # a zero window increment
                ):
                    await asyncio.wait_for(
                        asyncio.to_thread(_send_and_drain, fed.address.port, member_context, data), 10
                    )
                await assert_still_serving(fed)
            assert_no_traceback(lines)

    drive(scenario(), 60)


def _send_and_drain(port: int, ctx: ssl.SSLContext, data: bytes) -> None:
    with (
        connect_tcp(port, timeout=1.0) as connection,
        contextlib.suppress(OSError),
        ctx.wrap_socket(connection) as tls,
    ):
        tls.sendall(data)
        with contextlib.suppress(TimeoutError):  # the hub may keep a connection that is valid so far
            read_until_closed(tls)


@contextlib.contextmanager
def open_connections(port: int, count: int, data: bytes = b"") -> Iterator[list[socket.socket]]:
    """Open ``count`` connections and send ``data`` on each."""
    with contextlib.ExitStack() as stack:
        yield [_open_connection(stack, port, data) for _ in range(count)]


def _open_connection(stack: contextlib.ExitStack, port: int, data: bytes) -> socket.socket:
    connection = stack.enter_context(connect_tcp(port))
    if data:
        connection.sendall(data)
    return connection


@pytest.mark.slow
def test_unauthenticated_flood_does_not_block_members(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0", "node-1"]) as fed:
            before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
            with open_connections(fed.address.port, 150, b"\x16\x03\x01\x40\x00\x01\x00") as sockets:
                # A node joins and a run completes while the connections are open.
                await fed.start_node("node-2")
                await assert_still_serving(fed)
                assert (
                    sum(await asyncio.gather(*(asyncio.to_thread(read_until_closed, each) for each in sockets)))
                    < 100_000
                )
            after = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
            assert after - before < 100_000, f"{after - before} KiB for 150 connections"
            await assert_still_serving(fed)

    drive(scenario(), 60)


def test_connection_limit_spares_established_connections(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rpc, "EXTRA_CONNECTIONS", 6)
    settings = HubSettings(limits=HubLimits(connections=4))

    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0", "node-1"], hub=settings) as fed:
            start_time = time.monotonic()
            with open_connections(fed.address.port, 60) as sockets:
                # The limit is 16 connections: the operator, two nodes, and 13 pending handshakes.
                await fed.until(
                    lambda: len(select.select(sockets, [], [], 0)[0]) >= 60 - 13,
                    "connections above the limit are closed",
                )
                assert time.monotonic() - start_time < 3
                await assert_still_serving(fed)
            await fed.start_node("node-2")
            await assert_still_serving(fed)

    drive(scenario(), 60)


def test_connection_limit_reserves_file_descriptors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1024, 1024))
    assert rpc.reserve_connections(5000) == 1024 - rpc.RESERVED_FILES
    raised: list[tuple[int, int]] = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1024, 1 << 20))
    monkeypatch.setattr(resource, "setrlimit", lambda _, limits: raised.append(limits))
    assert rpc.reserve_connections(5000) == 7000
    assert raised == [(7000 + rpc.RESERVED_FILES, 1 << 20)]


def test_listener_binds_its_address_exclusively(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path / "one", start=[]) as fed:
            assert fed.address.port > 0
            assert fed.address == fed.hub.address
            # The same port on another loopback address is still free.
            with socket.create_server(("127.0.0.2", fed.address.port)):
                pass
            with pytest.raises(OSError, match="in use"), socket.socket() as another:
                another.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
                another.bind(("127.0.0.1", fed.address.port))
            async with federation(tmp_path / "two", start=[]) as other:
                async with serving(other.hub, Address("127.0.0.1", 0)) as free:
                    assert free.port not in (0, fed.address.port, other.address.port)
                with pytest.raises(ConfigError, match=f"cannot listen on {fed.address}"):
                    async with serving(other.hub, fed.address):
                        pass

    (tmp_path / "one").mkdir()
    (tmp_path / "two").mkdir()
    drive(scenario())


def test_idle_connections_are_evicted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Idle sockets far above the limit are evicted, so that members can still connect."""
    monkeypatch.setattr(rpc, "EXTRA_CONNECTIONS", 20)
    slow = tuple(option for option in rpc.SERVER_OPTIONS if option[0] != "grpc.server_handshake_timeout_ms")
    monkeypatch.setattr(rpc, "SERVER_OPTIONS", (*slow, ("grpc.server_handshake_timeout_ms", 60_000)))
    settings = HubSettings(limits=HubLimits(connections=4))

    async def scenario() -> None:
        async with federation(tmp_path, start=["node-0"], hub=settings) as fed:
            with open_connections(fed.address.port, 200):
                await fed.start_node("node-1")
                async with fed.person("ada", "submitter") as ada:
                    await ada.ask(api.ListRuns(), api.RunList)
                assert fed.hub.connected("node-0")

    drive(scenario())
