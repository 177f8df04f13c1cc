"""The curve secp256k1: multi-scalar multiplication for vector commitments, and recoverable ECDSA signatures.

The implementation is libsecp256k1, through ``coincurve``. Long sums use Pippenger's bucket method: points whose scalars
share a digit are added first.

Reference: Pippenger, "On the evaluation of powers and monomials", SIAM Journal on Computing 1980.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha256
from itertools import pairwise
from typing import Final

import numpy as np
from coincurve import PrivateKey, PublicKey
from coincurve.utils import GROUP_ORDER_INT as ORDER

from hansa.errors import MalformedMessage

KEY_BYTES: Final = 32
"""The size of a private key in bytes."""
IDENTITY: Final = bytes(33)
"""An encoding of the point at infinity, which the library cannot represent; as long as a compressed point."""
_OFFSET: Final = PrivateKey().public_key
"""A random offset that starts every sum and is subtracted at the end.

It differs per process, so chosen inputs cannot make an intermediate sum the point at infinity.
"""
_MIN_PIPPENGER = 32
_MIN_WIDE_WINDOW = 4000
"""The sizes from which buckets beat single multiplications, and 8-bit windows beat 4-bit ones."""


def read_point(encoded: bytes) -> PublicKey:
    """Parse a point in compressed form, the only encoding accepted.

    Raises:
        MalformedMessage: the encoding is invalid, or is :data:`IDENTITY`.
    """
    try:
        if len(encoded) == len(IDENTITY):
            return PublicKey(encoded)
    except ValueError:
        pass
    raise MalformedMessage("invalid secp256k1 point")


def hash_to_points(label: bytes, count: int) -> tuple[PublicKey, ...]:
    """Hash a label to ``count`` points with no known discrete-logarithm relation, by try-and-increment."""
    hashes = [sha256(b"%b%d/" % (label, index)).digest() for index in range(count)]
    # Allocate the points in a pseudorandom order. If neighbours were adjacent in memory, runs of equal scalars would be
    # added faster, which leaks through timing.
    by_index = {index: _lift_x(hashes[index]) for index in sorted(range(count), key=hashes.__getitem__)}
    return tuple(by_index[index] for index in range(count))


def _lift_x(coordinate: bytes) -> PublicKey:
    """Return the point with this x-coordinate, rehashing until one exists (half of all values have none)."""
    while True:
        try:
            return PublicKey(b"\x02" + coordinate)
        except ValueError:
            coordinate = sha256(coordinate).digest()


def multi_scalar_mul(points: Sequence[PublicKey], weights: Sequence[int], blind: int = 0) -> bytes:
    """Return ``blind * G + sum_i weights[i] * points[i]``, compressed.

    *Guarantees*: the number of point additions depends only on the number of weights and on how many 32-bit words the
    largest has. So committing to a sparse vector takes about as long as to a dense one.

    >>> p, q = hash_to_points(b"example", 2)
    >>> multi_scalar_mul([p, q], [2, -1]) == multi_scalar_mul([p, p, q], [5, -3, ORDER - 1])
    True
    """
    bits = max((abs(weight) for weight in weights), default=0).bit_length()

    # Make short weights positive with a common offset, and long ones by reducing modulo the order.
    shift = 2 ** (31 + bits // 32 * 32) if bits < 128 else 0
    scalars = [(weight + shift) % ORDER for weight in weights]
    if len(points) < _MIN_PIPPENGER:
        parts = [_OFFSET, *(_multiply(point, scalar) for point, scalar in zip(points, scalars, strict=True) if scalar)]
        offset_count = 1
    else:
        bucket_total, offset_count = _pippenger(points, scalars, 4 + bits // 32 * 4 if shift else 32)
        parts = [bucket_total]

    if shift:
        parts.append(_multiply(_add(_OFFSET, *points), -shift))
        offset_count -= shift

    parts.append(_multiply(_OFFSET, -offset_count))
    if blind % ORDER:
        parts.append(PrivateKey((blind % ORDER).to_bytes(32, "big")).public_key)

    try:
        return _add(*parts).format()
    except ValueError:
        return IDENTITY


def _pippenger(points: Sequence[PublicKey], scalars: Sequence[int], size: int) -> tuple[PublicKey, int]:
    """Run the bucket method on scalars of ``size`` bytes; return the sum and the multiple of the offset in it."""
    raw = b"".join(scalar.to_bytes(size, "big") for scalar in scalars)
    digits = np.frombuffer(raw, np.uint8).reshape(-1, size)
    width = 8
    if len(points) < _MIN_WIDE_WINDOW:
        digits = np.stack([digits >> 4, digits & 15], -1).reshape(len(points), -1)
        width = 4

    total = _OFFSET
    offset_count = 1
    for column in digits.T:
        order = np.argsort(column, kind="stable")
        ends = np.searchsorted(column[order], np.arange(2**width + 1)).tolist()
        sorted_points = [points[index] for index in order.tolist()]
        buckets = [_add(_OFFSET, *sorted_points[start:end]) for start, end in pairwise(ends)]
        for bit in reversed(range(width)):
            total = _add(total, total, *(bucket for digit, bucket in enumerate(buckets) if digit >> bit & 1))
        offset_count = (offset_count << width) + sum(range(2**width))

    return total, offset_count


def public_key(secret: bytes) -> bytes:
    """Return the public key of a private key as 64 bytes, x then y.

    Raises:
        ValueError: the private key is invalid.
    """
    return _parse_private_key(secret).public_key.format(compressed=False)[1:]


def sign(secret: bytes, digest: bytes) -> tuple[int, int, int]:
    """Sign a digest with ECDSA; return r, s and the recovery id (0 to 3).

    Raises:
        ValueError: the private key is invalid.
    """
    signature = _parse_private_key(secret).sign_recoverable(digest, hasher=None)
    return int.from_bytes(signature[:32], "big"), int.from_bytes(signature[32:64], "big"), signature[64]


def _parse_private_key(secret: bytes) -> PrivateKey:
    if len(secret) != KEY_BYTES:  # the library would zero-pad a shorter key
        raise ValueError(f"a key has {KEY_BYTES} bytes, not {len(secret)}")
    return PrivateKey(secret)


def _add(*points: PublicKey) -> PublicKey:
    return PublicKey.combine_keys(list(points))


def _multiply(point: PublicKey, scalar: int) -> PublicKey:
    """Multiply a point by a public, non-zero scalar."""
    return point.multiply((scalar % ORDER).to_bytes(32, "big"))
