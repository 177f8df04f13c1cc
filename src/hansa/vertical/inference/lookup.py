"""How the guest of a prediction service finds out whether the hosts have an id, without showing it to those that do not.

This is the unbalanced PSI of :mod:`hansa.vertical.psi.unbalanced`, with a list that follows the host's table:

    guest -> host   r H(x) for each id x, and the digest of the guest's copy of the host's list
    host -> guest   k r H(x), and the list of the tags of k H(y) if that copy is outdated

The scalar k lasts as long as the host's program, and r is fresh in every lookup.
"""

from __future__ import annotations

from functools import cached_property
from hashlib import blake2b
from typing import Final, final

import msgspec
import numpy as np

from hansa.core.party import Party
from hansa.core.protocol import Numbered
from hansa.core.tensor import Array, Tensor
from hansa.errors import MessageError
from hansa.vertical.inference.batch import BATCH
from hansa.vertical.psi import ecdh
from hansa.vertical.psi.byte_rows import argsort_bytes, match_rows

_NO_IDS: Final = np.zeros((0, 16), np.uint8)


class IdLookup(Numbered, frozen=True):
    """The guest's question which of some ids a host has.

    Args:
        points: the blinded ids, uint8 of shape (n, 32).
        version: that of the guest's copy of the host's list; empty if it has none.
    """

    tag = "hansa.id-lookup/1"
    discloses = "how many ids the guest looks up; the blinded ids are pseudorandom"
    content_kind = "sizes"

    points: Tensor
    version: bytes


@final
class TagList(msgspec.Struct, frozen=True):
    """The sorted tags of a host's ids, uint8 of shape (n, 16), and their digest."""

    tags: Tensor
    version: bytes


@final
class IdIndex:
    """Finds rows by the digests of their ids.

    Args:
        id_digests: the digest of each row's id, uint8 of shape (n, 16).
        rows: the rows to find, whose digests are distinct; all by default.
    """

    def __init__(self, id_digests: Array, rows: Array | None = None) -> None:
        rows = np.arange(len(id_digests)) if rows is None else rows
        self._rows = rows[argsort_bytes(id_digests[rows])]
        self.sorted_ids: Array = id_digests[self._rows]

    def find(self, id_digests: Array) -> Array:
        """Return the row of each id, or -1 if there is none."""
        positions, found = match_rows(self.sorted_ids, id_digests)
        rows = np.full(len(id_digests), -1)
        rows[found] = self._rows[positions]
        return rows


@final
class HostList:
    """A host's side of the lookups in one version of its table.

    Args:
        me: the host.
        index: its ids.
        earlier: the same for the previous version, whose tags need not be computed again.
    """

    def __init__(self, me: Party, index: IdIndex, earlier: HostList | None = None) -> None:
        self._salt = me.agreement
        self._secret = me.secret("lookup/key")
        self._ids = index.sorted_ids
        self._tagged_ids: Array = _NO_IDS if earlier is None else earlier._tagged_ids
        self._tags: Array = _NO_IDS if earlier is None else earlier._tags

    def __len__(self) -> int:
        return len(self._ids)

    @cached_property
    def tag_list(self) -> TagList:
        """The list that the guest gets. It costs one scalar multiplication for each id that is new."""
        tags = np.empty((len(self._ids), ecdh.TAG_BYTES), np.uint8)
        earlier_rows, unchanged = match_rows(self._tagged_ids, self._ids)
        tags[unchanged] = self._tags[earlier_rows]
        for batch in ecdh.split_batches(np.delete(np.arange(len(tags)), unchanged)):
            tags[batch] = ecdh.hash_to_tags(self._ids[batch], self._salt, self._secret)
        self._tagged_ids = self._ids
        self._tags = tags

        # Sorted by their pseudorandom values, the tags show nothing of the order of the ids.
        listed = tags[argsort_bytes(tags)]
        return TagList(Tensor(listed), blake2b(listed.tobytes(), digest_size=16).digest())

    def answer(self, lookup: IdLookup) -> tuple[Array, TagList | None]:
        """Return the guest's points under this host's scalar, and the list unless the guest has it."""
        points = ecdh.blind(lookup.points.array, self._secret, last=False)
        return points, None if lookup.version == self.tag_list.version else self.tag_list


def validate_points(points: Tensor, count: int | None = None) -> Array:
    """Return the points of a lookup, or the ``count`` points of its answer, after checking their dtype and shape."""
    has_points = points.dtype == np.uint8 and points.shape[1:] == (ecdh.POINT_BYTES,)
    if not has_points or points.shape[0] > BATCH or count not in (None, points.shape[0]):
        raise MessageError(f"malformed lookup: expected {count or f'up to {BATCH}'} points, got shape {points.shape}")
    return points.array


def find_listed(points: Array, secret: bytes, listed: TagList | None) -> Array:
    """At the guest, return whether each id is in a host's list, given the host's answer to ids blinded by ``secret``.

    Raises:
        MessageError: the host has sent no valid list.
    """
    if listed is None or listed.tags.dtype != np.uint8 or listed.tags.shape[1:] != (ecdh.TAG_BYTES,):
        raise MessageError("malformed lookup: the answer lacks the host's list of tags")

    _, found = match_rows(listed.tags.array, ecdh.unblind_to_tags(points, secret))
    return np.isin(np.arange(len(points)), found)
