"""A deployed party's clock, which stands still while its run is paused."""

from __future__ import annotations

from collections.abc import Callable
from typing import final


@final
class PartyClock:
    """Counts seconds from ``start``, as ``monotonic`` advances.

    >>> times = iter([100.0, 102.0, 500.0, 501.0])
    >>> clock = PartyClock(10.0, lambda: next(times))
    >>> clock.set_paused(True)
    >>> clock.set_paused(False)
    >>> clock.read()
    13.0
    """

    def __init__(self, start: float, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._start = start
        self._running_since: float | None = monotonic()

    @property
    def is_paused(self) -> bool:
        """Whether the clock stands still."""
        return self._running_since is None

    def read(self) -> float:
        """Return the time."""
        if self._running_since is None:
            return self._start
        return self._start + self._monotonic() - self._running_since

    def set_paused(self, is_paused: bool) -> None:
        """Stop the clock, or let it continue."""
        self._start = self.read()
        self._running_since = None if is_paused else self._monotonic()
