"""An HTTP/1.1 server for an ASGI application: uvicorn within the caller's event loop, with the limits that it lacks.

The server itself responds with these statuses; every other response is the application's.

===  ===========================================================================
400  malformed request
411  a POST with neither ``Content-Length`` nor chunks, if the server accepts bodies
413  a body of more than ``max_body`` bytes
431  a request head of more than :data:`MAX_HEAD_BYTES` bytes
500  the application failed; the cause is logged, not returned
503  the upstream server is unreachable
===  ===========================================================================

There is no TLS or client authentication: it is meant for loopback or the operator's private network. It serves one
request per connection, and reads a body only for a POST, if ``max_body`` allows one. With an upstream server, it proxies
that server's connections in their entirety.

*Guarantees*: a connection has :data:`TIMEOUT` seconds in total for its request and response. At most
:data:`MAX_CONNECTIONS` are open, and a new one evicts the oldest, so a client cannot lock others out by holding connections.

uvicorn's documented interface can neither evict a connection nor hand one over. This module therefore extends its protocol
class, and the extra ``net`` allows no version of uvicorn above the newest that has passed this module's tests.

References: RFC 9110 and RFC 9112 (HTTP semantics, HTTP/1.1); ASGI specification 3.0.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import logging
import os
import re
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import KW_ONLY, dataclass, field
from http import HTTPStatus
from typing import Any, Final, Protocol, TypeAlias, final

import h11
from uvicorn import Config
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

from hansa.core.escaping import printable
from hansa.deployment.process.logs import Log
from hansa.errors import ConfigError

Event: TypeAlias = dict[str, Any]
Application: TypeAlias = Callable[
    [Event, Callable[[], Awaitable[Event]], Callable[[Event], Awaitable[None]]], Awaitable[None]
]
"""An ASGI application."""

TIMEOUT: Final = 5.0
"""Default connection timeout, in seconds."""

MAX_CONNECTIONS: Final = 64
"""Default maximum number of open connections."""

MAX_HEAD_BYTES: Final = 8192
"""Maximum size of the request line and headers, in bytes."""

_MAX_TARGET_BYTES: Final = 2048
_SILENT_LOGGER: Final = logging.Logger("uvicorn", logging.CRITICAL)
"""Replaces uvicorn's loggers, which would let any client write a warning into the log."""
_END_OF_HEAD: Final = re.compile(rb"\n\r?\n")
_ADDRESS: Final = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[0-9.]+):([0-9]{1,5})", re.ASCII)


class Upstream(Protocol):
    """Takes whole connections over from the server."""

    def takes(self, path: str, headers: Iterable[tuple[bytes, bytes]] = ()) -> bool:
        """Return whether it wants the connection that began with this request."""
        ...

    async def join(self, head: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
        """Serve a connection from which ``head`` was already read. Return False to have the server answer 503."""
        ...


@final
@dataclass(eq=False)
class HttpServer:
    """An async context manager that serves an ASGI application over HTTP.

    Args:
        listen: ``"127.0.0.1:9464"`` or ``"[::1]:9464"``; port 0 picks a free port.
        application: handles the requests.
        timeout: connection timeout, in seconds.
        connections: maximum number of open connections.
        log: receives the application's failures.
        relay: the proxy to an upstream server, if any. Proxied connections have no timeout and a separate limit.
        max_body: the largest POST body in bytes; with 0 the application receives every body as empty.
        name: this server's name in error messages.

    Raises:
        ConfigError: on entry, if the address is malformed or cannot be bound.
    """

    listen: str
    application: Application
    _: KW_ONLY
    timeout: float = TIMEOUT
    connections: int = MAX_CONNECTIONS
    log: Log = field(default_factory=lambda: Log("http"))
    relay: Upstream | None = None
    max_body: int = 0
    name: str = "the health listener"

    address: str = field(default="", init=False)
    """The address on which it listens, with the real port; empty before and after."""
    _open: dict[_Connection, None] = field(default_factory=dict, init=False)
    """The connections that the relay has not taken, oldest first."""

    async def __aenter__(self) -> HttpServer:
        host, port = _host_and_port(self.listen, self.name)

        # uvicorn's own Server would take over the process's signals, and exit the process if it cannot bind.
        config = Config(self.application, http="h11", ws="none", lifespan="off", interface="asgi3", log_config=None)
        config.load()
        self._state = ServerState()
        self._state.default_headers = [(b"connection", b"close")]

        try:
            self._server = await asyncio.get_running_loop().create_server(
                lambda: _Connection(self, config), host, port, backlog=self.connections, start_serving=False
            )
        except OSError as error:
            # asyncio's own message would repeat the address.
            reason = os.strerror(error.errno) if error.errno else str(error)
            raise ConfigError(
                f"{self.name} cannot listen on {self.listen}: {reason}; use another address, or port 0 for a free port"
            ) from error

        host, port, *_ = self._server.sockets[0].getsockname()
        self.address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        await self._server.start_serving()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.address = ""
        self._server.close()

        for connection in list(self._open):
            connection.abort()
        for task in self._state.tasks:
            task.cancel()
        await asyncio.gather(*self._state.tasks, return_exceptions=True)
        await self._server.wait_closed()


@final
class _Connection(H11Protocol):
    """uvicorn's protocol for one connection, with a deadline, eviction, size limits and the handover to a relay."""

    def __init__(self, owner: HttpServer, config: Config) -> None:
        super().__init__(config, owner._state, app_state={})
        self.app = self._dispatch
        self.logger = self.access_logger = _SILENT_LOGGER

        self._owner = owner
        self._received = b""  # all that came before the request was dispatched, for the relay
        self._is_dispatched = False
        self._is_rejected = False

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        owner = self._owner
        self._deadline = self.loop.call_later(owner.timeout, self.abort)

        owner._open[self] = None
        if not owner.address:  # it was accepted just before the server stopped
            self.abort()
        elif len(owner._open) > owner.connections:
            oldest = next(iter(owner._open))
            oldest.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._lift_limits()
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        if self._is_rejected:
            return

        if not self._is_dispatched:
            self._received += data
            # uvicorn limits only a head that is still incomplete after a read.
            if len(self._received) >= MAX_HEAD_BYTES and not _END_OF_HEAD.search(self._received, 0, MAX_HEAD_BYTES):
                self._reject(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)
                return

        super().data_received(data)

    def eof_received(self) -> None:
        is_truncated = self.conn.their_state in (h11.IDLE, h11.SEND_BODY)
        if is_truncated:
            self._reject(HTTPStatus.BAD_REQUEST)

    def send_400_response(self, msg: str) -> None:
        self._reject(HTTPStatus.BAD_REQUEST)

    def abort(self) -> None:
        """Close the connection at once."""
        self._lift_limits()
        self.transport.abort()

    def _lift_limits(self) -> None:
        """Exempt the connection from its deadline and from eviction."""
        self._deadline.cancel()
        self._owner._open.pop(self, None)

    def _reject(self, status: HTTPStatus) -> None:
        """End the response, with an error status unless it has begun, and discard what the client still sends."""
        if self._is_rejected:
            return

        self._is_rejected = True
        if self.cycle is not None:
            self.cycle.disconnected = True  # uvicorn then sends nothing more
        if self.conn.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            self.transport.write(_error_response(status))

        # Closing with unread data sends a TCP reset, which could discard the response.
        self.transport.resume_reading()
        with contextlib.suppress(OSError):
            self.transport.write_eof()

    async def _dispatch(self, scope: Any, receive: Any, send: Any) -> None:
        """Reject a request, or pass it to the relay or the application. This is the application that uvicorn calls."""
        self._is_dispatched = True
        target_bytes = len(scope["raw_path"]) + len(scope["query_string"])
        if scope["http_version"] not in ("1.0", "1.1") or target_bytes > _MAX_TARGET_BYTES:
            self._reject(HTTPStatus.BAD_REQUEST)
        if self._is_rejected or self.transport.is_closing():
            return

        relay = self._owner.relay
        try:
            if relay is not None and relay.takes(scope["path"], scope["headers"]):
                await self._hand_over(relay)
            else:
                await self._call_application(scope, receive, send)
        except Exception as error:
            self._owner.log.failed("a request failed", error, path=scope["path"])
            self._reject(HTTPStatus.INTERNAL_SERVER_ERROR)

    async def _call_application(self, scope: Event, receive: Any, send: Any) -> None:
        """Have the application answer a request, whose body it receives in one piece."""
        body = await _read_body(scope, receive, self._owner.max_body)
        if isinstance(body, HTTPStatus):
            self._reject(body)
            return

        async def receive_body() -> Event:
            return {"type": "http.request", "body": body, "more_body": False}

        await self._owner.application(scope, receive_body, send)

    async def _hand_over(self, relay: Upstream) -> None:
        """Take the connection from uvicorn, let the relay serve it as a pair of streams, and close it."""
        self._lift_limits()
        self.connections.discard(self)
        self.cycle.disconnected = True

        reader = asyncio.StreamReader(MAX_HEAD_BYTES)
        protocol = asyncio.StreamReaderProtocol(reader)
        self.transport.set_protocol(protocol)
        protocol.connection_made(self.transport)
        self.transport.resume_reading()
        writer = asyncio.StreamWriter(self.transport, protocol, reader, self.loop)

        try:
            with contextlib.suppress(OSError):  # includes the timeout
                was_served = await relay.join(self._received, reader, writer)
                if not was_served:
                    writer.write(_error_response(HTTPStatus.SERVICE_UNAVAILABLE))

                writer.close()
                async with asyncio.timeout(self._owner.timeout):
                    await writer.wait_closed()  # flush the end of the response
        finally:
            # Python 3.11 raises if a transport is aborted after a close that had to flush.
            if not writer.is_closing() or self.transport.get_write_buffer_size():
                self.transport.abort()


async def _read_body(scope: Event, receive: Callable[[], Awaitable[Event]], max_body: int) -> bytes | HTTPStatus:
    """Return the body of a request, or the status with which it is rejected."""
    if not max_body or scope["method"] != "POST":
        return b""

    headers = dict(scope["headers"])
    if b"content-length" not in headers and b"transfer-encoding" not in headers:
        return HTTPStatus.LENGTH_REQUIRED
    if int(headers.get(b"content-length", 0)) > max_body:
        return HTTPStatus.REQUEST_ENTITY_TOO_LARGE

    body = b""
    while (event := await receive())["type"] == "http.request":
        body += bytes(event["body"])
        if len(body) > max_body:
            return HTTPStatus.REQUEST_ENTITY_TOO_LARGE
        if not event["more_body"]:
            return body

    return HTTPStatus.BAD_REQUEST  # the client has disconnected


def _host_and_port(address: str, name: str) -> tuple[str, int]:
    """Parse an IP address with a port. ``name`` is the server's, for the error."""
    match = _ADDRESS.fullmatch(address)
    if match is not None:
        host, port = match.groups()
        with contextlib.suppress(ValueError):
            ip = ipaddress.ip_address(host.strip("[]"))
            needs_brackets = ip.version == 6
            if int(port) <= 65_535 and host.startswith("[") == needs_brackets:
                return str(ip), int(port)

    raise ConfigError(
        f"invalid address {printable(address, 80)!r} for {name}: write an IP address and a port, such as "
        "'127.0.0.1:9464' or '[::1]:9464'; port 0 picks a free port"
    )


def _error_response(status: HTTPStatus) -> bytes:
    """Encode a whole response whose body is the status's phrase."""
    body = f"{status.phrase}\n"
    return (
        f"HTTP/1.1 {status.value} {status.phrase}\r\n"
        f"content-type: text/plain; charset=utf-8\r\ncontent-length: {len(body)}\r\nconnection: close\r\n\r\n{body}"
    ).encode()
