"""Naor-Pinkas base OT: random 1-out-of-2 oblivious transfer over ristretto255.

The receiver obtains one of two random keys. The sender does not learn which, and the receiver does not learn the other.
C is hashed to the group from the session's salt, so no party knows its discrete logarithm.

    sender -> receiver   A = a G
    receiver -> sender   P = b G for choice 0,  C - b G for choice 1
    sender               k_0 = H(a P),  k_1 = H(a C - a P)
    receiver             k_choice = H(b A)

One A serves a whole batch; H also takes the salt and the index of the transfer.

*Guarantees*: P is uniform for either choice. The receiver can compute at most one key, under the computational
Diffie-Hellman assumption in ristretto255, with BLAKE2b modelled as a random oracle.

Reference: Naor and Pinkas, "Efficient oblivious transfer protocols", SODA 2001.
"""

from __future__ import annotations

from hashlib import blake2b, sha512

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.primitives import ristretto255
from hansa.crypto.primitives.prg import subkey
from hansa.errors import MalformedMessage


def make_offer(secret: bytes) -> bytes:
    """Return the sender's first message A = a G, 32 bytes."""
    return ristretto255.multiply_base([ristretto255.derive_scalar(secret)]).tobytes()


def choose(secret: bytes, choices: Array, sender_point: bytes, salt: bytes) -> tuple[Array, Array]:
    """Return the receiver's points P and its chosen keys, both uint8 of shape (n, 32).

    Args:
        secret: the receiver's 32-byte secret seed.
        choices: the choice bits, bool of shape (n,).
        sender_point: A, from the sender.
        salt: a session identifier that both parties share, unique to this batch.

    Raises:
        MalformedMessage: ``sender_point`` is not a valid point.

    >>> choices = np.array([True, False])
    >>> points, chosen = choose(bytes([7] * 32), choices, make_offer(bytes(32)), b"salt")
    >>> pairs = derive_key_pairs(bytes(32), points, b"salt")
    >>> [bool((pairs[i, int(choice)] == chosen[i]).all()) for i, choice in enumerate(choices)]
    [True, True]
    """
    if len(sender_point) != ristretto255.POINT_BYTES:
        raise MalformedMessage(
            f"invalid base OT message: {len(sender_point)} bytes, where a point has {ristretto255.POINT_BYTES}"
        )

    scalars = [ristretto255.derive_scalar(subkey(secret, "choice", i)) for i in range(len(choices))]
    b_g = ristretto255.multiply_base(scalars)
    points = np.where(choices[:, None], ristretto255.subtract(_derive_c(salt), b_g), b_g)

    a_g = np.frombuffer(sender_point, np.uint8)[None]
    shared_points = np.concatenate([ristretto255.multiply(b, a_g) for b in scalars])
    return points, _hash_to_keys(shared_points, salt)


def derive_key_pairs(secret: bytes, points: Array, salt: bytes) -> Array:
    """Return the sender's keys (k_0, k_1) for each of the receiver's points, uint8 of shape (n, 2, 32).

    Raises:
        MalformedMessage: a point is invalid.
    """
    a = ristretto255.derive_scalar(secret)
    a_p = ristretto255.multiply(a, points)
    a_c = ristretto255.multiply(a, np.frombuffer(_derive_c(salt), np.uint8)[None]).tobytes()

    keys_0 = _hash_to_keys(a_p, salt)
    keys_1 = _hash_to_keys(ristretto255.subtract(a_c, a_p), salt)
    return np.stack([keys_0, keys_1], axis=1)


def _derive_c(salt: bytes) -> bytes:
    """Hash the salt to the point C."""
    digest = sha512(b"hansa.transfer" + salt).digest()
    return ristretto255.map_to_points(np.frombuffer(digest, np.uint8)[None]).tobytes()


def _hash_to_keys(points: Array, salt: bytes) -> Array:
    """Return the 32-byte key H(salt, index, point) for each point."""
    digests = [
        blake2b(salt + i.to_bytes(4, "little") + point.tobytes(), digest_size=32, person=b"hansa.transfer").digest()
        for i, point in enumerate(points)
    ]
    return np.frombuffer(b"".join(digests), np.uint8).reshape(-1, 32)
