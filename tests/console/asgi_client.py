"""A client that calls the console's ASGI application as a browser would, and a clock that tests advance."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import anyio

from hansa.console.app import COOKIE, Console
from hansa.console.folders import Folders
from hansa.console.member import Member
from hansa.console.sessions import Sessions

HOST = "127.0.0.1:8080"
INJECTION = "<img src=x onerror=alert(1)>"

RUN = "00ff00ff00ff00ff"


@dataclass
class Browser:
    """A minimal ASGI client with one cookie."""

    console: Console
    cookie: str = ""
    headers: Mapping[str, str] = field(default_factory=lambda: {"host": HOST, "origin": f"http://{HOST}"})

    def ask(self, path: str, method: str = "GET", body: bytes = b"", **headers: str) -> tuple[int, dict[str, str], str]:
        path, _, query = path.partition("?")
        sent: list[dict[str, Any]] = []
        request_headers = {**self.headers, "cookie": f"{COOKIE}-8080={self.cookie}", **headers}
        scope = {
            "type": "http", "method": method, "path": path, "raw_path": path.encode(), "query_string": query.encode(), "root_path": "",
            "headers": [(name.encode(), value.encode()) for name, value in request_headers.items() if value], "scheme": "http",
            "asgi": {"spec_version": "2.4"}, "http_version": "1.1", "server": ("127.0.0.1", 8080), "client": ("127.0.0.1", 5), "state": {},
        }  # fmt: skip

        async def receive() -> dict[str, Any]:
            return {"type": "http.request", "body": body, "more_body": False}

        async def send(event: Any) -> None:
            sent.append(event)

        async def asking() -> None:
            await self.console.app(scope, receive, send)

        anyio.run(asking)
        received = {name.decode(): value.decode() for name, value in sent[0]["headers"]}
        return (
            sent[0]["status"],
            received,
            b"".join(event.get("body", b"") for event in sent[1:]).decode(errors="replace"),
        )


class Clock:
    time = 0.0

    def __call__(self) -> float:
        return self.time


def log_in(member: Member, folder: Path) -> Browser:
    """Return a browser in which a member's console is open."""
    sessions = Sessions(lambda: 0.0)
    console = Console(Folders(folder), sessions, frozenset({HOST}), lambda _: None, member=member)
    return Browser(console, sessions.open(sessions.link()))
