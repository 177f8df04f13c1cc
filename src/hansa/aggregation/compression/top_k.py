"""Top-k sparsification with error feedback.

A client adds its residual to the update, sends the k coordinates of largest magnitude, and keeps the rest as its new
residual.

Source: Stich, Cordonnier and Jaggi, "Sparsified SGD with Memory", NeurIPS 2018, algorithm 1.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import ClassVar, Final, final

import numpy as np

from hansa.aggregation.compression.error_feedback import (
    bound_after,
    build_encoded,
    cast_to_model_dtype,
    clip_to_bound,
    finish_decoding,
    read_part,
    split_update,
)
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Requirements, StageFacts, UpdateHandling
from hansa.core.pipeline import Codec, Expected, StageContext
from hansa.core.pipeline.tracking import RESIDUAL_KEY
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import StageState
from hansa.core.tensor import Array, Tensor, dtype_of
from hansa.core.terms import share_of
from hansa.core.update import Encoded, V
from hansa.errors import ConfigError

THREAT_MODEL: Final = ThreatModel(
    "Sparsification gives no privacy. The aggregator reads the largest coordinates of every party's update, and the"
    " others in later rounds."
)

_SEGMENT: Final = 65_536
"""Indices are sent as 16-bit offsets within segments of this length, along with the number of indices per segment."""
_OFFSET_DTYPE: Final = np.dtype("<u2")
_COUNT_DTYPE: Final = np.dtype("<u4")


@final
@dataclass(frozen=True)
class TopK(Codec[V, Encoded[V]]):
    """Top-k sparsification with error feedback. See :func:`top_k`."""

    fraction: float

    called: ClassVar[str] = "top_k"
    ordering_hint: ClassVar[str] = "it sparsifies an individual party's update"
    effect: ClassVar[str] = (
        "only the top {fraction:g} fraction of coordinates by magnitude is sent, with error feedback"
    )
    is_stateful: ClassVar[bool] = True

    @property
    def sparsifies(self) -> bool:
        """Whether most coordinates are 0, in positions that differ between clients."""
        return self.fraction < 0.5

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not 0 < self.fraction <= 1:
            raise ConfigError(f"top_k: fraction must be above 0 and at most 1, not {self.fraction}")

    def requirements(self) -> Requirements:
        return Requirements(update_handling=UpdateHandling("delayed"))

    def facts(self) -> StageFacts:
        return replace(super().facts(), sparsifies=self.sparsifies)

    def bound_after(self, before: float | None) -> float | None:
        """Return the L2 bound on the output, given that on the input."""
        return bound_after(before)

    def on_client(self, value: V, context: StageContext, state: StageState) -> tuple[Encoded[V], StageState]:
        vector, statistics = split_update(value, context, state)
        clipped = clip_to_bound(vector, value)

        k = share_of(vector.size, self.fraction)
        n_unsent = vector.size - k
        indices = np.abs(clipped).argpartition(n_unsent)[n_unsent:]
        indices.sort()
        values = cast_to_model_dtype(clipped[indices], context)
        parts = {**_encode_indices(indices, vector.size), "values": values}

        # The residual is the vector minus what the aggregator decodes, which is zero outside the indices.
        sent = values.array
        residual = vector.astype(np.promote_types(vector.dtype, sent.dtype))
        residual[indices] -= sent
        return build_encoded(value, parts, statistics, context), {RESIDUAL_KEY: Tensor(residual)}

    def decode(self, parts: Mapping[str, Tensor], expected: Expected) -> Tensor:
        size = expected.trained
        k = share_of(size, self.fraction)
        values = read_part(parts, "values", dtype_of(expected.dtype), k)
        vector = np.zeros(size, values.dtype)
        vector[_decode_indices(parts, size, k)] = values

        return finish_decoding(vector, parts, expected)


def _count_segments(size: int) -> int:
    return math.ceil(size / _SEGMENT)


def _encode_indices(indices: Array, size: int) -> dict[str, Tensor]:
    """Encode increasing indices into a vector of length ``size``."""
    if size <= _SEGMENT:
        counts = np.array([indices.size], _COUNT_DTYPE)
    else:
        counts = np.bincount(indices // _SEGMENT, minlength=_count_segments(size)).astype(_COUNT_DTYPE)

    offsets = indices.astype(_OFFSET_DTYPE)  # the cast keeps the remainder modulo the length of a segment
    return {"counts": Tensor(counts), "places": Tensor(offsets)}


def _decode_indices(parts: Mapping[str, Tensor], size: int, count: int) -> Array:
    """Decode and validate ``count`` indices into a vector of length ``size``.

    Raises:
        ValueError: they are malformed, not strictly increasing, or out of range.
    """
    offsets = read_part(parts, "places", _OFFSET_DTYPE, count)
    counts = read_part(parts, "counts", _COUNT_DTYPE, _count_segments(size))
    total_count = sum(counts.tolist())
    if total_count != count:
        raise ValueError(f"top-k index count mismatch: got {total_count}, expected {count}")

    indices: Array = offsets.astype(np.int64)
    if size > _SEGMENT:
        indices += np.repeat(np.arange(counts.size) * _SEGMENT, counts.astype(np.int64))

    if np.count_nonzero(indices[1:] <= indices[:-1]) or indices[-1] >= size:
        raise ValueError(f"top-k indices must be strictly increasing and below {size}")
    return indices


def top_k(fraction: float) -> Codec[V, Encoded[V]]:
    """Send the largest-magnitude coordinates of each update, with error feedback.

    No setting turns error feedback off. To do without it, precede this stage with one of your own that zeroes all but
    the k largest coordinates, so that no residual remains.

    *Guarantees*: the sent values are exact, apart from rounding in 16-bit models. Nothing is lost: if the round counts,
    the party adds the residual to its next update; after a missed round it keeps its earlier residual. A preceding clip
    bound holds, within 1%, for everything that the party sends.

    ==================  ==========================================================================
    values              result
    ==================  ==========================================================================
    the top k           sent with their indices: 6 bytes each for a float32 model
    the others          added to the party's next update
    running statistics  sent uncompressed
    NaN or infinite     ``NonFinite``; the party withdraws from the round
    ==================  ==========================================================================

    It suits parties that take part often. A party that is sampled only once never sends its residual.

    >>> import hansa as hs
    >>> pipeline = hs.top_k(0.01) | hs.mean()

    Args:
        fraction: the fraction of coordinates sent, in (0, 1].

    Raises:
        ConfigError: ``fraction`` is out of range.
    """
    return TopK(fraction)
