"""What a protocol or stage implements so that a rehearsal can estimate its duration on nodes."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from time import perf_counter
from typing import Protocol, final, runtime_checkable

from hansa.core.examples import Examples


@final
@dataclass(frozen=True)
class Workload:
    """The size of a run.

    Args:
        examples: by role, the training examples of each of its parties.
        rounds: the number of rounds.
        clients: the number of updates in each aggregate.
        parameters: the number of values in an update; 0 if the run trains no such model.
    """

    examples: Mapping[str, Sequence[Examples]]
    rounds: int
    clients: int
    parameters: int


@runtime_checkable
class EstimatesDuration(Protocol):
    """A protocol or stage whose cryptography can dominate a run.

    If it has a setting ``scheme`` of a ``Literal`` type, a rehearsal also asks a copy with each other value.
    """

    def estimate_seconds(self, workload: Workload) -> float:
        """Return the CPU time of its cryptography in a whole run on this machine, summed over all parties.

        Every rehearsal waits for this. So count the operations and time a cheap one, and do not generate a key.
        """


def measure_seconds(operation: Callable[[], object]) -> float:
    """Return the time of a call, as the shortest of five, because other processes may interrupt some of them."""
    seconds = []
    for _ in range(5):
        start = perf_counter()
        operation()
        seconds.append(perf_counter() - start)

    return min(seconds)
