"""A thread-safe cache for one expensive value, with a TTL that adapts to its cost."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Final, NamedTuple, final

PERIOD: Final = 1.0
"""Minimum TTL, in seconds."""
_TTL_FACTOR: Final = 30
"""The TTL as a multiple of the CPU time of a refresh, which limits refreshes to 1/30 of a core."""


class _Entry[T](NamedTuple):
    value: T
    expires: float


@final
class CachedValue[T]:
    """A value that is recomputed on demand once its TTL has expired. Concurrent callers share one computation.

    >>> clock, results = iter([0.0, 0.1, 2.0, 2.0, 2.0]), iter(["first", "second"])
    >>> value = CachedValue(lambda: next(results), lambda: next(clock))
    >>> value.get(), value.get(), value.get()
    ('first', 'first', 'second')

    Args:
        make: computes the current value.
        now: a monotonic clock, in seconds.
        busy: returns this thread's CPU time in seconds, which excludes time spent waiting for a hub.
    """

    def __init__(
        self, make: Callable[[], T], now: Callable[[], float], busy: Callable[[], float] = time.thread_time
    ) -> None:
        self._make = make
        self._now = now
        self._cpu_time = busy
        self._lock = threading.Lock()
        self._cached: _Entry[T] | None = None

    @property
    def is_fresh(self) -> bool:
        """Whether :meth:`get` returns at once."""
        cached = self._cached
        return cached is not None and self._now() < cached.expires

    def get(self) -> T:
        """Return the cached value, recomputing it if it has expired. Exceptions from ``make`` propagate."""
        cached = self._cached
        if cached is not None and self._now() < cached.expires:
            return cached.value

        with self._lock:
            # Another thread may have refreshed the value while this one waited for the lock.
            if self._cached is None or self._now() >= self._cached.expires:
                self._cached = self._compute()
            return self._cached.value

    def _compute(self) -> _Entry[T]:
        cpu_start = self._cpu_time()
        value = self._make()

        # Later reads are incremental, so the first one's cost does not predict theirs.
        ttl = PERIOD
        if self._cached is not None:
            ttl = max(PERIOD, _TTL_FACTOR * (self._cpu_time() - cpu_start))
        return _Entry(value, expires=self._now() + ttl)
