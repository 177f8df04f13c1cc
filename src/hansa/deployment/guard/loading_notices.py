"""When a node tells the hub that it is still loading a run's data, and how far its embedding has come."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import final

from hansa.deployment.wire.reasons import LoadingData


@final
class LoadingNotices:
    """Sends a notice after ``interval`` seconds, and after each further interval in which the percentage has risen.

    The notices follow the clock and not the backbone, so a small table sends none, and the hub can neither count nor time
    single rows. The percentage has coarse steps and never falls, which also bounds the number of notices.
    """

    def __init__(self, send: Callable[[LoadingData], None], interval: float) -> None:
        self._send = send
        self._interval = interval
        self._current = LoadingData()
        self._sent: LoadingData | None = None
        self._timer = asyncio.get_running_loop().call_later(interval, self._tick)

    def advance(self, percent: int) -> None:
        """Note the percentage of the embedding for the next notice."""
        self._current = LoadingData(max(percent, self._current.percent or 0))

    def cancel(self) -> None:
        """Send no further notice."""
        self._timer.cancel()

    def _tick(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(self._interval, self._tick)
        if self._current != self._sent:
            self._sent = self._current
            self._send(self._current)
