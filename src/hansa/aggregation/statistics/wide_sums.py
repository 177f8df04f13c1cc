"""Sums of real numbers of unknown magnitude, as integer limbs that add up exactly in any order and any partition."""

from __future__ import annotations

import math
from fractions import Fraction
from typing import Final

import numpy as np

from hansa.core.tensor import Array
from hansa.errors import DataError

LIMBS: Final = 26
"""The number of limbs per sum."""
_LIMB_BITS: Final = 20
_UNITS: Final = np.ldexp(1.0, _LIMB_BITS * (LIMBS // 2 - np.arange(1, LIMBS + 1)))
"""The unit of each limb, from 2^240 down to 2^-260."""


def sum_to_limbs(values: Array, groups: Array | None = None, count: int = 1) -> Array:
    """Return the sum of each of ``count`` groups of values, shape (count, LIMBS); by default all form one group.

    >>> from_limbs(sum_to_limbs(np.array([1e30, 1e-30])) + sum_to_limbs(np.array([-1e30]))).tolist()
    [1e-30]

    Raises:
        DataError: a value is not finite, or its magnitude is above 1e78.
    """
    remainder = values.astype(np.float64)
    limbs = np.zeros((count, LIMBS))
    groups = np.zeros(len(values), np.intp) if groups is None else groups
    largest = np.abs(remainder).max(initial=0.0)
    if not largest < _UNITS[0] * 2**_LIMB_BITS:
        raise DataError("a weighted target is not finite or exceeds 1e78; rescale the targets or the weights")

    # From the most significant limb down, skipping those whose digits would all round to 0.
    for index in np.flatnonzero(2 * largest >= _UNITS).tolist():
        digits = np.rint(remainder / _UNITS[index])
        limbs[:, index] = np.bincount(groups, digits, count)
        remainder -= digits * _UNITS[index]
        if not remainder.any():
            break

    for index in range(LIMBS - 1, 0, -1):  # carry, so that the limbs disclose only the sum
        carry = np.rint(limbs[:, index] / 2**_LIMB_BITS)
        limbs[:, index] -= carry * 2**_LIMB_BITS
        limbs[:, index - 1] += carry

    return limbs


def sum_squares_to_limbs(values: Array) -> Array:
    """Return the sum of the squares of float64 values, shape (1, LIMBS), without rounding a square.

    >>> to_fraction(sum_squares_to_limbs(np.array([2.0**40 + 1]))[0]) == (2**40 + 1) ** 2
    True
    """
    # Veltkamp's splitting gives two halves of 26 bits, whose products are exact.
    shifted = values * (2.0**27 + 1)
    high = shifted - (shifted - values)
    low = values - high
    return sum_to_limbs(np.concatenate([high * high, 2 * high * low, low * low]))


def to_fraction(limbs: Array) -> Fraction:
    """Return the exact value of one sum, from the parties' added limbs."""
    return sum((Fraction(term) for term in (limbs * _UNITS).tolist() if term), Fraction())


def from_limbs(limbs: Array) -> Array:
    """Return the correctly rounded value of each sum, from the parties' added limbs."""
    return np.array([math.fsum(terms) for terms in np.rint(limbs).reshape(-1, LIMBS) * _UNITS])
