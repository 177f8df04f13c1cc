"""Connects gRPC to the dialer through a private Unix socket, because gRPC accepts no connection from its caller.

gRPC runs its mutual TLS over the socket, so the bridge copies only ciphertext.
"""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

from hansa.deployment.process.listeners import short_path
from hansa.deployment.transport.dialer import Dialer
from hansa.deployment.transport.streams import READ_BYTES, SocketStream, splice
from hansa.errors import HansaError, StoreError, Unreachable


@contextlib.asynccontextmanager
async def bridge(dialer: Dialer) -> AsyncIterator[str]:
    """Yield a gRPC target, each connection to which is forwarded through ``dialer``.

    Raises:
        StoreError: the socket cannot be created.
        Unreachable: the block raised it. gRPC knows only that the socket closed, so the dialer's error replaces its own.
    """
    connections: dict[asyncio.Task[None], SocketStream] = {}
    failure: HansaError | None = None

    async def forward(local: SocketStream) -> None:
        nonlocal failure
        try:
            async with dialer.connect() as remote:
                failure = None
                await splice(local, remote)
        except HansaError as error:
            failure = error

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        local = SocketStream(reader, writer)
        if not server.is_serving():
            local.abort()
            return
        task = asyncio.ensure_future(forward(local))
        connections[task] = local
        task.add_done_callback(lambda _: connections.pop(task).abort())

    with contextlib.ExitStack() as stack:
        try:
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="hansa-", ignore_cleanup_errors=True))
            path = stack.enter_context(short_path(Path(folder) / "grpc"))
            server = await asyncio.start_unix_server(accept, path, limit=READ_BYTES)
        except OSError as error:
            raise StoreError(f"cannot create a temporary socket: {error.strerror or error}; check TMPDIR") from None
        try:
            yield f"unix:{path}"
        except Unreachable as error:
            if failure is None and dialer.proxy is not None:
                raise Unreachable(f"{error}; the connection goes through {dialer.proxy}") from None
            raise failure or error from None
        finally:
            server.close()
            for task in connections:
                task.cancel()
            await asyncio.gather(*connections, return_exceptions=True)
