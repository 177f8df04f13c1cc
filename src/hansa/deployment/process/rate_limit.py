"""Token-bucket rate limiting per address or member, with a bounded number of buckets."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final, final

from hansa.errors import LinkError

_MAX_BUCKETS: Final = 10_000
"""Maximum number of buckets; beyond it, the least recently used one is evicted."""


@final
class Rates:
    """A rate limiter with one token bucket per client.

    Args:
        per_minute: the refill rate per minute, which is also the burst size.
        clock: returns seconds.
        of: what to call a client in error messages.

    >>> rates = Rates(1, lambda: 0.0)
    >>> rates.count("ipv4:10.0.0.1", "enrolments")
    >>> rates.count("ipv4:10.0.0.1", "enrolments")
    Traceback (most recent call last):
    hansa.errors.LinkError: more than 1 enrolments in a minute from one address; try again in a minute
    """

    def __init__(self, per_minute: int, clock: Callable[[], float], of: str = "address") -> None:
        self._per_minute = per_minute
        self._clock = clock
        self._of = of
        # For each client: its tokens, the time at which they were counted, and its rejections since the last allowed
        # attempt. Each use reinserts the client, so the first key is the least recently used.
        self._buckets: OrderedDict[str, tuple[float, float, int]] = OrderedDict()

    def count(self, client: str, what: str) -> None:
        """Consume a token for one attempt.

        Raises:
            LinkError: the rate limit is exceeded.
        """
        if self.take(client) is None:
            raise LinkError(
                f"more than {self._per_minute} {what} in a minute from one {self._of}; try again in a minute"
            )

    def take(self, client: str) -> int | None:
        """Consume a token. Return the number of rejections since the last allowed attempt, or None if it is rejected."""
        now = self._clock()
        capacity = float(self._per_minute)
        tokens, updated, rejected = self._buckets.pop(client, (capacity, now, 0))

        elapsed = max(0.0, now - updated)
        tokens = min(capacity, tokens + elapsed * self._per_minute / 60)
        allowed = tokens >= 1
        if allowed:
            self._buckets[client] = (tokens - 1, now, 0)
        else:
            self._buckets[client] = (tokens, now, rejected + 1)
        if len(self._buckets) > _MAX_BUCKETS:
            self._buckets.popitem(last=False)

        return rejected if allowed else None
