"""The group operations of ECDH-PSI on ristretto255 or with X25519. Each function is pure and processes one batch.

H hashes an id x to the group, and a party's secret scalar k derives from its ``secret``.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any, Final

import numpy as np

from hansa.core.tensor import Array
from hansa.errors import MissingExtra
from hansa.vertical.psi.ids import hash_with_salt

BATCH: Final = 8192
"""Points per message and per ``compute`` call: about half a second of work."""
POINT_BYTES: Final = 32
"""The size of an encoded point, in bytes."""
TAG_BYTES: Final = 16
"""The size of a tag, the truncated point that the guest compares. 16 million tags collide with probability 2^-80."""


def split_batches(values: Array) -> list[Array]:
    """Split ``values`` into batches of one message each; empty input gives one empty batch."""
    return [values[start : start + BATCH] for start in range(0, max(len(values), 1), BATCH)]


def hash_and_blind(id_digests: Array, salt: bytes, secret: bytes) -> Array:
    """Return k H(x) for each id digest x."""
    group = _import_group()
    scalar = group.derive_scalar(secret)
    points = group.map_to_points(hash_with_salt(id_digests, salt))
    return group.multiply(scalar, points)


def blind(points: Array, secret: bytes, last: bool) -> Array:
    """Return k P for each point P, or its tag if this is the ``last`` multiplication."""
    group = _import_group()
    blinded: Array = group.multiply(group.derive_scalar(secret), points)
    return to_tags(blinded) if last else blinded


def hash_and_blind_x25519(id_digests: Array, salt: bytes, secret: bytes) -> Array:
    """Like :func:`hash_and_blind`, but return Curve25519 u-coordinates."""
    group = _import_group()
    points = group.map_to_points(hash_with_salt(id_digests, salt))
    return blind_x25519(group.to_montgomery(points), secret, last=False)


def blind_x25519(points: Array, secret: bytes, last: bool) -> Array:
    """Like :func:`blind`, for Curve25519 u-coordinates."""
    scalar = blake2b(secret, digest_size=POINT_BYTES, person=b"hansa.x25519").digest()
    blinded: Array = _import_group().multiply_x25519(scalar, points)
    return to_tags(blinded) if last else blinded


def supports_x25519() -> bool:
    """Return whether this machine's libsodium has X25519."""
    return bool(_import_group().HAS_X25519)


def hash_to_tags(id_digests: Array, salt: bytes, secret: bytes) -> Array:
    """Return the tag of k H(x) for each id digest x."""
    return to_tags(hash_and_blind(id_digests, salt, secret))


def unblind_to_tags(points: Array, secret: bytes) -> Array:
    """Remove the blinding scalar: return the tag of k^-1 P for each point P."""
    group = _import_group()
    inverse = group.invert_scalar(group.derive_scalar(secret))
    return to_tags(group.multiply(inverse, points))


def to_tags(points: Array) -> Array:
    """Truncate points to tags, uint8 of shape (n, 16)."""
    return np.ascontiguousarray(points[:, 8 : 8 + TAG_BYTES])  # skip the first byte, whose low bit is always 0


def _import_group() -> Any:
    try:
        from hansa.crypto.primitives import ristretto255
    except ImportError as error:
        raise MissingExtra("a private set intersection", "site") from error
    return ristretto255
