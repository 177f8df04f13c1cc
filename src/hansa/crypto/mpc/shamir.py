"""Shamir secret sharing of 32-byte secrets.

Share x is f(x), for a random polynomial f of degree t - 1 with f(0) = secret. Any t shares determine f(0) by Lagrange
interpolation, and fewer reveal nothing. The field is GF(2^256 + 297), so that every 32-byte secret is an element.

Reference: Shamir, "How to Share a Secret", Communications of the ACM 22(11), 1979.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from hashlib import blake2b
from typing import Final

PRIME: Final = 2**256 + 297
SHARE_BYTES: Final = 33
"""The size of a share in bytes."""


def split(secret: bytes, threshold: int, count: int, coins: bytes) -> list[bytes]:
    """Split a secret into the shares f(1), ..., f(count).

    *Guarantees*: fewer than ``threshold`` shares are independent of the secret, provided that ``coins`` are random.

    Args:
        secret: 32 bytes.
        threshold: the number of shares that reconstruct the secret.
        count: the number of shares.
        coins: up to 64 secret random bytes, never reused for another sharing.
    """
    # Reducing 512 bits modulo a 257-bit prime is within statistical distance 2^-254 of uniform.
    coefficients = [
        int.from_bytes(blake2b(power.to_bytes(4, "big"), key=coins).digest(), "big") % PRIME
        for power in range(threshold - 1, 0, -1)
    ]
    coefficients.append(int.from_bytes(secret, "big"))

    # The coefficients run from the highest power down to the constant term, as Horner's rule needs them.
    shares = []
    for x in range(1, count + 1):
        value = 0
        for coefficient in coefficients:
            value = (value * x + coefficient) % PRIME
        shares.append(value.to_bytes(SHARE_BYTES, "big"))

    return shares


def join(shares: Mapping[int, bytes]) -> bytes:
    """Reconstruct the secret from exactly ``threshold`` shares, keyed by their evaluation point.

    Wrong or missing shares are not detected: they yield a different value.

    >>> parts = split(bytes(range(32)), 3, 5, b"coins")
    >>> join({2: parts[1], 3: parts[2], 5: parts[4]}) == bytes(range(32))
    True
    """
    weights = lagrange_coefficients(tuple(shares), PRIME)
    total = sum(weight * int.from_bytes(share, "big") for weight, share in zip(weights, shares.values(), strict=True))
    return (total % PRIME % 2**256).to_bytes(32, "big")


@lru_cache(maxsize=1024)
def lagrange_coefficients(xs: tuple[int, ...], prime: int) -> tuple[int, ...]:
    """Return the Lagrange coefficients for interpolating at 0; cached, since the same holders serve many secrets."""
    coefficients = []
    for x_i in xs:
        numerator = 1
        denominator = 1
        for x_j in xs:
            if x_j != x_i:
                numerator = numerator * x_j % prime
                denominator = denominator * (x_j - x_i) % prime
        coefficients.append(numerator * pow(denominator, -1, prime) % prime)

    return tuple(coefficients)
