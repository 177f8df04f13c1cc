"""Scaled signSGD with error feedback (EF-signSGD): one bit per coordinate.

With p the update plus the residual, each bucket B of 512 coordinates is compressed to

    C(p_B) = (|p_B|_1 / |B|) sign(p_B)

The paper uses a single scale for the whole vector.

Sources: Bernstein, Wang, Azizzadenesheli and Anandkumar, "signSGD: Compressed Optimisation for Non-Convex Problems",
ICML 2018; Karimireddy, Rebjock, Stich and Jaggi, "Error Feedback Fixes SignSGD and other Gradient Compression Schemes",
ICML 2019, algorithm 1 (the scale and the residual).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import ClassVar, Final, final

import numpy as np

from hansa.aggregation.compression.error_feedback import (
    BUCKET,
    bound_after,
    build_encoded,
    clip_to_bound,
    compute_residual,
    expand_buckets,
    finish_decoding,
    read_part,
    read_scales,
    split_update,
)
from hansa.core.capabilities import Requirements, StageFacts, UpdateHandling
from hansa.core.pipeline import Codec, Expected, StageContext
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import StageState
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Encoded, V

THREAT_MODEL: Final = ThreatModel(
    "Signs give little privacy. The aggregator reads the signs of every party's update, and error feedback reveals the"
    " rest over later rounds."
)


@final
@dataclass(frozen=True)
class SignSGD(Codec[V, Encoded[V]]):
    """Scaled signSGD with error feedback. See :func:`signsgd`."""

    called: ClassVar[str] = "signsgd"
    ordering_hint: ClassVar[str] = "it takes the signs of an individual party's update"
    effect: ClassVar[str] = "only the sign of each coordinate and a scale per bucket are sent, with error feedback"
    is_stateful: ClassVar[bool] = True

    def requirements(self) -> Requirements:
        return Requirements(update_handling=UpdateHandling("delayed"))

    def facts(self) -> StageFacts:
        return replace(super().facts(), is_biased=True)

    def bound_after(self, before: float | None) -> float | None:
        """Return the L2 bound on the output, given that on the input."""
        return bound_after(before)

    def on_client(self, value: V, context: StageContext, state: StageState) -> tuple[Encoded[V], StageState]:
        vector, statistics = split_update(value, context, state)

        bucket_starts = np.arange(0, vector.size, BUCKET)
        bucket_sizes = np.minimum(BUCKET, vector.size - bucket_starts)
        sums = np.add.reduceat(np.abs(clip_to_bound(vector, value)), bucket_starts)
        means = (sums / bucket_sizes).astype(np.float32)

        negative = np.signbit(vector)
        parts = {"signs": Tensor(np.packbits(negative)), "scales": Tensor(means)}
        encoded = build_encoded(value, parts, statistics, context)

        sent = _scale_signs(negative, means)
        return encoded, compute_residual(vector, sent, context)

    def decode(self, parts: Mapping[str, Tensor], expected: Expected) -> Tensor:
        size = expected.trained
        means = read_scales(parts, size)
        packed_signs = read_part(parts, "signs", np.dtype(np.uint8), math.ceil(size / 8))
        negative = np.unpackbits(packed_signs, count=size)
        return finish_decoding(_scale_signs(negative, means), parts, expected)


def signsgd() -> Codec[V, Encoded[V]]:
    """Send the sign of each coordinate, with error feedback (EF-signSGD).

    *Guarantees*: each coordinate decodes to its sign times the mean magnitude of its bucket of 512. Nothing is lost: if
    the round counts, the party adds the residual to its next update. A preceding clip bound holds, within 1%, for
    everything that the party sends.

    Running statistics are sent uncompressed. An update with NaN or infinity raises ``NonFinite``, and the party
    withdraws from the round.

    It suits small steps and parties that take part often. A party that is sampled only once never sends its residual.

    >>> import hansa as hs
    >>> pipeline = hs.signsgd() | hs.mean()
    """
    return SignSGD()


def _scale_signs(negative: Array, means: Array) -> Array:
    """Return each coordinate's sign times its bucket's mean magnitude."""
    magnitudes = expand_buckets(means, negative.size)
    return np.where(negative, -magnitudes, magnitudes)
