"""The messages of ECDH-PSI, and those with which all PSI methods choose a method and share the result."""

from __future__ import annotations

from typing import Final

from hansa.core.message import Message
from hansa.core.tensor import Tensor

MATCHING: Final = "blinded IDs, which show how many each site has, and can show which they have in common"
"""How an owner's review names the messages with which any method of PSI compares IDs."""


class Blinded(Message, frozen=True):
    """One batch of a party's hashed ids, multiplied by the secret scalar of every party that they have passed.

    Args:
        owner: the party whose ids these are; empty in a host's offer of X25519, which has no points.
        part, parts: the batch number, from 0, and the number of batches.
        points: uint8 of shape (n, 32), or tags of shape (n, 16) once all parties have multiplied them.
    """

    tag = "hansa.blinded/1"
    discloses = "how many ids a party has; the blinded ids are pseudorandom"
    content_kind = "sizes"
    plain_contents = (MATCHING,)

    owner: str
    part: int
    parts: int
    points: Tensor


class BlindedX25519(Blinded, frozen=True):
    """Like :class:`Blinded`, with Curve25519 u-coordinates in place of ristretto255 elements."""

    tag = "hansa.blinded-x25519/1"
    discloses = "how many ids a party has; the blinded ids are pseudorandom"
    content_kind = "sizes"
    plain_contents = (MATCHING,)


class Common(Message, frozen=True):
    """The size of the intersection."""

    tag = "hansa.common/1"
    discloses = "the size of the intersection"
    content_kind = "sizes"
    plain_contents = (MATCHING,)

    count: int


class Places(Message, frozen=True):
    """The positions of the intersection in a list that the receiver sent or forwarded.

    Args:
        owner: the party whose list it is.
        places: int64 of shape (common,).
    """

    tag = "hansa.places/1"
    discloses = "the positions of the intersection in a shuffled list; to the list's owner, the intersection itself"
    content_kind = "overlap"
    plain_contents = (MATCHING,)

    owner: str
    places: Tensor


class ListSize(Message, frozen=True):
    """The number of a party's distinct ids, from which two parties choose the PSI method."""

    tag = "hansa.list-size/1"
    discloses = "how many ids a party has"
    content_kind = "sizes"
    plain_contents = (MATCHING,)

    ids: int
