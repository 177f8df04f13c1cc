"""When each virtual device checks in next."""

from __future__ import annotations

import heapq
import math
from typing import final


@final
class Schedule:
    """The devices that wait for their next check-in. Times are seconds since the start.

    At the start all devices are due, in the order of their numbers.

    >>> schedule = Schedule(n_devices=2, rate=10)
    >>> schedule.take(now=0.0), schedule.take(now=0.05), schedule.take(now=0.1)
    (0, None, 1)
    >>> schedule.put(1, due=60.0)
    >>> schedule.next_time, schedule.take(now=59.0), schedule.take(now=60.0)
    (60.0, None, 1)

    Args:
        n_devices: their number.
        rate: the most check-ins per second.
    """

    def __init__(self, n_devices: int, rate: float = math.inf) -> None:
        self._n_devices = n_devices
        self._interval = 1 / rate
        self._n_started = 0
        self._earliest = 0.0  # by the rate

        # An entry is milliseconds * n_devices + device, which takes a third of a tuple's memory.
        self._queue: list[int] = []

    @property
    def next_time(self) -> float:
        """The time from which :meth:`take` returns a device; infinity if none waits."""
        if self._n_started < self._n_devices:
            return self._earliest
        if not self._queue:
            return math.inf
        return max(self._queue[0] // self._n_devices / 1000, self._earliest)

    def take(self, now: float) -> int | None:
        """Remove and return the device that has been due for longest; None if none may check in yet."""
        if now < self.next_time:
            return None

        # A caller that wakes slightly late does not lower the rate, but a pause earns no burst.
        self._earliest = max(self._earliest + self._interval, now)

        if self._n_started < self._n_devices:
            self._n_started += 1
            return self._n_started - 1
        return heapq.heappop(self._queue) % self._n_devices

    def put(self, device: int, due: float) -> None:
        """Let a device wait until ``due``."""
        heapq.heappush(self._queue, math.ceil(due * 1000) * self._n_devices + device)
