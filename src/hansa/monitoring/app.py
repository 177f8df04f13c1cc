"""Liveness, readiness and Prometheus metrics endpoints of a hub or node.

==============  ===  ===================================================
``/healthz``    200  the process is alive
``/readyz``     200  the process is ready
``/readyz``     503  not ready; the body lists one reason per line
``/metrics``    200  Prometheus text format, version 0.0.4
any other path  404
other methods   405
==============  ===  ===================================================

Any ASGI server can serve the application, alone or alongside others. *Guarantee*: a response never reflects any part of
the request.

References: ASGI specification 3.0, HTTP and WebSocket message format.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from http import HTTPStatus
from typing import Any, Final, TypeAlias, final

Event: TypeAlias = dict[str, Any]
Receive: TypeAlias = Callable[[], Awaitable[Event]]
Send: TypeAlias = Callable[[Event], Awaitable[None]]

PATHS: Final = ("/healthz", "/readyz", "/metrics")
"""The paths that the application serves."""
METRICS: Final = "text/plain; version=0.0.4; charset=utf-8"
_PLAIN: Final = "text/plain; charset=utf-8"


@final
class App:
    """The ASGI application for one process's health and metrics endpoints.

    Args:
        unready: returns the reasons why the process is not ready; empty if it is.
        metrics: returns the body of ``/metrics``.

    >>> import asyncio
    >>> async def ask(path):
    ...     sent = []
    ...     async def send(event):
    ...         sent.append(event)
    ...     await App(lambda: ["hub unreachable"], str)({"type": "http", "method": "GET", "path": path}, None, send)
    ...     return sent[0]["status"], sent[1]["body"]
    >>> asyncio.run(ask("/healthz")), asyncio.run(ask("/readyz"))
    ((200, b'alive\\n'), (503, b'hub unreachable\\n'))
    """

    def __init__(self, unready: Callable[[], Sequence[str]], metrics: Callable[[], str]) -> None:
        self._unready = unready
        self._metrics = metrics

    async def __call__(self, scope: Event, receive: Receive, send: Send) -> None:
        """Handle one request.

        Raises:
            NotImplementedError: the scope is not an HTTP request.
        """
        if scope["type"] != "http":
            raise NotImplementedError(f"this application handles only HTTP requests, not {scope['type']!r}")

        status, text, content_type = self._respond(scope["method"], scope["path"])
        body = text.encode("utf-8", "backslashreplace")
        headers = [
            (b"content-type", content_type.encode()),
            (b"content-length", str(len(body)).encode()),
            (b"cache-control", b"no-store"),
            (b"x-content-type-options", b"nosniff"),
        ]
        if status is HTTPStatus.METHOD_NOT_ALLOWED:
            headers.append((b"allow", b"GET"))

        await send({"type": "http.response.start", "status": status.value, "headers": headers})
        await send({"type": "http.response.body", "body": body})

    def _respond(self, method: str, path: str) -> tuple[HTTPStatus, str, str]:
        if path not in PATHS:
            return HTTPStatus.NOT_FOUND, "Not Found\n", _PLAIN
        if method != "GET":
            return HTTPStatus.METHOD_NOT_ALLOWED, "Method Not Allowed\n", _PLAIN
        if path == "/metrics":
            return HTTPStatus.OK, self._metrics(), METRICS
        if path == "/healthz":
            return HTTPStatus.OK, "alive\n", _PLAIN

        reasons = self._unready()
        if reasons:
            lines = "".join(f"{reason.encode('unicode_escape').decode()}\n" for reason in reasons)
            return HTTPStatus.SERVICE_UNAVAILABLE, lines, _PLAIN
        return HTTPStatus.OK, "ready\n", _PLAIN
