"""Pedersen vector commitments over secp256k1: 33 bytes, hiding, binding and additively homomorphic.

    Com(x; r) = r G + sum_i x_i H_i

The generators H_i are hashed to the curve, so no party knows a discrete-logarithm relation between them.

*Guarantees*: with a uniform blinding factor r, a commitment is independent of x. Opening it to a second vector is as
hard as computing a discrete logarithm in secp256k1.

Reference: Pedersen, "Non-Interactive and Information-Theoretic Secure Verifiable Secret Sharing", CRYPTO 1991, extended
to vectors.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from types import ModuleType
from typing import Any, Final, TypeAlias

from hansa.errors import MalformedMessage, MissingExtra

Points: TypeAlias = Sequence[Any]
"""Points in the library's parsed form, so that they are decoded only once."""

ORDER: Final = 2**256 - 432420386565659656852420866394968145599
"""The group order; scalars are taken modulo it."""
POINT_BYTES: Final = 33
"""The size of a commitment (a compressed point) in bytes."""


def commitment(bases: Points, scalars: Sequence[int], blind: int) -> bytes:
    """Return Com(scalars; blind).

    >>> bases = generators("example", 2)
    >>> a, b = commitment(bases, [1, -2], blind=5), commitment(bases, [3, 4], blind=-7)
    >>> combine_commitments([a, b], [1, 1]) == commitment(bases, [4, 2], blind=-2)
    True

    Args:
        bases: one generator per scalar.
        scalars: the integers to commit to.
        blind: the secret blinding factor.
    """
    return _group().multi_scalar_mul(bases, scalars, blind)


def combine_commitments(points: Sequence[bytes], weights: Sequence[int]) -> bytes:
    """Return the linear combination of commitments with public weights.

    Raises:
        MalformedMessage: a commitment is not a valid point.
    """
    return _group().multi_scalar_mul(list(map(_group().read_point, points)), weights)


def is_commitment(encoded: bytes) -> bool:
    """Return whether the bytes encode a point other than the identity."""
    try:
        _group().read_point(encoded)
    except MalformedMessage:
        return False
    return True


@lru_cache(maxsize=8)
def generators(purpose: str, count: int) -> Points:
    """Return ``count`` independent generators, domain-separated by ``purpose``."""
    return _group().hash_to_points(f"hansa/pedersen/2/{purpose}/".encode(), count)


def _group() -> ModuleType:
    try:
        from hansa.crypto.primitives import secp256k1
    except ImportError:
        raise MissingExtra("a commitment to a vector", "site") from None
    return secp256k1
