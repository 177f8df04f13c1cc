"""Count Sketch compression with server-side error accumulation, as in FetchSGD.

Row r of the sketch S(x) has a public hash h_r and public signs s_r:

    client   S(x)[r, b] = sum_{j: h_r(j) = b} s_r(j) x_j / sqrt(rows)
    server   T = mean of the clients' sketches + E
             estimate_j = sqrt(rows) median_r s_r(j) T[r, h_r(j)]
             apply the top-k estimates; E = T with their buckets set to zero

Unlike in FetchSGD, momentum is left to the protocol. The server also zeroes the buckets of the extracted coordinates
instead of subtracting their sketch, because the estimation errors would otherwise accumulate until the model diverges.

Sources: Charikar, Chen and Farach-Colton, "Finding Frequent Items in Data Streams", ICALP 2002 (the sketch and its
median estimator); Rothchild et al., "FetchSGD: Communication-Efficient Federated Learning with Sketching", ICML 2020
(error accumulation in the server's sketch).
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Final, TypeVar, final

import numpy as np

from hansa.aggregation.clipping import clip_update
from hansa.aggregation.compression.error_feedback import split_update, unwrap_update
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import StageFacts
from hansa.core.pipeline import Projection, StageContext
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import NOTHING, StageState
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import share_of
from hansa.core.update import Bounded, Update
from hansa.errors import ConfigError

THREAT_MODEL: Final = ThreatModel(
    "A sketch gives no privacy. Its hashes and signs are public, so only the aggregation that follows it can protect"
    " the values."
)

V = TypeVar("V", Update, Bounded)

_RESIDUAL_KEY: Final = "left"
"""The key of the accumulated error E in the server's state."""
_MIN_USEFUL_LENGTH: Final = 100
"""A sketch with fewer counters than this gets a warning."""


@final
@dataclass(frozen=True)
class CountSketch(Projection[V]):
    """A Count Sketch of each update (FetchSGD). See :func:`count_sketch`."""

    fraction: float
    keep: float = 0.05
    rows: int = 1
    seed: int = 0

    called: ClassVar[str] = "count_sketch"
    ordering_hint: ClassVar[str] = "it sketches an individual party's update"
    effect: ClassVar[str] = (
        "each update is sent as a Count Sketch of {fraction:g} times its size; the server applies the top {keep:g} fraction"
        " of the mean's coordinates and accumulates the rest for the next round"
    )
    linear: ClassVar[bool] = False

    def warn_of_size(self, size: int) -> tuple[str, ...]:
        """Return a warning if the sketch is so small that collisions persist from round to round."""
        length = self.length(size)
        if length >= _MIN_USEFUL_LENGTH:
            return ()

        text = (
            f"count_sketch can lose much accuracy: it hashes the model's {size} parameters into only {length} counters."
            " Remove it, or use quantize."
        )
        return (text,)

    def __post_init__(self) -> None:
        coerce_fields(self)
        for name, value in (("fraction", self.fraction), ("keep", self.keep)):
            if not 0 < value <= 1:
                raise ConfigError(f"count_sketch: {name} must be above 0 and at most 1, not {value}")

        if self.rows < 1 or self.rows % 2 == 0:
            raise ConfigError(
                f"count_sketch: rows must be an odd number, so that the median is one row's estimate, not {self.rows}"
            )

    def facts(self) -> StageFacts:
        return replace(super().facts(), warn_of_size=self.warn_of_size)

    def bound_after(self, before: float | None) -> float | None:
        """Return the L2 bound on the output, given that on the input."""
        return before

    def length(self, size: int) -> int:
        return self.rows * math.ceil(share_of(size, self.fraction) / self.rows)

    def on_client(self, value: V, context: StageContext, state: StageState) -> tuple[V, StageState]:
        vector, statistics = split_update(value, context, NOTHING)
        update = unwrap_update(value)
        delta = Tensor(np.concatenate([self._sketch(vector), statistics]))
        result: Any = Update(delta, update.weight, update.scalars)
        if isinstance(value, Bounded):
            # A sketch preserves the squared norm only in expectation, so clip it again.
            result = clip_update(result, value.bound, statistics.size)

        return result, NOTHING

    def restore(self, short: Array, size: int, round: int, state: StageState) -> tuple[Array, StageState]:
        table = short
        if _RESIDUAL_KEY in state:
            table = table + state[_RESIDUAL_KEY].array

        row_estimates = []
        for row, (buckets, signs) in zip(table.reshape(self.rows, -1), self._iter_hashes(size), strict=True):
            row_estimates.append(row[buckets] * signs)
        estimates = np.median(row_estimates, axis=0) * math.sqrt(self.rows)

        k = share_of(size, self.keep)
        top = np.argpartition(np.abs(estimates), size - k)[size - k :]
        vector = np.zeros(size, short.dtype)
        vector[top] = estimates[top]

        # The buckets that none of the applied coordinates falls into carry over to the next round.
        residual = np.where(self._sketch(vector) == 0, table, table.dtype.type(0))
        return vector, {_RESIDUAL_KEY: Tensor(residual)}

    def _sketch(self, vector: Array) -> Array:
        """Return the Count Sketch of ``vector``, with its rows concatenated."""
        width = self.length(vector.size) // self.rows
        rows = [np.bincount(buckets, vector * signs, width) for buckets, signs in self._iter_hashes(vector.size)]
        return (np.concatenate(rows) / math.sqrt(self.rows)).astype(vector.dtype)

    def _iter_hashes(self, size: int) -> Iterator[tuple[Array, Array]]:
        """Yield the bucket and the sign of every coordinate, for each row of the sketch."""
        width = self.length(size) // self.rows
        for row in range(self.rows):
            # Raw bit-generator output is stable across NumPy versions; the distribution methods are not.
            words = Key.root(self.seed).child("count_sketch", row).generator().bit_generator.random_raw(size)

            # The upper 32 bits of a word are scaled to [0, width), and its lowest bit gives the sign.
            buckets = ((words >> np.uint64(32)) * np.uint64(width)) >> np.uint64(32)
            signs = np.where(words & np.uint64(1), np.float32(1), np.float32(-1))
            yield buckets.astype(np.int64), signs


def count_sketch(fraction: float, *, keep: float = 0.05, rows: int = 1, seed: int = 0) -> Projection[V]:
    """Send a Count Sketch of each update, from which the server recovers the largest coordinates of the mean.

    *Guarantees*: the sketch is linear, so it can precede :func:`~hansa.aggregation.secure_sum`. The server adds the
    unrecovered remainder to the next round's sketch. A preceding clip bound still holds for the sketch. Running
    statistics are sent uncompressed.

    Clients are stateless, so unlike :func:`~hansa.aggregation.compression.top_k` it suits those that take part only
    once.

    >>> import hansa as hs
    >>> pipeline = hs.clip(1.0) | hs.count_sketch(0.2) | hs.secure_sum()

    Args:
        fraction: the sketch size as a fraction of the number of coordinates, in (0, 1].
        keep: the fraction of coordinates that the server applies per round. Recovery is reliable when it is below
            ``fraction``.
        rows: the number of rows, odd; each coordinate is the median of their estimates. One row suits updates with
            coordinates of similar magnitude; five, as in the paper, find a few heavy hitters among millions.
        seed: the seed of the hashes and signs.

    Raises:
        ConfigError: ``fraction``, ``keep`` or ``rows`` is out of range.
    """
    return CountSketch(fraction, keep, rows, seed)
