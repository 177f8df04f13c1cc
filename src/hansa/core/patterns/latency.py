"""Round-trip time measurement, for protocols that place parties by latency.

A probe is 64 KiB of random bytes that the peer echoes, so its round-trip time reflects bandwidth as well as delay. Each
protocol wraps the payload in a message class of its own.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import numpy as np

from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.tensor import Array, Tensor
from hansa.errors import DeadlineExpired

_PAYLOAD_BYTES: Final = 1 << 16


def make_payload(me: Party) -> Tensor:
    """Return the incompressible payload of a party's probes."""
    return Tensor(me.rng("probe").generator().integers(0, 256, _PAYLOAD_BYTES, np.uint8))


async def measure_round_trip(
    me: Party, peer: str, probe: Message, receive_echo: Callable[[str, float], Awaitable[object]], attempts: int = 1
) -> float:
    """Return the shortest round-trip time to ``peer`` in seconds, or infinity if the first probe times out.

    Args:
        me, peer: the two ends of the link.
        probe: the message that the peer echoes.
        receive_echo: waits for the echo, given the peer and the time of sending; raises ``DeadlineExpired`` on timeout.
        attempts: the number of probes, sent one after the other until one times out.
    """
    shortest = math.inf
    with suppress(DeadlineExpired):
        for _ in range(attempts):
            sent_at = me.now()
            await me.send(peer, probe)
            await receive_echo(peer, sent_at)
            shortest = min(shortest, me.now() - sent_at)

    return shortest


def is_valid_report(seconds: Array, peers: int) -> bool:
    """Return whether another party's report holds one non-negative float64 round-trip time for each of ``peers``."""
    return seconds.shape == (peers,) and seconds.dtype == np.float64 and bool((seconds >= 0).all())
