"""Randomized Hadamard transform: the rotation x -> H D x, with random signs D and the Walsh-Hadamard matrix H.

It spreads a vector's energy evenly over its coordinates, which reduces the quantization error. Unlike in the paper, H
is applied to segments of at most 512 coordinates. The last segment overlaps the previous one, so no padding is needed.

Source: Suresh, Yu, Kumar and McMahan, "Distributed Mean Estimation with Limited Communication", ICML 2017, section 3.
"""

from __future__ import annotations

import math
from typing import Final

import numpy as np

from hansa.core.rng import Key
from hansa.core.tensor import Array

_MAX_SEGMENT: Final = 512
"""The maximum segment length, a power of two."""
_BLOCK: Final = 65_536
"""Coordinates transformed at a time, to stay in the CPU cache; a multiple of every segment length."""


def rotate(vector: Array, key: Key) -> Array:
    """Apply the rotation that ``key`` determines. It preserves the L2 norm.

    >>> rotated = rotate(np.array([0.0, 3.0, 0.0, 4.0]), Key.root(0))
    >>> round(float(rotated @ rotated), 9), restore(rotated, Key.root(0)).round(9).tolist()
    (25.0, [0.0, 3.0, 0.0, 4.0])
    """
    signs, width, full = _plan_rotation(vector, key)
    rotated = vector * signs[: vector.size]
    _apply_fwht(rotated[:full], width)
    if full < vector.size:
        rotated[-width:] *= signs[-width:]
        _apply_fwht(rotated[-width:], width)

    return rotated


def restore(rotated: Array, key: Key) -> Array:
    """Invert :func:`rotate`, given the same key."""
    signs, width, full = _plan_rotation(rotated, key)
    vector = rotated.copy()
    if full < vector.size:
        _apply_fwht(vector[-width:], width)
        vector[-width:] *= signs[-width:]

    _apply_fwht(vector[:full], width)
    vector *= signs[: vector.size]
    return vector


def _plan_rotation(vector: Array, key: Key) -> tuple[Array, int, int]:
    """Return the random signs, the segment length, and the number of coordinates in complete segments."""
    largest_power_of_two = 1 << (vector.size.bit_length() - 1)
    width = min(_MAX_SEGMENT, largest_power_of_two)
    full = vector.size - vector.size % width

    # There is one sign per coordinate, and a second set of signs for the overlapping last segment.
    # Raw bit-generator output is stable across NumPy versions; the distribution methods are not.
    n_signs = vector.size + width
    words = key.generator().bit_generator.random_raw(math.ceil(n_signs / 64))
    bits = np.unpackbits(words.astype("<u8").view(np.uint8), count=n_signs)
    signs = 1 - 2 * bits.astype(vector.dtype)
    return signs, width, full


def _apply_fwht(vector: Array, width: int) -> None:
    """Apply the orthonormal Walsh-Hadamard transform, which is its own inverse, to each segment in place."""
    scale = vector.dtype.type(width**-0.5)
    for start in range(0, vector.size, _BLOCK):
        block = vector[start : start + _BLOCK]
        rows = block.reshape(-1, width) * scale

        # Constant-geometry butterflies: after log2(width) identical steps, the output is in natural order.
        for _ in range(width.bit_length() - 1):
            left = rows[:, : width // 2]
            right = rows[:, width // 2 :]
            rows = np.empty_like(rows)
            np.add(left, right, out=rows[:, ::2])
            np.subtract(left, right, out=rows[:, 1::2])

        block[:] = rows.ravel()
