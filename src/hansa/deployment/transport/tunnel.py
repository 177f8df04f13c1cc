"""The hub's WebSocket endpoint, which carries members' mutual TLS through an ingress that terminates TLS.

Each WebSocket is spliced to a new connection to the hub's own gRPC listener; nothing in a request selects the
destination. The endpoint authenticates nobody, so a tunnel gives any client what a TCP connection to that listener
gives, under the same handshake timeout, connection limit and eviction.

*Threat model*: the ingress and any inspecting proxy may be malicious. They see the sizes and times of TLS records, and
can drop connections. A trusted proxy can also misreport a client's address, which affects only rate limits and logs.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from http import HTTPStatus
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Final, TypeAlias, final

from websockets.http11 import Request
from websockets.server import ServerProtocol

from hansa.deployment.process.address import Address, IpAddress, parse_ip
from hansa.deployment.process.http_server import Event, HttpServer
from hansa.deployment.process.listeners import resolve_listener
from hansa.deployment.process.logs import Log
from hansa.deployment.transport.dialer import DIAL_TIMEOUT, open_socket
from hansa.deployment.transport.settings import Tunnel
from hansa.deployment.transport.streams import (
    FRAME_BYTES,
    SUBPROTOCOL,
    WEBSOCKET_LOGGER,
    SocketStream,
    WebSocketStream,
    splice,
)

MAX_HANDSHAKES: Final = 256
"""Maximum number of connections that have not sent their request yet; a new one evicts the oldest."""
FILES_PER_TUNNEL: Final = 3
"""File descriptors of one tunnel: its connection from the ingress, and both ends of the one to gRPC."""

Origins: TypeAlias = dict[tuple[IpAddress, int], IpAddress]
"""The client of each open tunnel, by the address and port that gRPC sees in its place."""


@final
class _Endpoint:
    """Takes WebSocket upgrades over from the HTTP server, which calls :meth:`takes` and then :meth:`join`."""

    def __init__(self, settings: Tunnel, hub: Address, origins: Origins, max_tunnels: int, log: Log) -> None:
        self._keepalive = settings.keepalive
        self._hub = hub
        self._origins = origins
        self._log = log
        self._trusted = [ip_network(network, strict=False) for network in settings.trusted_proxies]
        self._vacancies = max_tunnels
        self._warned = False

    def takes(self, path: str, headers: Iterable[tuple[bytes, bytes]] = ()) -> bool:
        """Return whether a request is a WebSocket upgrade. Any path will do, since an ingress may strip its prefix."""
        return any(name == b"upgrade" and value.lower() == b"websocket" for name, value in headers)

    async def join(self, head: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
        """Serve one tunnel until it ends, given the bytes of its HTTP request in ``head``.

        Return False if the request is left unanswered, for example because the hub has no room for it.
        """
        if not self._vacancies:
            return False

        protocol = ServerProtocol(subprotocols=[SUBPROTOCOL], max_size=FRAME_BYTES, logger=WEBSOCKET_LOGGER)
        protocol.receive_data(head)
        events = protocol.events_received()
        request = next(iter(events), None)
        early = events[1:]  # frames that the client sent without waiting for the response
        peer = writer.get_extra_info("peername")
        if not isinstance(request, Request) or not peer:
            return False

        response = protocol.accept(request)
        if response.status_code != HTTPStatus.SWITCHING_PROTOCOLS or protocol.parser_exc is not None:
            writer.write(protocol.reject(HTTPStatus.BAD_REQUEST, "invalid WebSocket handshake\n").serialize())
            return True

        client = self._identify(parse_ip(peer[0]), request.headers.get_all("X-Forwarded-For"))

        # Each step below registers its own undoing, which runs in reverse order however the tunnel ends.
        with contextlib.ExitStack() as stack:
            self._vacancies -= 1
            stack.callback(self._vacate)

            deadline = asyncio.get_running_loop().time() + DIAL_TIMEOUT
            try:
                hub = await open_socket(self._hub.host, self._hub.port, deadline)
            except OSError:
                return False
            stack.callback(hub.abort)

            # gRPC sees this end of the new connection as its peer, so record which client it stands for.
            local_host, local_port = hub.local_address
            stand_in = (parse_ip(local_host), local_port)
            self._origins[stand_in] = client
            stack.callback(self._origins.pop, stand_in, None)

            protocol.send_response(response)
            writer.write(b"".join(protocol.data_to_send()))

            tunnel = WebSocketStream(SocketStream(reader, writer), protocol, early)
            pinging = asyncio.ensure_future(tunnel.keep_alive(self._keepalive))
            stack.callback(pinging.cancel)
            await splice(tunnel, hub)

        return True

    def _vacate(self) -> None:
        self._vacancies += 1

    def _identify(self, peer: IpAddress, forwarded: Sequence[str]) -> IpAddress:
        """Return the client's address. Warn once if it is the peer's own, which may be that of an unlisted ingress."""
        client = find_client(peer, forwarded, self._trusted)
        if client == peer and not peer.is_loopback and not self._warned:
            self._warned = True
            self._log.warning(
                "tunnelled clients share one address",
                address=str(peer),
                reason="if this is the ingress, list it in [tunnel] trusted_proxies and have it set X-Forwarded-For",
            )

        return client


def find_client(peer: IpAddress, forwarded: Sequence[str], trusted: Sequence[IPv4Network | IPv6Network]) -> IpAddress:
    """Return the nearest hop that is not a trusted proxy. Entries to its left in ``X-Forwarded-For`` may be forged.

    >>> find_client(parse_ip("10.0.0.1"), ["192.0.2.66, 198.51.100.7, 10.0.0.2"], [ip_network("10.0.0.0/8")])
    IPv4Address('198.51.100.7')
    """
    client = peer
    hops = [hop.strip() for header in forwarded for hop in header.split(",")]
    while hops and any(client in network for network in trusted):
        hop = _strip_port(hops.pop())
        try:
            client = parse_ip(hop)
        except ValueError:
            break

    return client


def _strip_port(hop: str) -> str:
    """Return an entry of ``X-Forwarded-For`` without the port, which some load balancers append."""
    if hop.startswith("["):  # an IPv6 address in brackets
        return hop[1:].partition("]")[0]
    if hop.count(":") == 1:  # an IPv4 address, since an IPv6 address has several colons
        return hop.partition(":")[0]
    return hop


async def _answer_plain_request(
    scope: Event, _: Callable[[], Awaitable[Event]], send: Callable[[Event], Awaitable[None]]
) -> None:
    """Answer a load balancer's health check with 200, and any other request without an upgrade with 426."""
    alive = scope["path"] == "/healthz"
    body = b"alive\n" if alive else b"this is the WebSocket endpoint of a Hansa hub\n"
    headers = [(b"content-type", b"text/plain; charset=utf-8"), (b"content-length", b"%d" % len(body))]
    status = HTTPStatus.OK if alive else HTTPStatus.UPGRADE_REQUIRED
    await send({"type": "http.response.start", "status": status.value, "headers": headers})
    await send({"type": "http.response.body", "body": body})


@contextlib.asynccontextmanager
async def serve_tunnel(
    settings: Tunnel, hub: Address, origins: Origins, max_tunnels: int, log: Log
) -> AsyncIterator[None]:
    """Accept tunnels for the duration of the context, if ``settings`` enable them.

    Args:
        settings: the ``[tunnel]`` table.
        hub: the bound address of the hub's gRPC listener.
        origins: receives the client of each tunnel while it is open.
        max_tunnels: the maximum number of open tunnels; further ones get 503.
        log: receives the bound address, and warnings.

    Raises:
        ConfigError: the address cannot be bound.
    """
    if settings.listen is None:
        yield
        return

    name = "the hub's tunnel"
    endpoint = _Endpoint(settings, hub.local, origins, max_tunnels, log)
    address = str(await resolve_listener(settings.listen, name))
    async with HttpServer(
        address, _answer_plain_request, connections=MAX_HANDSHAKES, log=log, relay=endpoint, name=name
    ) as server:
        log.info("accepts tunnels", address=server.address)
        yield
