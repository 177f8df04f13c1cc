"""The WebSocket tunnel: its addresses, its endpoint, and its bounds on strangers and on memory."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import socket
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path

import grpc.aio
import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed, InvalidStatus

from hansa.deployment import daemon
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.invitation import hub_address
from hansa.deployment.machine.settings import HubSettings, load_hub, parse
from hansa.deployment.process.address import Address, Route, parse_hub_address, parse_ip
from hansa.deployment.process.logs import Log
from hansa.deployment.transport import hub_client, rpc
from hansa.deployment.transport.dialer import Dialer
from hansa.deployment.transport.idle_connections import IdleConnections
from hansa.deployment.transport.settings import Tunnel
from hansa.deployment.transport.streams import FRAME_BYTES, SUBPROTOCOL
from hansa.deployment.transport.tunnel import Origins, find_client, serve_tunnel
from hansa.errors import ConfigError, IdentityError, Unreachable
from tests.deployment.faults.process_cluster import free_port
from tests.deployment.federation import TWO, drive, federation
from tests.deployment.transport.intermediaries import ConnectProxy, no_proxy_variables  # noqa: F401

Accepted = asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]]


@contextlib.asynccontextmanager
async def endpoint(max_tunnels: int = 8, origins: Origins | None = None) -> AsyncIterator[tuple[str, Accepted, int]]:
    """Yield the URL of an endpoint, and the connections and port of a server that stands in for gRPC."""
    accepted, writers, listen = Accepted(), [], Address("127.0.0.1", free_port())

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        accepted.put_nowait((reader, writer))

    async with await asyncio.start_server(accept, "127.0.0.1", 0) as server:
        hub = Address("0.0.0.0", server.sockets[0].getsockname()[1])
        try:
            async with serve_tunnel(Tunnel(listen), hub, {} if origins is None else origins, max_tunnels, Log("hub")):
                yield f"ws://{listen}", accepted, hub.port
        finally:
            for writer in writers:
                writer.transport.abort()


@pytest.mark.parametrize(
    "url", ["wss://hansa.example.org", "wss://hansa.example.org:8443/a/b-1/", "wss://[::1]/x", "ws://10.0.0.1:443/x"]
)
def test_url_round_trips(url: str) -> None:
    assert str(parse_hub_address(url)) == hub_address(url) == url


@pytest.mark.parametrize(
    "url",
    ["https://h/x", "wss://", "wss://h:0", "wss://h:65536", "wss://ada:s3cret@h", "wss://h/x?y", 'wss://h/"', "wss://h/x\n",
     "wss://::1", "wss://h_1", "wss://h/" + "x" * 300],
)  # fmt: skip
def test_invalid_url_is_rejected(url: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_hub_address(url)
    assert "s3cret" not in str(caught.value)
    with pytest.raises(IdentityError):
        hub_address(url)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('address = "wss://h"', r"line 1: address has a WebSocket URL.*\[tunnel\] listen"),
        ('extra_addresses = ["wss://h"]', "extra_addresses has a WebSocket URL"),
        ('[tunnel]\ntrusted_proxies = ["ingress"]', "line 2: .*trusted_proxies takes IP addresses"),
        ("[tunnel]\nkeepalive = 0", "keepalive must be at least"),
    ],
)
def test_invalid_tunnel_settings_are_rejected(text: str, expected: str) -> None:
    with pytest.raises(ConfigError, match=expected):
        parse(HubSettings, text, Path("hub.toml"))


def test_flags_are_written_to_hub_toml(tmp_path: Path) -> None:
    home = tmp_path / "hub"
    daemon.found_federation(home, "trial", "", daemon.hub_settings(home, "", "wss://h/x", tunnel="127.0.0.1:7480"))
    settings = load_hub(home / "hub.toml")
    assert (settings.addresses(), settings.tunnel.listen) == (("wss://h/x",), Address("127.0.0.1", 7480))
    assert daemon.hub_settings(home, tunnel="[::1]:1").tunnel == Tunnel(Address("::1", 1))


@pytest.mark.parametrize(
    ("peer", "forwarded", "client"),
    [
        ("192.0.2.1", ["198.51.100.7"], "192.0.2.1"),
        ("10.0.0.1", [], "10.0.0.1"),
        ("10.0.0.1", ["10.9.9.9", "198.51.100.7, 10.0.0.2"], "198.51.100.7"),
        ("::ffff:10.0.0.1", ["198.51.100.7:5123"], "198.51.100.7"),
        ("10.0.0.1", ["[2001:db8::1]:5123"], "2001:db8::1"),
        ("10.0.0.1", ["2001:db8::1%a b"], "2001:db8::1"),
        ("10.0.0.1", ["198.51.100.7, unknown"], "10.0.0.1"),
    ],
)
def test_forwarded_address_is_believed_only_from_trusted_proxies(peer: str, forwarded: list[str], client: str) -> None:
    assert str(find_client(parse_ip(peer), forwarded, [ip_network("10.0.0.0/8")])) == client


def test_endpoint_forwards_only_to_the_hub_and_bounds_strangers() -> None:
    async def scenario() -> None:
        origins: Origins = {}
        async with endpoint(1, origins) as (url, accepted, _):
            with pytest.raises(InvalidStatus, match="400"):
                await connect(url)
            for abuse in ("oversized", "pings"):
                async with connect(f"{url}/127.0.0.1:1?to=127.0.0.1:1", subprotocols=[SUBPROTOCOL]) as stranger:
                    reader, _ = await accepted.get()
                    await stranger.send([b"frag", b"ments"])
                    assert await reader.readexactly(9) == b"fragments"
                    with pytest.raises(Unreachable, match="503 Service Unavailable: the hub is full"):
                        async with Dialer(url, Route()).connect(60):
                            pass
                    with pytest.raises(ConnectionClosed):
                        while True:
                            await (stranger.ping() if abuse == "pings" else stranger.send(bytes(FRAME_BYTES + 1)))
                            await asyncio.sleep(0)
                    assert await reader.read() == b""
                assert not origins

    drive(scenario())


@pytest.mark.slow
def test_slow_receiver_stalls_sender_and_gets_every_byte() -> None:
    async def scenario() -> None:
        async with endpoint() as (url, accepted, _), Dialer(url, Route()).connect(60) as stream:
            _, writer = await accepted.get()
            chunk, sent, received, total = os.urandom(1 << 20), hashlib.sha256(), hashlib.sha256(), 0
            with contextlib.suppress(TimeoutError):
                while True:
                    writer.write(chunk)
                    sent.update(chunk)
                    total += len(chunk)
                    assert total < 100 << 20, "more than the kernel's socket buffers can hold"
                    await asyncio.wait_for(writer.drain(), 0.2)
            writer.write_eof()
            while data := await stream.read():
                received.update(data)
            assert received.digest() == sent.digest()

    drive(scenario())


def test_eviction_tells_tunnelled_clients_apart() -> None:
    """The member's tunnel is the oldest, and would go first if all counted as one address."""

    async def scenario() -> None:
        idle = IdleConnections(4)
        async with endpoint(origins=idle.origins) as (url, accepted, port), contextlib.AsyncExitStack() as stack:
            tunnels = []
            for client in ("192.0.2.1", *["192.0.2.66"] * 4):
                headers = {"X-Forwarded-For": client}
                tunnels.append(
                    await stack.enter_async_context(
                        connect(url, subprotocols=[SUBPROTOCOL], additional_headers=headers)
                    )
                )
                await accepted.get()
                idle._evict(port, set(), dict(idle.origins))
            closing = [asyncio.ensure_future(tunnel.wait_closed()) for tunnel in tunnels]
            await asyncio.wait(closing, return_when=asyncio.FIRST_COMPLETED)
            assert [task.done() for task in closing] == [False, True, False, False, False]

    drive(scenario())


def test_client_falls_back_from_plain_address_to_tunnel(tmp_path: Path) -> None:
    async def scenario() -> None:
        listen = Address("127.0.0.1", free_port())
        async with federation(tmp_path, TWO, hub=HubSettings(tunnel=Tunnel(listen)), start=[]):
            member = replace(
                Credentials.load(tmp_path / "node-0", time.time()), addresses=("127.0.0.1:1", f"ws://{listen}")
            )
            async with hub_client.calling(member) as hub:
                assert hub.address == f"ws://{listen}"
        with socket.create_server((listen.host, listen.port)), pytest.raises(ConfigError, match="tunnel cannot listen"):
            async with serve_tunnel(Tunnel(listen), listen, {}, 1, Log("hub")):
                pass

    drive(scenario())


@pytest.mark.slow
def test_download_over_slow_link_outlasts_ping_timeout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The intermediaries buffer several seconds of data, so the answer to any ping would come too late."""
    monkeypatch.setattr(rpc, "_CLIENT", (*rpc._CLIENT, ("grpc.http2.ping_timeout_ms", 500)))
    listen, size = Address("127.0.0.1", free_port()), 8

    async def download(*_: object) -> AsyncIterator[bytes]:
        for _ in range(size):
            yield bytes(rpc.PART)

    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=[]) as fed, ConnectProxy(rate=2e6).running() as proxy:
            handlers = {"Fetch": grpc.unary_stream_rpc_method_handler(download)}
            server = grpc.aio.server(
                None, [grpc.method_handlers_generic_handler(rpc.SERVICE, handlers)], options=rpc.SERVER_OPTIONS
            )
            port = server.add_secure_port("127.0.0.1:0", rpc.server_credentials(lambda: fed.hub.credentials))
            await server.start()
            member = replace(Credentials.load(tmp_path / "node-0", time.time()), route=Route(proxy.url))
            try:
                async with (
                    serve_tunnel(Tunnel(listen), Address("127.0.0.1", port), {}, 1, Log("hub")),
                    rpc.channel_of(member, f"ws://{listen}") as channel,
                ):
                    assert len([part async for part in channel.unary_stream(rpc.FETCH)(b"")]) == size
            finally:
                await server.stop(0)

    drive(scenario())
