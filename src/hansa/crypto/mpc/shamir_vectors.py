"""Element-wise Shamir secret sharing of short integer vectors over GF(2^24 - 3).

The scheme is linear: the sum of shares is a share of the sum. For 32-byte secrets see :mod:`hansa.crypto.mpc.shamir`.

Reference: Shamir, "How to Share a Secret", Communications of the ACM 22(11), 1979.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Final

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.mpc.shamir import lagrange_coefficients
from hansa.crypto.primitives.prg import keystream

PRIME: Final = 2**24 - 3
_LIMB_BITS: Final = 12
"""Half the width of a field element: up to 2^17 products of an element and a limb sum exactly in float64."""


def share_vector(secret: Array, threshold: int, count: int, coins: bytes) -> Array:
    """Split a vector into the shares f(1), ..., f(count), ``uint32`` of shape (count, size).

    *Guarantees*: fewer than ``threshold`` shares are independent of the secret, provided that ``coins`` are random.

    Args:
        secret: int64 of shape (size,). The sum of all secrets whose shares are added must lie between -2^23 and 2^23.
        threshold: the number of shares that reconstruct the secret.
        count: the number of shares.
        coins: 32 secret random bytes, never reused for another sharing.
    """
    coefficients = np.empty((threshold, secret.size), np.uint64)
    coefficients[0] = secret % PRIME

    # Reducing 128 bits modulo a 24-bit prime is within statistical distance 2^-104 of uniform.
    words = np.frombuffer(keystream(coins, 16 * secret.size * (threshold - 1)), "<u8")
    high, low = words.reshape(2, threshold - 1, -1)
    coefficients[1:] = ((high % PRIME) * (2**64 % PRIME) + low % PRIME) % PRIME
    return _matmul_mod(_vandermonde(threshold, count), coefficients).astype(np.uint32)


def reconstruct_vector(shares: Mapping[int, Array]) -> Array:
    """Reconstruct an int64 vector from exactly ``threshold`` shares, keyed by their evaluation point.

    Wrong or missing shares are not detected: they yield a different vector.

    >>> one, two = (share_vector(np.array(secret), 2, 3, bytes([secret[0]] * 32)) for secret in ([5, -7], [1, 2]))
    >>> reconstruct_vector({1: one[0] + two[0], 3: one[2] + two[2]}).tolist()
    [6, -5]
    """
    weights = np.array([lagrange_coefficients(tuple(shares), PRIME)], float)
    elements = np.stack([share % PRIME for share in shares.values()])
    total: Array = _matmul_mod(weights, elements)[0].astype(np.int64)

    total[total > PRIME // 2] -= PRIME  # the upper half of the field holds the negative numbers
    return total


def _matmul_mod(factors: Array, elements: Array) -> Array:
    """Return ``factors @ elements`` modulo the prime, computed exactly in float64 on two 12-bit limbs."""
    high = factors @ (elements >> _LIMB_BITS).astype(np.float64)
    low = factors @ (elements & (2**_LIMB_BITS - 1)).astype(np.float64)
    return (high.astype(np.uint64) % PRIME * 2**_LIMB_BITS + low.astype(np.uint64)) % PRIME


@lru_cache(maxsize=64)
def _vandermonde(threshold: int, count: int) -> Array:
    """Return the Vandermonde matrix of the points 1 .. count modulo the prime, shape (count, threshold)."""
    return np.array([[pow(x, power, PRIME) for power in range(threshold)] for x in range(1, count + 1)], float)
