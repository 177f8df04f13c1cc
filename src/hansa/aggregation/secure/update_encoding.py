"""The conversion between model-sized vectors and fixed-point codes, block by block, so that only the result is allocated."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from hansa.aggregation.clipping import read_slice
from hansa.aggregation.secure.fixed_point import BLOCK, FixedPoint
from hansa.core.tensor import Array, Tensor, all_finite, is_half
from hansa.errors import NonFinite


def encode_update(delta: Tensor, factor: float, statistics: int, encoding: FixedPoint, seed: bytes) -> Array:
    """Encode ``factor * delta`` in fixed point, with zeros for its last ``statistics`` elements.

    Raises:
        NonFinite: ``factor`` or an element is NaN or infinite.
    """
    size = delta.shape[0]
    dtype = np.float32 if is_half(delta.dtype) else np.result_type(delta.dtype, 1.0)
    buffer = np.empty(min(size, BLOCK), dtype)
    first_statistic = size - statistics

    def scale_blocks() -> Iterator[Array]:
        for start in range(0, size, BLOCK):
            block = read_slice(delta, start, buffer[: size - start])
            if not (all_finite(block) and np.isfinite(factor)):
                remedy = "lower the learning rate or check the data"
                raise NonFinite("the update contains NaN or infinity", remedy=remedy)
            block[max(first_statistic - start, 0) :] = 0
            block *= factor
            yield block

    return encoding.encode_blocks(scale_blocks(), size, seed)


def decode_sums(sums: Sequence[tuple[Array, FixedPoint | None]], factor: float, dtype: str) -> Array:
    """Return ``factor`` times the total of the groups' sums, computed in float64 and rounded once to ``dtype``.

    Args:
        sums: each group's codes with their encoding, or its decoded values with None.
        factor: the clip norm divided by the total weight.
        dtype: the dtype of the result.
    """
    first_vector, _ = sums[0]
    size = first_vector.size
    delta = np.empty(size, dtype)
    buffers = np.empty((2, min(size, BLOCK)))
    for start in range(0, size, BLOCK):
        total, decoded = buffers[:, : size - start]
        total[:] = 0
        for vector, encoding in sums:
            block = vector[start : start + BLOCK]
            total += block if encoding is None else encoding.decode(block, out=decoded)
        total *= factor
        delta[start : start + BLOCK] = total

    return delta
