"""A PostgreSQL connection that gives up on a server which does not answer.

The hub calls its database on the event loop, so a call without an answer would freeze it, with its health checks and its
signal handlers. Neither TCP's timeouts nor ``statement_timeout`` end a commit that waits for an absent synchronous replica.

Such a commit may still take effect later. That is safe, because the hub treats the timeout as the loss of its database.
It acknowledges nothing, and reloads its state once it has taken the lease again. The waiting commit holds a lock, so no hub
can take the lease before that commit has ended.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Any, Final, TypeVar, final

import psycopg
from psycopg.abc import PQGen

T = TypeVar("T")

ANSWER_TIMEOUT: Final = 15.0
"""Seconds for which the server may be silent during a call. It exceeds the ``lock_timeout``, whose error says more."""


@final
class NoAnswer(psycopg.OperationalError):
    """The server was silent for too long, and the connection is closed."""


@final
class DeadlineConnection(psycopg.Connection[tuple[Any, ...]]):
    """A connection on which each call raises :class:`NoAnswer` after :data:`ANSWER_TIMEOUT` seconds of silence."""

    _longer_timeout: float | None = None

    @contextlib.contextmanager
    def waiting_up_to(self, seconds: float) -> Iterator[None]:
        """Allow a longer silence within the block, for statements that rewrite whole tables."""
        self._longer_timeout = seconds
        try:
            yield
        finally:
            self._longer_timeout = None

    def wait(self, gen: PQGen[T], *args: Any, **kwargs: Any) -> T:
        """Run one exchange with the server. psycopg passes all its calls through this method."""
        try:
            return super().wait(self._limit_silence(gen), *args, **kwargs)
        except NoAnswer:
            self.close()
            raise

    def _limit_silence(self, exchange: PQGen[T]) -> PQGen[T]:
        """Wrap an exchange, which is a generator that yields whenever it must wait for the socket.

        While nothing arrives, psycopg resumes the generator ten times a second, which lets this one check the time.
        """
        timeout = self._longer_timeout or ANSWER_TIMEOUT
        last_progress = time.monotonic()
        try:
            awaited = next(exchange)
            while True:
                ready = yield awaited
                if ready:
                    last_progress = time.monotonic()
                elif time.monotonic() - last_progress > timeout:
                    raise NoAnswer(f"no answer within {timeout:g} s")
                awaited = exchange.send(ready)
        except StopIteration as end:
            result: T = end.value
            return result
