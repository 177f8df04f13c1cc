"""Exponential backoff with jitter."""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from typing import Final, final

from hansa.config import validation

_RANDOM: Final = secrets.SystemRandom()
_MAX_DOUBLINGS: Final = 64


@final
@dataclass(frozen=True, kw_only=True)
class Backoff:
    """How a device repeats a failed request.

    Args:
        attempts: the number of attempts at a download or an upload, including the first.
        first_seconds: the maximum delay after the first failure. It doubles with each further one.
    """

    attempts: int = 8
    first_seconds: float = 1.0

    def __post_init__(self) -> None:
        validation.count("Backoff.attempts", self.attempts)
        validation.positive("Backoff.first_seconds", self.first_seconds)

    def draw_delay(self, failures: int, max_seconds: float, retry_after: float = 0.0) -> float:
        """Return the seconds to wait after some failures in a row.

        The second half of the delay is random, so that devices that failed together do not return together. For the same
        reason it is added to the gateway's ``retry_after``.

        >>> 2 <= Backoff().draw_delay(failures=3, max_seconds=60) <= 4
        True
        """
        doublings = min(failures - 1, _MAX_DOUBLINGS)
        longest = min(self.first_seconds * 2.0**doublings, max_seconds)
        return retry_after + _RANDOM.uniform(longest / 2, longest)
