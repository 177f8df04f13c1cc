"""Pace steering: telling each device when to return, so that the check-in rate follows what the rounds need.

A population of any size should check in at the target rate

    R = HEADROOM * slots / T

where ``slots`` is this gateway's share of a round's invitations, and T is the shortest of the recent round times. Each
check-in joins a virtual queue that drains at the rate R, and the device is told to return when its place comes up. With
the observed check-in rate r, the delay D therefore follows

    dD/dt = r / R - 1

and settles where r = R, which is at D = N / R for N active devices. The gateway needs neither N nor any state per device.
Each gateway steers the check-ins that it sees, so their targets add up behind a load balancer.

A faster check-in rate shortens T, which raises R again. The loop ends where selection takes 1 / HEADROOM of a round.

Source: Bonawitz et al., "Towards Federated Learning at Scale: System Design", MLSys 2019, section 2.3, which states the
goals but no algorithm. Unlike there, small populations are not synchronized into windows, because a round here stays open
and needs no devices to be online together.
"""

from __future__ import annotations

import random  # noqa: TID251 (jitter need be neither secret nor reproducible)
from collections.abc import Callable
from typing import Final, final

HEADROOM: Final = 4.0
_JITTER: Final = 0.5
"""A delay is multiplied by a uniform factor of 1 ± this, which keeps its mean and breaks up devices that arrived together."""


@final
class Pacer:
    """The virtual queue of one population at one gateway.

    Args:
        min_delay, max_delay: the range of a delay, in seconds.
        draw_uniform: returns a random number in [0, 1).

    >>> pacer = Pacer(min_delay=1, max_delay=3600, draw_uniform=lambda: 0.5)
    >>> delays = [pacer.schedule(now=0, target_rate=10) for _ in range(600)]
    >>> delays[0], delays[-1]
    (1.0, 60.0)
    """

    def __init__(self, min_delay: float, max_delay: float, draw_uniform: Callable[[], float] = random.random) -> None:
        self._min_delay = min_delay
        self._max_delay = max_delay
        self._draw_uniform = draw_uniform
        self._queue_length = 0.0
        self._updated = 0.0

    def schedule(self, now: float, target_rate: float, useless_for: float = 0.0) -> float:
        """Return the seconds after which a device should check in again.

        Args:
            now: the time, in seconds.
            target_rate: R, in check-ins per second.
            useless_for: the seconds for which the device is not expected to get a task anyway.
        """
        drained = max(now - self._updated, 0.0) * target_rate
        self._queue_length = min(max(self._queue_length - drained, 0.0) + 1, self._max_delay * target_rate)
        self._updated = now

        # The mean leaves room for the jitter, since cutting it off at a bound would send devices back together.
        mean = max(self._queue_length / target_rate, useless_for, self._min_delay)
        mean = min(mean, self._max_delay / (1 + _JITTER))
        factor = 1 + _JITTER * (2 * self._draw_uniform() - 1)
        return max(mean * factor, self._min_delay)
