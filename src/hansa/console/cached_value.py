"""A thread-safe cache for one expensive value, with a TTL that adapts to its cost."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Final, Generic, TypeVar, final

T = TypeVar("T")

PERIOD: Final = 1.0
"""Minimum TTL, in seconds."""
_TTL_FACTOR: Final = 30
"""The TTL as a multiple of the CPU time of a refresh, which limits refreshes to 1/30 of a core."""


@final
class CachedValue(Generic[T]):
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
        self._cached: tuple[T, float] | None = None

    @property
    def is_fresh(self) -> bool:
        """Whether :meth:`get` returns at once."""
        cached = self._cached
        return cached is not None and self._now() < cached[1]

    def get(self) -> T:
        """Return the cached value, recomputing it if it has expired. Exceptions from ``make`` propagate."""
        cached = self._cached
        if cached is not None and self._now() < cached[1]:
            return cached[0]

        with self._lock:
            if self._cached is None or self._now() >= self._cached[1]:
                cpu_start = self._cpu_time()
                first = self._cached is None
                value = self._make()
                # Later reads are incremental, so the first one's cost does not predict theirs.
                cost = 0.0 if first else _TTL_FACTOR * (self._cpu_time() - cpu_start)
                self._cached = value, self._now() + max(PERIOD, cost)
            return self._cached[0]
