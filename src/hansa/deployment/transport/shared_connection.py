"""Lets consecutive blocking requests to a hub share one connection.

Submitting a run, following it and fetching its result take about ten requests, and a TLS handshake costs more than each of
them. The connection ends with the block that shares it, so a client still holds none between its calls.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, TypeVar, final

from hansa.deployment.blocking import keep_loop_running, run_blocking

T = TypeVar("T")

MAX_IDLE_SECONDS: Final = 2.0
"""A connection that was idle for longer is not used again, because another hub may have taken over meanwhile."""


@final
@dataclass
class _Connection:
    """An open connection. ``identity`` says who has connected to whom, and ``closer`` ends it."""

    identity: object
    value: Any
    closer: contextlib.AsyncExitStack
    users: int = 0
    last_used: float = 0.0


@final
class _Sharing:
    """The connection that the requests of one block share. It is used only on ``loop``."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop: asyncio.AbstractEventLoop | None = loop  # None once the block has ended
        self._current: _Connection | None = None

    @contextlib.asynccontextmanager
    async def use(
        self, identity: object, connect: Callable[[], contextlib.AbstractAsyncContextManager[T]]
    ) -> AsyncIterator[T]:
        """Yield the current connection if it suits, or else a new one. After an error, it is not handed out again."""
        clock = asyncio.get_running_loop().time
        connection = self._current
        is_fresh = connection is not None and (connection.users or clock() - connection.last_used < MAX_IDLE_SECONDS)
        if connection is None or not is_fresh or connection.identity != identity:
            closer = contextlib.AsyncExitStack()
            connection = _Connection(identity, await closer.enter_async_context(connect()), closer)

        connection.users += 1
        try:
            await self._replace(connection)
            yield connection.value
        except BaseException:
            if self._current is connection:
                self._current = None
            if connection.users > 1:
                raise
            async with connection.closer:  # it sees the error, and may replace it by one that names the proxy
                raise
        finally:
            connection.users -= 1
            connection.last_used = clock()
            await self._close_if_unused(connection)

    async def close(self) -> None:
        """End the sharing. A request that is still running closes its connection itself."""
        self.loop = None
        await self._replace(None)

    async def _replace(self, connection: _Connection | None) -> None:
        previous = self._current
        self._current = None if self.loop is None else connection
        if previous is not None:
            await self._close_if_unused(previous)

    async def _close_if_unused(self, connection: _Connection) -> None:
        if connection is not self._current and not connection.users:
            await connection.closer.aclose()


_ACTIVE: Final[ContextVar[_Sharing | None]] = ContextVar("shared connection", default=None)


@contextlib.contextmanager
def share_connection() -> Iterator[None]:
    """Let the blocking requests in this block, or in a function with this decorator, share a connection. Blocks may nest."""
    outer = _ACTIVE.get()
    if outer is not None and outer.loop is not None:
        yield
        return

    with keep_loop_running() as loop:
        sharing = _Sharing(loop)
        token = _ACTIVE.set(sharing)
        try:
            yield
        finally:
            _ACTIVE.reset(token)
            run_blocking(sharing.close())


def connect_or_reuse[T](
    identity: object, connect: Callable[[], contextlib.AbstractAsyncContextManager[T]]
) -> contextlib.AbstractAsyncContextManager[T]:
    """Return ``connect()``, or within :func:`share_connection` the connection that was made for an equal ``identity``."""
    sharing = _ACTIVE.get()
    if sharing is None or sharing.loop is not asyncio.get_running_loop():
        return connect()
    return sharing.use(identity, connect)
