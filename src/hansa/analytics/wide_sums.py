"""Sums whose magnitude is unknown in advance, sent as small signed limbs.

Secure aggregation has a fixed range and resolution, which a column in yen or in nanograms would leave. Limbs of a
wide fixed-point number each fit that range, and they add up exactly. There are two encodings: :func:`encode_moments` for
a column's moments, in rational arithmetic, and the shorter :func:`split_floats` for any array of floats.
"""

from __future__ import annotations

import math
from fractions import Fraction
from typing import Final, NamedTuple

import numpy as np

from hansa.core.tensor import Array
from hansa.errors import DataError

_LIMB_BITS: Final = 16
_LIMBS: Final = 48
_UNIT: Final = 2 ** (_LIMB_BITS * _LIMBS // 2)
"""Moments are multiples of 2^-384 below 2^383, which suits values from 1e-50 to 1e50."""
MOMENTS_SHAPE: Final = (3, _LIMBS)
"""The shape of one column's encoded moments."""

_FLOAT_SCALES: Final = 2.0 ** np.arange(128, -129, -32)
FLOAT_LIMBS: Final = len(_FLOAT_SCALES)
MAX_FLOAT: Final = 2.0**160
"""The bound on the values of :func:`split_floats`."""
MIN_FLOAT: Final = 2.0**-92
"""Above this, a value keeps ten digits."""


class Moments(NamedTuple):
    """Each column's total weight, weighted mean, and weighted sum of squares about the mean."""

    weight: Array
    mean: Array
    squares: Array
    shifted_mean: Array
    """The mean minus that of the first column, subtracted before rounding."""

    @property
    def scale(self) -> Array:
        """The standard deviation, or 1 for a constant column."""
        return np.where(self.squares > 0, np.sqrt(self.squares / self.weight), 1.0)


def encode_moments(values: Array, weights: Array) -> Array:
    """Encode sum w, sum w x and sum w x^2 of one column.

    The sums are taken about a central value and shifted back in rational arithmetic, so the pooled variance suffers no
    cancellation however large the column's offset is.

    Raises:
        DataError: the values are out of range.
    """
    if not len(values):
        return np.zeros(MOMENTS_SHAPE)
    if not 0 <= np.abs(values).max() < 1e50 or not weights.max() < 1e50:
        raise DataError("a column of the query has values above 1e50; recode them as missing, or rescale the column")

    pivot = float(values[np.abs(values - values.mean()).argmin()])  # the value nearest to the mean
    deviations = values - pivot
    s0, s1, s2 = (Fraction(float(weights @ deviations**power)) for power in range(3))

    centre = Fraction(pivot)
    value_sum = s0 * centre + s1
    square_sum = s0 * centre**2 + 2 * centre * s1 + s2
    return np.array([_split(s0), _split(value_sum), _split(square_sum)])


def decode_moments(limbs: Array) -> Moments:
    """Decode the pooled moments of several columns, from sums of shape (columns, *MOMENTS_SHAPE).

    >>> parts = [encode_moments(1e9 + np.array(values), np.ones(2)) for values in ([0.0, 1.0], [2.0, 3.0])]
    >>> decode_moments(sum(parts)[None]).squares.tolist()
    [5.0]
    """
    weights = []
    means = []
    squares = []
    for column in limbs:
        weight, value_sum, square_sum = map(_join, column)
        mean = value_sum / weight if weight else Fraction(0)
        weights.append(weight)
        means.append(mean)
        squares.append(square_sum - mean * value_sum)

    rounded_squares = np.array(squares, np.float64)
    return Moments(
        weight=np.array(weights, np.float64),
        mean=np.array(means, np.float64),
        squares=np.where(rounded_squares > 1e-105, rounded_squares, 0.0),
        shifted_mean=np.array([mean - means[0] for mean in means], np.float64),
    )


def choose_weight_unit(total_weight: float, rows: float) -> float:
    """Return the power of two nearest to the mean weight. Dividing by it is exact."""
    return float(2.0 ** round(math.log2(total_weight / rows)))


def split_floats(values: Array) -> Array:
    """Split values below :data:`MAX_FLOAT` into :data:`FLOAT_LIMBS` limbs below 2^32, along a new first axis."""
    limbs = np.empty((FLOAT_LIMBS, *values.shape))
    for index, scale in enumerate(_FLOAT_SCALES):
        limbs[index] = np.rint(values / scale)
        values = values - limbs[index] * scale
    return limbs


def join_floats(limbs: Array) -> Array:
    """Invert :func:`split_floats`, also for a sum of its results."""
    return np.tensordot(_FLOAT_SCALES, np.rint(limbs), 1)


def _split(value: Fraction) -> list[int]:
    """Round a number to fixed point, and split it into signed limbs, least significant first."""
    remainder = round(value * _UNIT)
    half = 1 << (_LIMB_BITS - 1)
    limbs = []
    for _ in range(_LIMBS):
        remainder, limb = divmod(remainder + half, 2 * half)
        limbs.append(limb - half)

    if remainder:
        raise DataError("a weighted sum of squares of the query exceeds 1e115; rescale the column or the weights")
    return limbs


def _join(limbs: Array) -> Fraction:
    """Invert :func:`_split`, also for a sum of its results."""
    scaled = sum(round(limb) << (_LIMB_BITS * index) for index, limb in enumerate(limbs.tolist()))
    return Fraction(scaled, _UNIT)
