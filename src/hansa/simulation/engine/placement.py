"""The cost model that decides whether a batch runs in a local worker or in the simulator's own process.

Both compute the same bits, so timing decides only where a batch runs, never its result.
"""

from __future__ import annotations

from collections import deque
from typing import Final, final

MIN_OFFLOAD_SECONDS: Final = 2e-3
"""The minimum run time, in seconds, at which offloading a pure function outweighs serializing its arguments and result."""
MIN_BATCH_SECONDS: Final = 7e-4
"""The same for a batch, whose data the worker already has."""
TRANSPORT_SECONDS: Final = 30e-6
"""The further run time that each call of a batch needs, to outweigh the serialization of its arguments and scalars."""
_SAMPLES: Final = 8


@final
class Placement:
    """Estimates a batch's run time from the latest batches of the same method, wherever they ran."""

    def __init__(self) -> None:
        self._seconds_per_call: dict[str, deque[float]] = {}

    def record(self, method: str, calls: int, seconds: float) -> None:
        """Record the run time of a batch."""
        self._seconds_per_call.setdefault(method, deque(maxlen=_SAMPLES)).append(seconds / calls)

    def should_offload(self, method: str, calls: int, is_alone: bool) -> bool:
        """Return whether a worker would shorten the run.

        Args:
            method: the learner's method.
            calls: the size of the batch.
            is_alone: whether no other batch could run beside it, so that this process would only wait.
        """
        if is_alone:
            return False
        samples = self._seconds_per_call.get(method)
        # The minimum ignores compilation and other load on the machine.
        return samples is None or calls * (min(samples) - TRANSPORT_SECONDS) > MIN_BATCH_SECONDS
