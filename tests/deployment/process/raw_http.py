"""Sends raw HTTP requests to a local server, and reads its responses."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from hansa.deployment.process.http_server import HttpServer

LONG = 600.0
"""A timeout that no test reaches, in seconds."""


def run(test: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(60):
            await test()

    asyncio.run(bounded())


async def connect(health: HttpServer) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    host, _, port = health.address.rpartition(":")
    return await asyncio.open_connection(host, int(port))


async def exchange(health: HttpServer, request: bytes) -> bytes:
    """Send ``request``, and return everything received until the connection closes."""
    reader, writer = await connect(health)
    writer.write(request)
    try:
        return await reader.read()
    finally:
        writer.close()


def get(path: str) -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: h\r\n\r\n".encode()


def status(response: bytes) -> int:
    line, _, rest = response.partition(b"\r\n")
    head, _, body = rest.partition(b"\r\n\r\n")
    assert f"content-length: {len(body)}".encode() in head
    assert b"connection: close" in head.lower()
    return int(line.split()[1])
