"""Random-k sparsification with a shared mask: all clients send the same k coordinates, so no indices are sent.

Each round's mask is derived from a public seed. Unlike the papers' uniform mask it is stratified: one coordinate is
drawn from each of k consecutive segments. Without error feedback, each value is multiplied by its segment's length,
which makes the estimate unbiased.

Sources: Konečný et al., "Federated Learning: Strategies for Improving Communication Efficiency", 2016, section 2
(random mask); Stich, Cordonnier and Jaggi, "Sparsified SGD with Memory", NeurIPS 2018, definition 2.1 and algorithm 1
(``rand_k`` with memory).
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, ClassVar, Final, TypeVar, final

import numpy as np

from hansa.aggregation.clipping import clip_update
from hansa.aggregation.compression.error_feedback import compute_residual, split_update, unwrap_update
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Requirements, UpdateHandling
from hansa.core.pipeline import Projection, StageContext
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import NOTHING, StageState
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import share_of
from hansa.core.update import Bounded, Update
from hansa.errors import ConfigError

THREAT_MODEL: Final = ThreatModel(
    "The mask gives no privacy. The indices are public, so only the aggregation that follows it can protect the values."
)

V = TypeVar("V", Update, Bounded)


@final
@dataclass(frozen=True)
class RandomK(Projection[V]):
    """Random-k sparsification with a mask shared by all parties. See :func:`random_k`."""

    fraction: float
    error_feedback: bool = False
    seed: int = 0

    called: ClassVar[str] = "random_k"
    ordering_hint: ClassVar[str] = "it sparsifies an individual party's update"
    effect: ClassVar[str] = (
        "only a random fraction {fraction:g} of the coordinates is sent, the same for every party and redrawn each round;"
        " without error feedback they are rescaled, so a clip bound grows by a factor of 1 / fraction"
    )

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not 0 < self.fraction <= 1:
            raise ConfigError(f"random_k: fraction must be above 0 and at most 1, not {self.fraction}")

    @property
    def is_stateful(self) -> bool:
        """Whether clients keep state between rounds."""
        return self.error_feedback

    def requirements(self) -> Requirements:
        return Requirements(update_handling=UpdateHandling("delayed" if self.error_feedback else "known"))

    def bound_after(self, before: float | None) -> float | None:
        """Return the L2 bound on the output, given that on the input."""
        if before is None or self.error_feedback:
            return before
        return before * math.ceil(1 / self.fraction)

    def length(self, size: int) -> int:
        return share_of(size, self.fraction)

    def on_client(self, value: V, context: StageContext, state: StageState) -> tuple[V, StageState]:
        vector, statistics = split_update(value, context, state)
        indices, segment_lengths = self._sample_indices(vector.size, context.occasion.round)
        values = vector[indices]
        if not self.error_feedback:
            values = values * segment_lengths.astype(vector.dtype)  # This makes the estimate unbiased.

        update = unwrap_update(value)
        result: Any = Update(Tensor(np.concatenate([values, statistics])), update.weight, update.scalars)
        if isinstance(value, Bounded):
            bound = self.bound_after(value.bound)
            assert bound is not None
            result = clip_update(result, bound, statistics.size)

        if not self.error_feedback:
            return result, NOTHING

        sent = np.zeros_like(vector)
        sent[indices] = unwrap_update(result).delta.array[: indices.size]
        return result, compute_residual(vector, sent, context)

    def restore(self, short: Array, size: int, round: int, state: StageState) -> tuple[Array, StageState]:
        indices, _ = self._sample_indices(size, round)
        vector = np.zeros(size, short.dtype)
        vector[indices] = short
        return vector, NOTHING

    def _sample_indices(self, size: int, round: int) -> tuple[Array, Array]:
        """Return one random index from each of k consecutive segments, and the segments' lengths."""
        k = self.length(size)
        ends = np.arange(k + 1) * size // k
        lengths = np.diff(ends)

        # Raw bit-generator output is stable across NumPy versions; the distribution methods are not.
        words = Key.root(self.seed).child("random_k", round).generator().bit_generator.random_raw(k)

        # The upper 32 bits of each word are scaled to [0, length).
        offsets = ((words >> np.uint64(32)) * lengths.astype(np.uint64)) >> np.uint64(32)
        return ends[:-1] + offsets.astype(np.int64), lengths


def random_k(fraction: float, *, error_feedback: bool = False, seed: int = 0) -> Projection[V]:
    """Send a random subset of the coordinates, shared by all parties and redrawn each round.

    *Guarantees*: the indices depend only on the seed and the round, so only values are sent. The map is linear, so it
    can precede :func:`~hansa.aggregation.secure_sum`, which then masks fewer values. Running statistics are sent
    uncompressed.

    ==================  ======================================================  =================================
    ``error_feedback``  unsent coordinates                                      a preceding clip bound
    ==================  ======================================================  =================================
    ``False``           dropped; the sent ones are scaled by ``1 / fraction``,  grows by ``1 / fraction``, and so
                        so the mean is unbiased                                 does any DP noise that follows
    ``True``            added to the party's next update                        holds
    ==================  ======================================================  =================================

    Without error feedback the model usually converges faster, and clients are stateless. A small ``fraction`` with large
    steps can diverge; in that case set ``error_feedback``.

    >>> import hansa as hs
    >>> pipeline = hs.clip(1.0) | hs.random_k(0.1) | hs.secure_sum()

    Args:
        fraction: the fraction of coordinates sent, in (0, 1]. One is drawn from every ``1 / fraction`` consecutive
            coordinates.
        error_feedback: whether to use error feedback.
        seed: the seed of the masks.

    Raises:
        ConfigError: ``fraction`` is out of range.
    """
    return RandomK(fraction, error_feedback, seed)
