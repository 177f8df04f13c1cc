"""The prime-order group ristretto255: hash-to-group and scalar multiplication, for ECDH-PSI and base OT.

Scalar multiplication commutes, a (b P) = b (a P). Under the decisional Diffie-Hellman assumption, a H(x) reveals
nothing about x to a party that does not know a. The implementation is libsodium, through ``rbcl``.

Reference: RFC 9496; the map from 64 uniform bytes to a point is in section 4.3.4.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha512
from typing import Final

import numpy as np
from rbcl import (
    crypto_core_ristretto255_from_hash,
    crypto_core_ristretto255_is_valid_point,
    crypto_core_ristretto255_scalar_invert,
    crypto_core_ristretto255_scalar_reduce,
    crypto_core_ristretto255_sub,
    crypto_scalarmult_ristretto255,
    crypto_scalarmult_ristretto255_base,
)
from rbcl._sodium import lib_path

from hansa.core.tensor import Array
from hansa.crypto.parallel import compute_in_threads
from hansa.errors import MalformedMessage

# rbcl loads libsodium from a temporary file that it never removes. Only Windows needs the file after loading.
with suppress(OSError):
    os.unlink(lib_path)

POINT_BYTES: Final = 32
"""The size of a point, and of a scalar, in bytes."""
IDENTITY: Final = bytes(POINT_BYTES)
"""The encoding of the identity element."""


def derive_scalar(secret: bytes) -> bytes:
    """Derive a 32-byte scalar from a 32-byte seed; it is uniform if SHA-512 is modelled as a random oracle."""
    return crypto_core_ristretto255_scalar_reduce(sha512(b"hansa.ristretto" + secret).digest())


def invert_scalar(scalar: bytes) -> bytes:
    """Return the inverse of a scalar modulo the group order."""
    return crypto_core_ristretto255_scalar_invert(scalar)


def map_to_points(hashes: Array) -> Array:
    """Map 64-byte hashes to points.

    Args:
        hashes: uint8 of shape (n, 64).

    Returns: uint8 of shape (n, 32).
    """
    raw = hashes.tobytes()
    starts = range(0, len(raw), 64)

    def compute(rows: slice) -> Array:
        return _stack([crypto_core_ristretto255_from_hash(raw[start : start + 64]) for start in starts[rows]])

    return compute_in_threads(compute, len(starts), 15e-6 * len(starts))


def multiply(scalar: bytes, elements: Array) -> Array:
    """Multiply points, uint8 of shape (n, 32), by a scalar.

    Raises:
        MalformedMessage: a point is invalid.

    >>> a, b = derive_scalar(bytes(32)), derive_scalar(bytes([1] * 32))
    >>> p = map_to_points(np.arange(64, dtype=np.uint8)[None])
    >>> bool((multiply(a, multiply(b, p)) == multiply(b, multiply(a, p))).all())
    True
    >>> bool((multiply(invert_scalar(a), multiply(a, p)) == p).all())
    True
    """
    raw = elements.tobytes()
    starts = range(0, len(raw), POINT_BYTES)

    def compute(rows: slice) -> Array:
        return _stack([crypto_scalarmult_ristretto255(scalar, raw[i : i + POINT_BYTES]) for i in starts[rows]])

    try:
        return compute_in_threads(compute, len(starts), 60e-6 * len(starts))
    except (RuntimeError, ValueError):
        raise MalformedMessage("invalid ristretto255 point") from None


def multiply_base(scalars: Sequence[bytes]) -> Array:
    """Multiply the generator by each scalar; return uint8 of shape (n, 32)."""
    return _stack([crypto_scalarmult_ristretto255_base(scalar) for scalar in scalars])


def subtract(point: bytes, subtrahends: Array) -> Array:
    """Return ``point - Q`` for each Q in ``subtrahends``, uint8 of shape (n, 32).

    Raises:
        MalformedMessage: a point is invalid.

    >>> a, b = derive_scalar(bytes(32)), derive_scalar(bytes([1] * 32))
    >>> p, q = multiply_base([a, b])
    >>> bool((subtract(p.tobytes(), subtract(p.tobytes(), q[None])) == q).all())
    True
    """
    encodings = [row.tobytes() for row in subtrahends]
    differences = [crypto_core_ristretto255_sub(point, encoding) for encoding in encodings]
    # The library signals an invalid input by returning the identity.
    if IDENTITY in differences and not all(map(crypto_core_ristretto255_is_valid_point, [point, *encodings])):
        raise MalformedMessage("invalid ristretto255 point")
    return _stack(differences)


def _stack(encodings: list[bytes]) -> Array:
    return np.frombuffer(b"".join(encodings), np.uint8).reshape(-1, POINT_BYTES)
