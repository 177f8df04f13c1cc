"""The curve secp256k1: multi-scalar multiplication for vector commitments, and recoverable ECDSA signatures.

The implementation is libsecp256k1, through ``btclib_secp256k1``. Long sums use Pippenger's bucket method: points whose
scalars share a digit are added first.

Reference: Pippenger, "On the evaluation of powers and monomials", SIAM Journal on Computing 1980.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256
from itertools import pairwise
from typing import Final, final

import numpy as np
from btclib_secp256k1 import CData, ffi, keys, lib, recovery
from btclib_secp256k1.context import ctx

from hansa.errors import MalformedMessage

ORDER: Final = 2**256 - 432420386565659656852420866394968145599
"""The order of the group."""
KEY_BYTES: Final = 32
"""The size of a private key in bytes."""
IDENTITY: Final = bytes(33)
"""An encoding of the point at infinity, which the library cannot represent; as long as a compressed point."""
_MIN_PIPPENGER = 32
"""The number of points from which buckets are faster than single multiplications."""
_MIN_WIDE_WINDOW = 4000
"""The number of points from which 8-bit windows are faster than 4-bit ones."""


@final
@dataclass(frozen=True, slots=True, eq=False)
class Point:
    """A point other than the one at infinity, in the library's parsed form."""

    parsed: CData

    def format(self) -> bytes:
        """Return its compressed encoding."""
        return keys.serialize(self.parsed)


def _multiply_generator(scalar: int) -> Point:
    """Multiply G by a non-zero scalar, in constant time."""
    encoded = keys.pubkey_from_prvkey(scalar.to_bytes(KEY_BYTES, "big"), compressed=False)
    return Point(keys.parse(encoded))


_OFFSET: Final = _multiply_generator(1 + secrets.randbelow(ORDER - 1))
"""A random offset that starts every sum and is subtracted at the end.

It differs per process, so chosen inputs cannot make an intermediate sum the point at infinity.
"""


def read_point(encoded: bytes) -> Point:
    """Parse a point in compressed form, the only encoding accepted.

    Raises:
        MalformedMessage: the encoding is invalid, or is :data:`IDENTITY`.
    """
    try:
        if len(encoded) == len(IDENTITY):
            return Point(keys.parse(encoded))
    except ValueError:
        pass
    raise MalformedMessage("invalid secp256k1 point")


def hash_to_points(label: bytes, count: int) -> tuple[Point, ...]:
    """Hash a label to ``count`` points with no known discrete-logarithm relation, by try-and-increment."""
    hashes = [sha256(b"%b%d/" % (label, index)).digest() for index in range(count)]
    # Allocate the points in a pseudorandom order. If neighbours were adjacent in memory, runs of equal scalars would be
    # added faster, which leaks through timing.
    by_index = {index: _lift_x(hashes[index]) for index in sorted(range(count), key=hashes.__getitem__)}
    return tuple(by_index[index] for index in range(count))


def _lift_x(coordinate: bytes) -> Point:
    """Return the point with this x-coordinate, rehashing until one exists (half of all values have none)."""
    while True:
        try:
            return Point(keys.parse(b"\x02" + coordinate))
        except ValueError:
            coordinate = sha256(coordinate).digest()


def multi_scalar_mul(points: Sequence[Point], weights: Sequence[int], blind: int = 0) -> bytes:
    """Return ``blind * G + sum_i weights[i] * points[i]``, compressed.

    *Guarantees*: the number of point additions depends only on the number of weights and on how many 32-bit words the
    largest has. So committing to a sparse vector takes about as long as to a dense one.

    >>> p, q = hash_to_points(b"example", 2)
    >>> multi_scalar_mul([p, q], [2, -1]) == multi_scalar_mul([p, p, q], [5, -3, ORDER - 1])
    True
    """
    bits = max((abs(weight) for weight in weights), default=0).bit_length()

    # Reducing a negative weight modulo the order makes it 256 bits long. Short weights therefore become positive by a
    # common shift, which is taken out of the sum below.
    if bits < 128:
        scalar_bytes = 4 * (bits // 32 + 1)
        shift = 2 ** (8 * scalar_bytes - 1)
    else:
        scalar_bytes = 32
        shift = 0
    scalars = [(weight + shift) % ORDER for weight in weights]

    # The library cannot add up to the point at infinity, so every partial sum includes _OFFSET. `offset_count` is the
    # multiple of _OFFSET that `parts` contains in total.
    if len(points) < _MIN_PIPPENGER:
        products = [_multiply(point, scalar) for point, scalar in zip(points, scalars, strict=True) if scalar]
        parts = [_OFFSET, *products]
        offset_count = 1
    else:
        bucket_total, offset_count = _pippenger(points, scalars, scalar_bytes)
        parts = [bucket_total]

    # Take out shift * sum(points), and then all of the offset.
    if shift:
        parts.append(_multiply(_add(_OFFSET, *points), -shift))
        offset_count -= shift
    parts.append(_multiply(_OFFSET, -offset_count))

    if blind % ORDER:
        blinding_term = _multiply_generator(blind % ORDER)
        parts.append(blinding_term)

    try:
        return _add(*parts).format()
    except ValueError:
        return IDENTITY


def _pippenger(points: Sequence[Point], scalars: Sequence[int], size: int) -> tuple[Point, int]:
    """Run the bucket method on scalars of ``size`` bytes; return the sum and the multiple of the offset in it."""
    # Split the scalars into digits of `width` bits, most significant first; shape (points, windows).
    raw = b"".join(scalar.to_bytes(size, "big") for scalar in scalars)
    digits = np.frombuffer(raw, np.uint8).reshape(-1, size)
    width = 8
    if len(points) < _MIN_WIDE_WINDOW:
        high_nibbles = digits >> 4
        low_nibbles = digits & 0x0F
        digits = np.stack([high_nibbles, low_nibbles], -1).reshape(len(points), -1)
        width = 4

    total = _OFFSET
    offset_count = 1
    for column in digits.T:
        # Bucket d is the sum of the points whose scalar has the digit d in this window.
        order = np.argsort(column, kind="stable")
        ends = np.searchsorted(column[order], np.arange(2**width + 1)).tolist()
        sorted_points = [points[index] for index in order.tolist()]
        buckets = [_add(_OFFSET, *sorted_points[start:end]) for start, end in pairwise(ends)]

        # total = 2^width total + sum_d d bucket_d, by doubling and adding over the bits of d.
        for bit in reversed(range(width)):
            selected = [bucket for digit, bucket in enumerate(buckets) if (digit >> bit) & 1]
            total = _add(total, total, *selected)

        # Every bucket contains the offset once, and bucket d was added d times.
        offset_count = (offset_count << width) + sum(range(2**width))

    return total, offset_count


def public_key(secret: bytes) -> bytes:
    """Return the public key of a private key as 64 bytes, x then y.

    Raises:
        ValueError: the private key is invalid.
    """
    return keys.pubkey_from_prvkey(secret, compressed=False)[1:]


def sign(secret: bytes, digest: bytes) -> tuple[int, int, int]:
    """Sign a digest with ECDSA; return r, s and the recovery id (0 to 3).

    Raises:
        ValueError: the private key is invalid.
    """
    signature, recovery_id = recovery.sign(digest, secret)
    r = int.from_bytes(signature[:32], "big")
    s = int.from_bytes(signature[32:], "big")
    return r, s, recovery_id


def _add(*points: Point) -> Point:
    """Return the sum of some points.

    Raises:
        ValueError: it is the point at infinity.
    """
    # The package's own sums take encoded points, and decoding one costs far more than adding it.
    total = ffi.new("secp256k1_pubkey *")
    if not lib.secp256k1_ec_pubkey_combine(ctx, total, [point.parsed for point in points], len(points)):
        raise ValueError("the sum is the point at infinity")
    return Point(total)


def _multiply(point: Point, scalar: int) -> Point:
    """Multiply a point by a public, non-zero scalar."""
    product = ffi.new("secp256k1_pubkey *", point.parsed[0])  # the library multiplies in place
    if not lib.secp256k1_ec_pubkey_tweak_mul(ctx, product, (scalar % ORDER).to_bytes(32, "big")):
        raise ValueError("the scalar is zero")
    return Point(product)
