"""The prime-order group ristretto255: hash-to-group and scalar multiplication, for ECDH-PSI and base OT.

Scalar multiplication commutes, a (b P) = b (a P). Under the decisional Diffie-Hellman assumption, a H(x) reveals
nothing about x to a party that does not know a. The implementation is libsodium, through ``rbcl``.

Where the sign of a point does not matter, X25519 multiplies in the same group in 60% of the time; see
:func:`to_montgomery`.

References: RFC 9496, whose map from 64 uniform bytes to a point (section 4.3.4) is that of RFC 9380, appendix B; RFC 7748
for X25519; Hamburg, "Decaf: Eliminating cofactors through point compression", CRYPTO 2015.
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from hashlib import sha512
from typing import Final

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.parallel import compute_in_threads
from hansa.crypto.primitives.libsodium import import_rbcl
from hansa.errors import MalformedMessage

# Without the library itself, PSI multiplies in ristretto255 and not with X25519.
_rbcl, _sodium = import_rbcl()

POINT_BYTES: Final = 32
"""The size of a point, and of a scalar, in bytes."""
IDENTITY: Final = bytes(POINT_BYTES)
"""The encoding of the identity element."""
HAS_X25519: Final = hasattr(_sodium, "crypto_scalarmult_curve25519")
"""Whether this build of libsodium exports X25519, which ``rbcl`` does not wrap."""
_FIELD_PRIME: Final = 2**255 - 19

# The rough cost of each operation per point, in seconds, from which compute_in_threads decides whether threads pay.
_MAP_SECONDS: Final = 15e-6
_MULTIPLY_SECONDS: Final = 60e-6
_X25519_SECONDS: Final = 40e-6


def derive_scalar(secret: bytes) -> bytes:
    """Derive a 32-byte scalar from a 32-byte seed; it is uniform if SHA-512 is modelled as a random oracle."""
    return bytes(_rbcl.crypto_core_ristretto255_scalar_reduce(sha512(b"hansa.ristretto" + secret).digest()))


def invert_scalar(scalar: bytes) -> bytes:
    """Return the inverse of a scalar modulo the group order."""
    return bytes(_rbcl.crypto_core_ristretto255_scalar_invert(scalar))


def map_to_points(hashes: Array) -> Array:
    """Map 64-byte hashes to points.

    Args:
        hashes: uint8 of shape (n, 64).

    Returns: uint8 of shape (n, 32).
    """
    raw = hashes.tobytes()
    starts = range(0, len(raw), 64)

    def compute(rows: slice) -> Array:
        return _stack([_rbcl.crypto_core_ristretto255_from_hash(raw[start : start + 64]) for start in starts[rows]])

    return compute_in_threads(compute, len(starts), _MAP_SECONDS * len(starts))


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
        return _stack([_rbcl.crypto_scalarmult_ristretto255(scalar, raw[i : i + POINT_BYTES]) for i in starts[rows]])

    try:
        return compute_in_threads(compute, len(starts), _MULTIPLY_SECONDS * len(starts))
    except RuntimeError, ValueError:
        raise MalformedMessage("invalid ristretto255 point") from None


def to_montgomery(elements: Array) -> Array:
    """Return the Curve25519 u-coordinate of each valid element, up to sign and torsion; uint8 of shape (n, 32).

    The encoding s decodes to the Edwards coordinate y = (1 - s^2) / (1 + s^2), so u = (1 + y) / (1 - y) = 1 / s^2. Adding
    the point of order 2 inverts u, and gives u = s^2. That point is never on the twist, and :func:`multiply_x25519`
    clears its torsion. So a uniform element becomes a uniform point of the prime-order subgroup, up to sign.
    """
    raw = elements.tobytes()
    encodings = [int.from_bytes(raw[i : i + POINT_BYTES], "little") for i in range(0, len(raw), POINT_BYTES)]
    return _stack([(s * s % _FIELD_PRIME).to_bytes(POINT_BYTES, "little") for s in encodings])


def multiply_x25519(scalar: bytes, coordinates: Array) -> Array:
    """Return X25519(scalar, u) for 32 secret bytes and each u-coordinate, uint8 of shape (n, 32).

    Raises:
        MalformedMessage: a point has small order.

    >>> a, b, u = bytes([1] * 32), bytes([2] * 32), to_montgomery(map_to_points(np.arange(64, dtype=np.uint8)[None]))
    >>> bool((multiply_x25519(a, multiply_x25519(b, u)) == multiply_x25519(b, multiply_x25519(a, u))).all())
    True
    """
    if len(scalar) != POINT_BYTES or coordinates.dtype != np.uint8 or coordinates.shape[1:] != (POINT_BYTES,):
        raise ValueError(f"X25519 needs a scalar and points of {POINT_BYTES} bytes")  # libsodium checks no length

    raw = coordinates.tobytes()
    ladder = _sodium.crypto_scalarmult_curve25519
    starts = range(0, len(raw), POINT_BYTES)

    def compute(rows: slice) -> Array:
        output = ctypes.create_string_buffer(POINT_BYTES)
        products = []
        for start in starts[rows]:
            status = ladder(output, scalar, raw[start : start + POINT_BYTES])
            if status != 0:
                raise MalformedMessage("invalid X25519 point: it has small order")
            products.append(output.raw)

        return _stack(products)

    return compute_in_threads(compute, len(starts), _X25519_SECONDS * len(starts))


def multiply_base(scalars: Sequence[bytes]) -> Array:
    """Multiply the generator by each scalar; return uint8 of shape (n, 32)."""
    return _stack([_rbcl.crypto_scalarmult_ristretto255_base(scalar) for scalar in scalars])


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
    differences = [_rbcl.crypto_core_ristretto255_sub(point, encoding) for encoding in encodings]

    # The library signals an invalid input by returning the identity.
    if IDENTITY in differences and not all(map(_rbcl.crypto_core_ristretto255_is_valid_point, [point, *encodings])):
        raise MalformedMessage("invalid ristretto255 point")
    return _stack(differences)


def _stack(encodings: list[bytes]) -> Array:
    return np.frombuffer(b"".join(encodings), np.uint8).reshape(-1, POINT_BYTES)
