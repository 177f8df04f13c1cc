"""A byte-level reverse proxy to a local Unix socket, which lets two servers share one port."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Final, final
from urllib.parse import urlsplit

from hansa.deployment.process.listeners import short_path

MAX_CONNECTIONS: Final = 1000
"""Maximum number of proxied connections. A new one evicts the oldest, so idle clients cannot lock others out."""
_CHUNK_BYTES: Final = 1 << 16


@final
class Relay:
    """Proxies connections to an upstream server.

    Args:
        socket: the upstream server's Unix socket.
        local_paths: the paths that the front server handles itself.
        url: the upstream server's public URL. If it is HTTPS, requests for that host come through an external proxy and
            may be from anyone, so all of them go upstream.
    """

    def __init__(self, socket: Path, local_paths: Collection[str], url: str = "") -> None:
        self._socket = socket
        self._local_paths = frozenset(local_paths)
        self._public = urlsplit(url).hostname if url.startswith("https:") else None
        # One future per connection, oldest first. Cancelling it evicts the connection.
        self._open: dict[asyncio.Future[None], None] = {}

    def takes(self, path: str, headers: Iterable[tuple[bytes, bytes]] = ()) -> bool:
        """Return whether a request should be proxied.

        Args:
            path: the request path, without the query string.
            headers: the request headers, with lower-case names.
        """
        return path not in self._local_paths or self._is_public(headers)

    def _is_public(self, headers: Iterable[tuple[bytes, bytes]]) -> bool:
        hosts = [value.decode("latin-1").lower().partition(":")[0] for name, value in headers if name == b"host"]
        return any(host.rstrip(".") == self._public for host in hosts)

    async def join(self, head: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
        """Proxy a client's connection until either side closes it. Return False if the upstream server is unreachable.

        Args:
            head: the bytes already read from the client.
            reader, writer: the client's connection.
        """
        if len(self._open) >= MAX_CONNECTIONS:
            oldest = next(iter(self._open))
            del self._open[oldest]
            oldest.cancel()

        slot = asyncio.get_running_loop().create_future()
        self._open[slot] = None

        try:
            with short_path(self._socket) as name:
                upstream_reader, upstream_writer = await asyncio.open_unix_connection(name)
        except OSError:
            return False
        else:
            upstream_writer.write(head)
            await _copy_both_ways(reader, writer, upstream_reader, upstream_writer, slot)
            return True
        finally:
            self._open.pop(slot, None)


async def _copy_both_ways(
    client_reader: asyncio.StreamReader,
    client_writer: asyncio.StreamWriter,
    upstream_reader: asyncio.StreamReader,
    upstream_writer: asyncio.StreamWriter,
    slot: asyncio.Future[None],
) -> None:
    """Copy both ways until either side closes or ``slot`` is cancelled, and then close the upstream connection."""
    tasks = [
        asyncio.ensure_future(_copy(client_reader, upstream_writer)),
        asyncio.ensure_future(_copy(upstream_reader, client_writer)),
    ]
    try:
        await asyncio.wait([*tasks, slot], return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        upstream_writer.close()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(ConnectionError):
        while chunk := await reader.read(_CHUNK_BYTES):
            writer.write(chunk)
            await writer.drain()
