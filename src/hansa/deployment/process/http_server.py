"""A minimal HTTP/1.1 server for an ASGI application, on the ``h11`` parser.

The server itself responds with these statuses; every other response is the application's.

===  ===========================================================================
400  malformed request
411  a POST with neither ``Content-Length`` nor chunks, if the server accepts bodies
413  a body of more than ``max_body`` bytes
431  a request head of more than :data:`MAX_HEAD_BYTES` bytes
500  the application failed; the cause is logged, not returned
501  an unknown transfer coding
503  the upstream server is unreachable
===  ===========================================================================

There is no TLS or client authentication: it is meant for loopback or the operator's private network. It serves one
request per connection, and reads a body only for a POST, if ``max_body`` allows one. With an upstream server, it proxies
that server's connections in their entirety.

*Guarantees*: a connection has :data:`TIMEOUT` seconds in total for its request and response. At most
:data:`MAX_CONNECTIONS` are open, and a new one evicts the oldest, so a client cannot lock others out by holding connections.

References: RFC 9110 and RFC 9112 (HTTP semantics, HTTP/1.1); ASGI specification 3.0.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import re
from collections.abc import Awaitable, Callable, Iterable
from http import HTTPStatus
from typing import Any, Final, Protocol, TypeAlias, final
from urllib.parse import unquote

import h11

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
_MAX_DISCARDED_READS: Final = 16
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
class HttpServer:
    """An async context manager that serves an ASGI application over HTTP.

    Args:
        address: ``"127.0.0.1:9464"`` or ``"[::1]:9464"``; port 0 picks a free port.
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

    def __init__(
        self,
        address: str,
        application: Application,
        *,
        timeout: float = TIMEOUT,
        connections: int = MAX_CONNECTIONS,
        log: Log | None = None,
        relay: Upstream | None = None,
        max_body: int = 0,
        name: str = "the health listener",
    ) -> None:
        self._requested_address = address
        self._application = application
        self._timeout = timeout
        self._max_connections = connections
        self._log = Log("http") if log is None else log
        self._relay = relay
        self._max_body = max_body
        self._name = name

        # A connection's task begins in `_open`, which is in order of arrival. It moves to `_proxied` if the relay takes it.
        self._open: dict[asyncio.Task[None], asyncio.StreamWriter] = {}
        self._proxied: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None
        self.address = ""
        """The address on which it listens, with the real port; empty before and after."""

    async def __aenter__(self) -> HttpServer:
        host, port = _host_and_port(self._requested_address, self._name)
        try:
            self._server = await asyncio.start_server(
                self._accept, host, port, limit=MAX_HEAD_BYTES, backlog=self._max_connections
            )
        except OSError as error:
            # asyncio's own message would repeat the address.
            reason = os.strerror(error.errno) if error.errno else str(error)
            raise ConfigError(
                f"{self._name} cannot listen on {self._requested_address}: {reason}; use another address, or port 0 for a free port"
            ) from error

        host, port, *_ = self._server.sockets[0].getsockname()
        self.address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        return self

    async def __aexit__(self, *_: object) -> None:
        server = self._server
        self._server = None
        self.address = ""

        if server is not None:
            server.close()
            for writer in self._open.values():
                writer.transport.abort()
            tasks = [*self._open, *self._proxied]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await server.wait_closed()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Start serving a new connection, after evicting the oldest ones if the server is full."""
        if self._server is None:
            writer.transport.abort()
            return

        while len(self._open) >= self._max_connections:
            oldest = next(iter(self._open))
            self._open.pop(oldest).transport.abort()
            oldest.cancel()

        task = asyncio.get_running_loop().create_task(self._serve(reader, writer))
        self._open[task] = writer
        task.add_done_callback(self._forget)

    def _forget(self, task: asyncio.Task[None]) -> None:
        """Drop a connection whose task has ended, and log its error if it had one."""
        self._open.pop(task, None)
        self._proxied.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._log.failed("a connection failed", error)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Read a connection's request, and either answer it or hand the connection to the relay."""
        parser = h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_HEAD_BYTES)
        try:
            with contextlib.suppress(OSError):  # includes the timeout
                async with asyncio.timeout(self._timeout):
                    scope, received = await _read_request(parser, reader)
                    if not self._is_for_relay(scope):
                        await self._answer(scope, parser, reader, writer)
                        writer.write_eof()
                        # Closing with unread data sends a TCP reset, which could discard the response.
                        await _discard_input(reader)
                        return

                # A proxied connection has no timeout.
                await self._proxy(received, reader, writer)
        finally:
            # Python 3.11 raises if a transport is aborted after a close that had to flush.
            if not writer.is_closing() or writer.transport.get_write_buffer_size():
                writer.transport.abort()

    def _is_for_relay(self, scope: Event | HTTPStatus) -> bool:
        """Return whether a request is valid, and the relay wants its connection."""
        if self._relay is None or isinstance(scope, HTTPStatus):
            return False
        return self._relay.takes(scope["path"], scope["headers"])

    async def _proxy(self, received: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Hand a connection, and the bytes that were already read from it, to the relay. Close it afterwards."""
        assert self._relay is not None
        self._mark_proxied()

        was_served = await self._relay.join(received, reader, writer)
        if not was_served:
            writer.write(_error_response(HTTPStatus.SERVICE_UNAVAILABLE))

        async with asyncio.timeout(self._timeout):
            writer.close()
            await writer.wait_closed()  # flush the end of the response

    def _mark_proxied(self) -> None:
        """Mark the current connection as proxied, which exempts it from this server's eviction."""
        task = asyncio.current_task()
        assert task is not None
        self._open.pop(task, None)
        self._proxied.add(task)

    async def _read_body(
        self, scope: Event, parser: h11.Connection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> bytes | HTTPStatus:
        """Return the body of a request, or the status with which it is rejected."""
        if not self._max_body or scope["method"] != "POST":
            return b""

        headers = dict(scope["headers"])
        if b"content-length" not in headers and b"transfer-encoding" not in headers:
            return HTTPStatus.LENGTH_REQUIRED
        if int(headers.get(b"content-length", 0)) > self._max_body:
            return HTTPStatus.REQUEST_ENTITY_TOO_LARGE

        if parser.they_are_waiting_for_100_continue:
            writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")

        body = bytearray()
        try:
            while not isinstance(event := parser.next_event(), h11.EndOfMessage):
                if isinstance(event, h11.Data):
                    body += event.data
                else:
                    parser.receive_data(await reader.read(MAX_HEAD_BYTES))
                if len(body) > self._max_body:
                    return HTTPStatus.REQUEST_ENTITY_TOO_LARGE
        except h11.RemoteProtocolError as error:
            return HTTPStatus(error.error_status_hint)

        return bytes(body)

    async def _answer(
        self,
        scope: Event | HTTPStatus,
        parser: h11.Connection,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        """Respond to a request with the application. A ``scope`` that is a status rejects the request instead."""
        if isinstance(scope, HTTPStatus):
            await _reject(writer, scope)
            return

        body = await self._read_body(scope, parser, reader, writer)
        if isinstance(body, HTTPStatus):
            await _reject(writer, body)
            return

        await self._call_application(scope, body, writer)

    async def _call_application(self, scope: Event, body: bytes, writer: asyncio.StreamWriter) -> None:
        """Have the application answer a request. If it fails before it has begun its response, answer 500."""
        started = False

        async def receive() -> Event:
            return {"type": "http.request", "body": body, "more_body": False}

        async def send(event: Event) -> None:
            nonlocal started
            if event["type"] == "http.response.start":
                started = True
                writer.write(_encode_head(event["status"], event.get("headers", ())))
            else:
                writer.write(event.get("body", b""))

            await writer.drain()

        try:
            await self._application(scope, receive, send)
        except ConnectionError:
            raise
        except Exception as error:
            self._log.failed("a request failed", error, path=scope["path"])
            if not started:
                await _reject(writer, HTTPStatus.INTERNAL_SERVER_ERROR)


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


async def _read_request(parser: h11.Connection, reader: asyncio.StreamReader) -> tuple[Event | HTTPStatus, bytes]:
    """Return the ASGI scope of a request or the status with which it is rejected, and all bytes that were read."""
    received = b""
    try:
        while (request := parser.next_event()) is h11.NEED_DATA:
            if len(received) >= MAX_HEAD_BYTES:  # h11 limits only an incomplete head
                return HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, received
            data = await reader.read(MAX_HEAD_BYTES - len(received))
            received += data
            parser.receive_data(data)
    except h11.RemoteProtocolError as error:
        return HTTPStatus(error.error_status_hint), received

    if (
        not isinstance(request, h11.Request)
        or request.http_version not in (b"1.0", b"1.1")
        or len(request.target) > _MAX_TARGET_BYTES
    ):
        return HTTPStatus.BAD_REQUEST, received

    path, _, query = request.target.partition(b"?")
    scope = {
        "type": "http",
        "asgi": {"version": "3.0", "spec_version": "2.3"},
        "http_version": request.http_version.decode(),
        "method": request.method.decode(),
        "scheme": "http",
        "path": unquote(path.decode(), errors="replace"),
        "raw_path": path,
        "query_string": query,
        "root_path": "",
        "headers": list(request.headers),
    }
    return scope, received


async def _reject(writer: asyncio.StreamWriter, status: HTTPStatus) -> None:
    """Send an error response."""
    writer.write(_error_response(status))
    await writer.drain()


async def _discard_input(reader: asyncio.StreamReader) -> None:
    """Discard what the client still sends, up to a bounded amount."""
    for _ in range(_MAX_DISCARDED_READS):
        if not await reader.read(MAX_HEAD_BYTES):
            return


def _encode_head(status: int, headers: Any) -> bytes:
    """Encode the status line and headers of a response, with ``Connection: close``."""
    status_line = f"HTTP/1.1 {status} {HTTPStatus(status).phrase}".encode()
    header_lines = [b"%b: %b" % header for header in headers]
    return b"\r\n".join([status_line, *header_lines, b"connection: close"]) + b"\r\n\r\n"


def _error_response(status: HTTPStatus) -> bytes:
    """Encode a whole response whose body is the status's phrase."""
    body = f"{status.phrase}\n".encode()
    headers = [(b"content-type", b"text/plain; charset=utf-8"), (b"content-length", str(len(body)).encode())]
    return _encode_head(status, headers) + body
