"""The dialer: the only code that opens a connection to a hub or peer.

It returns a byte stream, over which the caller runs the federation's mutual TLS. The layers below are, as needed::

    TCP -> [TLS to the proxy] -> [HTTP CONNECT] -> [TLS to the ingress] -> [WebSocket]

An *ingress* is the web server or load balancer in front of a hub, and the *tunnel* is the WebSocket through it. No layer
here is trusted with confidentiality or integrity: an ingress or an inspecting proxy sees only TLS records.

References: RFC 9110, section 9.3.6 (CONNECT); RFC 6455 (WebSocket).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import ssl
from collections.abc import AsyncIterator, Iterator
from functools import lru_cache
from http import HTTPStatus
from typing import Final, final

import h11
from websockets.client import ClientProtocol
from websockets.uri import parse_uri

from hansa.core.escaping import printable
from hansa.core.proxies import Proxy, find_proxy
from hansa.core.tls import create_client_context
from hansa.deployment.process.address import Route, TunnelUrl, parse_hub_address
from hansa.deployment.transport.streams import (
    FRAME_BYTES,
    READ_BYTES,
    SUBPROTOCOL,
    WEBSOCKET_LOGGER,
    SocketStream,
    Stream,
    TlsStream,
    WebSocketStream,
)
from hansa.errors import ConfigError, Unreachable

DIAL_TIMEOUT: Final = 8.0
"""Default timeout for all layers together, in seconds. It is below the 10 s of a client's first call."""
USE_TUNNEL: Final = "ask the hub's operator for its wss:// address"
"""The remedy for a network that admits only HTTPS."""
THE_HUB: Final = "the hub"
"""What error messages call the other side if it is a hub."""

_UNTRUSTED_ISSUER: Final = frozenset((2, 18, 19, 20, 21))
"""OpenSSL's codes for a chain that ends in no trusted CA (x509_vfy.h)."""
_NO_HUB: Final = "the ingress cannot reach the hub; check that the hub is running, and its [tunnel] listen address"
_NO_UPGRADE: Final = (
    "the ingress does not upgrade to WebSocket, or a proxy removes the upgrade; both must pass the Upgrade and "
    "Connection headers over HTTP/1.1"
)
_TUNNEL_HINTS: Final = {
    400: _NO_UPGRADE,
    401: "the ingress requires a login; exempt the tunnel's path, since members authenticate inside the tunnel",
    403: "the ingress, or a proxy that inspects TLS, forbids this path or WebSocket",
    404: "the ingress has no route for this host and path; check the address",
    426: _NO_UPGRADE,
    502: _NO_HUB,
    503: f"the hub is full, or {_NO_HUB}",
    504: _NO_HUB,
}


@final
class Dialer:
    """Connects to one address.

    Args:
        address: ``host:port``, or the ``wss://`` URL of a hub's tunnel.
        route: this machine's proxy and CA settings.
        peer: what error messages call the other side.

    Raises:
        ConfigError: the address or the proxy's URL is invalid.
    """

    def __init__(self, address: str, route: Route, peer: str = THE_HUB) -> None:
        self.target = parse_hub_address(address)
        self.tunnel = self.target if isinstance(self.target, TunnelUrl) else None
        self.endpoint = self.target.endpoint if isinstance(self.target, TunnelUrl) else self.target
        self.proxy = find_proxy(str(self.endpoint), route.proxy, route.no_proxy)
        self._ca_file = route.ca_file
        self._hub_may_stand_by = route.hub_may_stand_by
        self._peer = peer
        self._peer_is_hub = peer == THE_HUB  # some remedies apply to a hub only

    def __str__(self) -> str:
        if self.proxy is None:
            return str(self.target)
        return f"{self.target} through {self.proxy}"

    @property
    def direct(self) -> bool:
        """Whether a plain TCP connection reaches the address."""
        return self.proxy is None and self.tunnel is None

    @contextlib.asynccontextmanager
    async def connect(self, seconds: float = DIAL_TIMEOUT) -> AsyncIterator[Stream]:
        """Yield a stream to the address, and close it afterwards.

        Raises:
            Unreachable: a layer failed or timed out; the message names the proxy or ingress and its answer.
            ConfigError: the CA file is unusable.
        """
        deadline = asyncio.get_running_loop().time() + seconds
        with contextlib.ExitStack() as stack:
            try:
                stream: Stream = await self._open_socket(deadline, seconds)
                stack.callback(stream.socket.abort)

                if self.proxy is not None:
                    with _explaining(str(self.proxy), seconds):
                        async with asyncio.timeout_at(deadline):
                            stream = await self._pass_proxy(stream, self.proxy)

                if self.tunnel is not None:
                    ingress = "the ingress"
                    if self.proxy is not None:
                        ingress += f", reached through {self.proxy},"
                    with _explaining(ingress, seconds):
                        async with asyncio.timeout_at(deadline):
                            stream = await self._open_tunnel(stream, self.tunnel)
            except Unreachable as error:
                raise Unreachable(f"{self._peer} at {self.target} cannot be reached: {error}") from None
            yield stream

    async def _open_socket(self, deadline: float, seconds: float) -> SocketStream:
        """Connect to the proxy, or without one to the endpoint. ``seconds`` is the whole timeout, for the error."""
        first_hop = self.proxy or self.endpoint
        try:
            return await open_socket(first_hop.host, first_hop.port, deadline)
        except socket.gaierror:
            reason = f"DNS lookup failed for {first_hop.host}"
        except TimeoutError:
            reason = f"connection timed out after {seconds:g} s; a firewall may be blocking it, or the host is down"
        except ConnectionRefusedError:
            reason = self._explain_refusal()
        except (OSError, UnicodeError) as error:
            reason = str(error)
            if isinstance(error, OSError) and error.errno:
                reason = os.strerror(error.errno)

        if self.proxy is not None:
            reason = f"{self.proxy}: {reason}"
        raise Unreachable(reason)

    def _explain_refusal(self) -> str:
        """Return the likely cause of a refused TCP connection."""
        if self.proxy is not None:
            return "connection refused; check the proxy's address"
        if not (self.direct and self._peer_is_hub):
            return "connection refused: nothing is listening on that port"
        if self._hub_may_stand_by:
            return (
                "connection refused: the hub is stopped, stands by, or waits for its database. To see which, read its "
                "log or run: hansa doctor"
            )
        if self.endpoint.loopback:
            return (
                "connection refused: nothing is listening on this loopback address. If the hub is on this machine, "
                "start it with: hansa hub. If it is on another, its operator must set listen and address in hub.toml, "
                "and issue a new invitation"
            )
        return "connection refused: nothing is listening on that port, so the hub is stopped or the port is wrong"

    async def _pass_proxy(self, stream: Stream, proxy: Proxy) -> Stream:
        """Ask the proxy to CONNECT to the endpoint, and return the stream that then leads there."""
        if proxy.tls:
            stream = await self._start_tls(stream, proxy.host)

        authority = str(self.endpoint)
        headers = [("Host", authority)]
        if proxy.authorization:
            headers.append(("Proxy-Authorization", proxy.authorization))
        response, _ = await _exchange(stream, h11.Request(method="CONNECT", target=authority, headers=headers))
        if not 200 <= response.status_code < 300:
            raise Unreachable(f"answered {_name_status(response)}{self._advise_on_proxy(response, proxy)}")

        return stream

    def _advise_on_proxy(self, response: h11.Response | h11.InformationalResponse, proxy: Proxy) -> str:
        """Return the remedy for a proxy's refusal of CONNECT, as text that continues the error after a colon."""
        if response.status_code == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
            offers = b" ".join(value.lower() for name, value in response.headers if name == b"proxy-authenticate")
            if offers and b"basic" not in offers:
                return ": it does not offer Basic authentication; use a local relay such as px or cntlm"
            if proxy.authorization:
                return ": it rejected the user name or password"
            return ": add your credentials to its URL, as in http://USER:PASSWORD@HOST:PORT"

        if response.status_code >= HTTPStatus.INTERNAL_SERVER_ERROR:
            return f": it cannot connect to {self.endpoint}; check the address, and that {self._peer} is running"

        advice = f": ask its administrator to allow CONNECT to {self.endpoint}"
        if self.tunnel is None and self._peer_is_hub:
            advice += f", or {USE_TUNNEL}"
        return advice

    async def _open_tunnel(self, stream: Stream, url: TunnelUrl) -> Stream:
        """Upgrade the connection to the ingress to a WebSocket, and return the stream inside it."""
        if url.secure:
            stream = await self._start_tls(stream, url.endpoint.host.removesuffix("."))

        protocol = ClientProtocol(
            parse_uri(str(url)), subprotocols=[SUBPROTOCOL], max_size=FRAME_BYTES, logger=WEBSOCKET_LOGGER
        )

        # Web application firewalls commonly reject a request without a User-Agent.
        headers = [*protocol.connect().headers.raw_items(), ("User-Agent", "hansa")]
        response, received = await _exchange(stream, h11.Request(method="GET", target=url.path, headers=headers))
        if response.status_code != HTTPStatus.SWITCHING_PROTOCOLS:
            raise Unreachable(_explain_failed_upgrade(response))

        # h11 has read the status, for a precise error. The same bytes now complete the WebSocket library's handshake.
        protocol.receive_data(received)
        if protocol.handshake_exc is not None or protocol.subprotocol != SUBPROTOCOL:
            raise Unreachable("leads to a WebSocket server that is not a hub's tunnel; check the path")
        return WebSocketStream(stream, protocol, protocol.events_received())

    async def _start_tls(self, stream: Stream, server_name: str) -> Stream:
        secure = TlsStream(stream, load_outer_context(self._ca_file), server_name)
        await secure.handshake()
        return secure


async def open_socket(host: str, port: int, deadline: float) -> SocketStream:
    """Connect to the first address of ``host`` that accepts, without a proxy.

    The addresses share the time until ``deadline``, on the event loop's clock, so that a filtered IPv6 address cannot
    use up the time of a working IPv4 address.

    Raises:
        OSError: the lookup failed, or the last address did.
    """
    loop = asyncio.get_running_loop()
    async with asyncio.timeout_at(deadline):
        lookup = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    candidates = [str(sockaddr[0]) for *_, sockaddr in lookup]

    while True:
        time_share = (deadline - loop.time()) / len(candidates)
        address = candidates.pop(0)
        try:
            async with asyncio.timeout(time_share):
                reader, writer = await asyncio.open_connection(address, port, limit=READ_BYTES)
                return SocketStream(reader, writer)
        except OSError:
            if not candidates:
                raise


def load_outer_context(ca_file: str) -> ssl.SSLContext:
    """Return the TLS context for ingresses and proxies, which trusts the system's CAs and those in ``ca_file``.

    Raises:
        ConfigError: ``ca_file`` is unreadable or holds no certificate.
    """
    bundle = os.environ.get("SSL_CERT_FILE", "")
    try:
        # The context is cached because loading the system's CAs takes tens of milliseconds.
        modified = tuple(os.stat(file).st_mtime_ns for file in (ca_file, bundle) if os.path.exists(file))
        cache_key = (bundle, os.environ.get("SSL_CERT_DIR"), modified)
        return _build_context(ca_file, cache_key)
    except OSError as error:
        reason = "it holds no PEM certificate" if isinstance(error, ssl.SSLError) else error.strerror
        raise ConfigError(f"ca_file {ca_file} cannot be loaded: {reason}") from None


@lru_cache(maxsize=4)
def _build_context(ca_file: str, _cache_key: object) -> ssl.SSLContext:
    """Build the TLS context. ``_cache_key`` is not read: it changes with the CA files, and so invalidates the cache."""
    context = create_client_context()
    context.set_alpn_protocols(["http/1.1"])
    if ca_file:
        context.load_verify_locations(ca_file)

    return context


async def _exchange(stream: Stream, request: h11.Request) -> tuple[h11.Response | h11.InformationalResponse, bytes]:
    """Send a request without a body. Return the head of the response, and all bytes that were read."""
    connection = h11.Connection(h11.CLIENT, max_incomplete_event_size=FRAME_BYTES)
    head = connection.send(request) or b""
    end = connection.send(h11.EndOfMessage()) or b""
    stream.write(head + end)

    received = b""
    while True:
        event = connection.next_event()
        if isinstance(event, h11.Response | h11.InformationalResponse):
            return event, received
        data = await stream.read()
        if not data:
            raise ConnectionResetError
        received += data
        connection.receive_data(data)


def _explain_failed_upgrade(response: h11.Response | h11.InformationalResponse) -> str:
    """Describe an ingress's response that is no upgrade to WebSocket, with its likely cause if one is known."""
    status = response.status_code
    if status < HTTPStatus.MULTIPLE_CHOICES:
        hint = "the ingress does not upgrade to WebSocket, or serves something else at this path"
    elif status < HTTPStatus.BAD_REQUEST:
        hint = "redirects are not followed; use the final address, and exempt its path from any login"
    else:
        hint = _TUNNEL_HINTS.get(status, "")

    reason = f"answered {_name_status(response)}"
    if hint:
        reason += f": {hint}"
    return reason


def _name_status(response: h11.Response | h11.InformationalResponse) -> str:
    """Return the status with its standard phrase; the sender's own phrase is untrusted text."""
    try:
        return f"{response.status_code} {HTTPStatus(response.status_code).phrase}"
    except ValueError:
        return str(response.status_code)


@contextlib.contextmanager
def _explaining(intermediary: str, seconds: float) -> Iterator[None]:
    """Turn a failed exchange with a proxy or an ingress into an :class:`Unreachable` that names it."""
    try:
        yield
    except Unreachable as error:
        reason = str(error)
    except ssl.SSLCertVerificationError as error:
        reason = f"presented an invalid certificate: {printable(error.verify_message)}"
        if error.verify_code in _UNTRUSTED_ISSUER:
            reason = (
                f"presented a certificate from an untrusted CA ({error.verify_message}). If a proxy inspects TLS, or "
                "the ingress has a private CA, name that CA's PEM file in SSL_CERT_FILE, or as ca_file in node.toml"
            )
    except ssl.SSLError as error:
        reason = f"failed the TLS handshake ({error.reason}); check the scheme and the port"
    except TimeoutError:
        reason = f"timed out: no answer within {seconds:g} s"
    except OSError:
        reason = "closed the connection without an answer"
    except h11.RemoteProtocolError:
        reason = "did not answer in HTTP; check the scheme and the port"
    else:
        return
    raise Unreachable(f"{intermediary} {reason}") from None
