"""Vector arithmetic in the prime field of 2^32 - 2^20 + 1 elements, in which PINE's proofs are computed.

Elements are reduced ``uint64``, so that the product of two cannot overflow. Every function works along the last axis, and
broadcasts over the others.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

import numpy as np

from hansa.core.tensor import Array

MODULUS: Final = 2**32 - 2**20 + 1
_GENERATOR: Final = 3925978153
_GENERATOR_ORDER: Final = 2**20


def reduce(values: Array) -> Array:
    """Return integers modulo the prime. NumPy vectorizes the division by a scalar, but not the remainder."""
    multiples: Array = values // MODULUS
    multiples *= MODULUS
    return np.subtract(values, multiples, out=multiples).astype(np.uint64, copy=False)


def subtract(left: Array, right: Array | int) -> Array:
    """Return the differences of reduced elements."""
    return reduce(left + (MODULUS - right))


def dot(left: Array, right: Array) -> Array:
    """Return the inner products of reduced vectors, with the last axis kept."""
    return reduce(reduce(left * right).sum(axis=-1, keepdims=True))


def list_powers(base: Array, count: int) -> Array:
    """Return the first ``count`` powers of bases of shape (..., 1), beginning with 1.

    >>> list_powers(np.array([3], np.uint64), 5).tolist()
    [1, 3, 9, 27, 81]
    """
    powers = np.ones_like(base)
    while powers.shape[-1] < count:
        powers = np.concatenate([powers, reduce(powers * base)], axis=-1)
        base = reduce(base * base)
    return powers[..., :count]


@lru_cache(maxsize=64)
def list_roots(order: int) -> Array:
    """Return the powers of the primitive root of unity of an order, which is a power of two."""
    root = pow(_GENERATOR, _GENERATOR_ORDER // order, MODULUS)
    return list_powers(np.array([root], np.uint64), order)


def evaluate(coefficients: Array) -> Array:
    """Return a polynomial's values at :func:`list_roots` of its length, by the number-theoretic transform (NTT)."""
    *batch, length = coefficients.shape

    # Each column holds the transform of every n-th coefficient, and each step merges two columns. The batch goes last, so
    # that NumPy's inner loops stay long.
    values = coefficients.reshape(-1, length).T.reshape(1, -1)
    while len(values) < length:
        even, odd = values.reshape(len(values), 2, -1).swapaxes(0, 1)
        twisted = reduce(odd * list_roots(2 * len(values))[: len(values), None])
        values = np.concatenate([even + twisted, even + (MODULUS - twisted)])
        np.minimum(values, values - MODULUS, out=values)  # a difference below zero wraps around to a large number
    return values.T.reshape(*batch, length)


def interpolate(values: Array) -> Array:
    """Return the coefficients of the polynomial with these values; the inverse of :func:`evaluate`.

    >>> interpolate(evaluate(np.array([1, 2, 3, 4], np.uint64))).tolist()
    [1, 2, 3, 4]
    """
    length = values.shape[-1]
    reflected = evaluate(values)[..., -np.arange(length)]
    return reduce(reflected * pow(length, -1, MODULUS))
