"""aggregation/mean: the weighted mean of 100 updates of 1.6 million float32 values, against an in-place add loop.

``mean()`` receives messages and checks each for its length and for NaN; the loop only adds. The cases are separate
arrays with equal or unequal weights, and rows of one batch, as in a simulation. The memory-bandwidth limit is a single
read of the arrays. Means of 100 and 20 updates of a million values are compared with that limit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Generator, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

import hansa as hs
from bench.clock import time_interleaved
from bench.figure import Disagreement, Figure, Figures, Size
from hansa.aggregation import Contribution
from hansa.core.message import Message
from hansa.core.party import Party, Senders
from hansa.core.protocol import Aggregation, CollectRequest
from hansa.core.rng import Key
from hansa.core.tensor import Dense, Tensor
from hansa.core.threads import limit_threads

UPDATES = 100
LENGTH = 1_606_390
EXAMPLES = 18
Vector = npt.NDArray[np.float32]


class _Resolved:
    """An awaitable that is already resolved."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def __await__(self) -> Generator[Any, Any, Any]:
        return self.value
        yield


class StubAggregator(Party):
    """A stub aggregator whose messages have all arrived; it can only receive and compute."""

    def __init__(self, messages: Sequence[Message]) -> None:
        self.name = "server"
        self.inbox = deque((f"client-{index}", message) for index, message in enumerate(messages))

    def recv(
        self, kind: Any, *, within: float | None, sender: Senders = None, until: int | None = None
    ) -> Awaitable[Any]:
        """Return the next message."""
        return _Resolved(self.inbox.popleft())

    def now(self) -> float:
        """Return a constant time."""
        return 0.0

    def send(self, to: str, message: Message) -> Awaitable[None]:
        """Refuse to send."""
        raise NotImplementedError

    def compute(self, function: Callable[..., Any], *arguments: object) -> Awaitable[Any]:
        """Call the function inline."""
        return _Resolved(function(*arguments))

    def save(self, state: Message) -> Awaitable[None]:
        """Refuse to save."""
        raise NotImplementedError

    def sleep(self, seconds: float) -> Awaitable[None]:
        """Refuse to sleep."""
        raise NotImplementedError

    def secret(self, label: str, *indices: int) -> bytes:
        """Return a constant secret."""
        return bytes(32)

    async def sign(self, label: str, data: bytes) -> bytes:
        """Refuse to sign."""
        raise NotImplementedError

    def verify(self, party: str, label: str, data: bytes, signature: bytes) -> None:
        """Refuse to verify."""
        raise NotImplementedError

    def rng(self, label: str, *indices: int) -> Key:
        """Refuse to give randomness."""
        raise NotImplementedError


def measure(size: Size) -> Figures:
    """Time the mean for each input form, the single read, and two smaller means."""
    return [*_measure_variants(size), *(_compare_with_read(count, size.of(1_000_000, 5000)) for count in (100, 20))]


def _compare_with_read(count: int, length: int) -> Figure:
    rng = np.random.default_rng(0)
    arrays = [rng.standard_normal(length, dtype=np.float32) for _ in range(count)]

    def read() -> None:
        for array in arrays:
            np.dot(array, array)

    def separate() -> Vector:
        return _mean([Contribution(1, Tensor(array), float(EXAMPLES), {}) for array in arrays], length)

    with limit_threads(1):
        seconds = time_interleaved({"read": read, "apart": separate}, 25)

    baseline = "single read"
    milli = 1e3
    return Figure(f"aggregation/mean/{count}", seconds["apart"] * milli, "ms", baseline, seconds["read"] * milli)


def _measure_variants(size: Size) -> Figures:
    count = size.of(UPDATES, 3)
    length = size.of(LENGTH, 5000)
    rng = np.random.default_rng(0)
    matrix = rng.standard_normal((count, length), dtype=np.float32)
    arrays = [np.array(row) for row in matrix]
    weights = rng.integers(10, 30, count).astype(np.float64)

    def loop() -> Vector:
        total = np.zeros(length, np.float32)
        for array in arrays:
            total += array
        total *= np.float32(1 / count)
        return total

    def read() -> None:
        for array in arrays:
            np.dot(array, array)

    def separate() -> Vector:
        return _mean([Contribution(1, Tensor(array), float(EXAMPLES), {}) for array in arrays], length)

    def weighted() -> Vector:
        pairs = zip(arrays, weights, strict=True)
        return _mean([Contribution(1, Tensor(array), float(weight), {}) for array, weight in pairs], length)

    def rows() -> Vector:
        batch = Dense(matrix)
        return _mean([Contribution(1, Tensor(None, batch, i), float(EXAMPLES), {}) for i in range(count)], length)

    for variant in (separate, rows):
        if not np.allclose(variant(), loop(), atol=1e-5):
            raise Disagreement("the mean differs from the add loop's")

    with limit_threads(1):
        seconds = time_interleaved(
            {"loop": loop, "apart": separate, "different": weighted, "rows": rows, "read": read}, size.of(9, 1)
        )

    baseline = "in-place add loop"
    rate = count / seconds["loop"]

    return [
        Figure("aggregation/mean", count / seconds["apart"], "updates/s", baseline, rate),
        Figure("aggregation/mean/weighted", count / seconds["different"], "updates/s", baseline, rate),
        Figure("aggregation/mean/rows", count / seconds["rows"], "updates/s", baseline, rate),
        Figure("aggregation/mean/limit", count / seconds["read"], "updates/s", baseline, rate),
    ]


def _mean(contributions: Sequence[Contribution], length: int) -> Vector:
    """Aggregate the messages with ``mean()``."""
    return run_aggregator(hs.mean(), contributions, length)


def run_aggregator(aggregation: Aggregation[Any, Any], contributions: Sequence[Contribution], length: int) -> Vector:
    """Run an aggregation's ``collect`` to completion on the given messages, and return the aggregate."""
    count = len(contributions)
    request = CollectRequest(
        invited={f"client-{index}": 1 for index in range(count)}, deadline=1.0, quorum=count, enough=count, size=length
    )

    program = aggregation.collect(StubAggregator(contributions), request, {})
    try:
        program.send(None)
    except StopIteration as stop:
        delta: Vector = stop.value.value.delta
        return delta

    raise AssertionError("the aggregator blocked although all messages had arrived")
