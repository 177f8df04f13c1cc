"""Append-only Merkle tree with inclusion and consistency proofs, as in Certificate Transparency.

The hashes are SHA-256 with the domain separation of RFC 6962 and RFC 9162, section 2.1::

    leaf   SHA-256(0x00 || entry)
    node   SHA-256(0x01 || left || right)        so a leaf cannot pass for an inner node

The left subtree of a tree of n entries holds the largest power of two below n. The root and the size together commit to
every entry and to their order. This module uses no clock, file or key.

A *complete subtree* has 2^level entries, and starts at a multiple of that number, so it is identified by its level and
its index within that level. Roots and proofs need only the hashes of such subtrees. :class:`MerkleTree` keeps them in
memory, and the functions that take a :data:`Subtree` work on any other store of them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from struct import iter_unpack
from typing import TYPE_CHECKING, Final, TypeAlias, final

from hansa.errors import AuditError

if TYPE_CHECKING:
    from hashlib import _Hash as Hash

HASH_BYTES: Final = 32
"""The size of a hash in bytes."""
MAX_PROOF: Final = 64
"""The maximum number of hashes in a proof, enough for a tree of 2^63 entries."""
TILE_HEIGHT: Final = 8
"""The height of a C2SP ``tlog-tiles`` tile, which is 256 hashes wide."""

_TILE_WIDTH: Final = 1 << TILE_HEIGHT
_PAIR_BYTES: Final = 2 * HASH_BYTES
_LEAF = hashlib.sha256(b"\x00")
_NODE = hashlib.sha256(b"\x01")
"""SHA-256 states that have absorbed the domain prefix; copying one is faster than starting afresh."""


def leaf_hash(entry: bytes) -> bytes:
    """Return the leaf hash of an entry."""
    hasher = _LEAF.copy()
    hasher.update(entry)
    return hasher.digest()


def node_hash(left: bytes, right: bytes) -> bytes:
    """Return the hash of an inner node from its children's hashes."""
    hasher = _NODE.copy()
    hasher.update(left + right)
    return hasher.digest()


@final
class MerkleTree:
    """An append-only Merkle tree that produces inclusion and consistency proofs.

    It stores the hash of every complete subtree, 64 bytes per entry, so a proof does not rehash the entries.

    >>> tree = MerkleTree([b"invited", b"certified"])
    >>> before = tree.root()
    >>> tree.append(b"revoked")
    >>> verify_inclusion(b"revoked", 2, 3, tree.inclusion(2), tree.root())
    >>> verify_consistency(2, before, 3, tree.root(), tree.consistency(2))

    Args:
        entries: the initial entries.

    Reference: RFC 9162, *Certificate Transparency Version 2.0*, section 2.1.
    """

    def __init__(self, entries: Iterable[bytes] = ()) -> None:
        # Level k holds the hashes of the complete subtrees of 2^k entries. Levels above 0 are computed lazily.
        self._levels: list[bytearray] = [bytearray()]
        self._hashed_bytes = 0  # the length of level 0 when the other levels were last brought up to date
        self.extend(entries)

    def __len__(self) -> int:
        return len(self._levels[0]) // HASH_BYTES

    def append(self, entry: bytes) -> None:
        """Append an entry."""
        self._levels[0] += leaf_hash(entry)

    def extend(self, entries: Iterable[bytes]) -> None:
        """Append several entries."""
        self._levels[0] += _hash_with_prefix(_LEAF, zip(entries))  # zip wraps each entry in a tuple

    def _update_levels(self) -> list[bytearray]:
        """Compute any missing inner nodes and return all levels. Concurrent readers may call this."""
        level = 1
        children = self._levels[0]
        leaf_bytes = len(children)
        if leaf_bytes == self._hashed_bytes:
            return self._levels

        while len(children) >= _PAIR_BYTES:
            if level == len(self._levels):
                self._levels.append(bytearray())

            # A parent is half as long as its two children. A last child without a sibling has no parent yet.
            parents = self._levels[level]
            n_pairs = len(children) // _PAIR_BYTES
            computed_bytes = len(parents)
            if computed_bytes < n_pairs * HASH_BYTES:
                new_pairs = iter_unpack(f"{_PAIR_BYTES}s", children[2 * computed_bytes : n_pairs * _PAIR_BYTES])
                # Assigning to a slice, unlike appending, is harmless if another reader has just done the same.
                parents[computed_bytes:] = _hash_with_prefix(_NODE, new_pairs)

            level += 1
            children = parents

        self._hashed_bytes = leaf_bytes
        return self._levels

    def root(self, size: int | None = None) -> bytes:
        """Return the root hash of the first ``size`` entries (default: all); for none, the empty string's hash."""
        return compute_root(self._resolve_size(size), self._subtrees())

    def inclusion(self, index: int, size: int | None = None) -> tuple[bytes, ...]:
        """Return the inclusion proof of entry ``index`` (zero-based) in the tree of the first ``size`` entries.

        Raises:
            AuditError: that tree has no such entry.
        """
        return prove_inclusion(index, self._resolve_size(size), self._subtrees())

    def consistency(self, old: int, size: int | None = None) -> tuple[bytes, ...]:
        """Return the consistency proof from the first ``old`` entries to the first ``size``.

        The proof is empty if the sizes are equal or ``old`` is 0.

        Raises:
            AuditError: ``old`` exceeds ``size``.
        """
        return prove_consistency(old, self._resolve_size(size), self._subtrees())

    def tile(self, level: int, index: int, width: int = 1 << TILE_HEIGHT) -> bytes:
        """Return the ``width`` hashes of a tile, in the format of C2SP ``tlog-tiles``.

        Raises:
            AuditError: the tree is too small to have this tile.
        """
        levels = self._update_levels()
        tree_level = level * TILE_HEIGHT
        row = levels[tree_level] if tree_level < len(levels) else b""

        start = index * _TILE_WIDTH * HASH_BYTES
        hashes = bytes(row[start : start + width * HASH_BYTES])
        if not 0 < width <= _TILE_WIDTH or len(hashes) != width * HASH_BYTES:
            raise AuditError(f"a tree of {len(self)} entries has no tile {index} of level {level} with {width} hashes")

        return hashes

    def _resolve_size(self, size: int | None) -> int:
        """Return the size of the prefix that a caller asks for; None stands for the whole tree."""
        if size is None:
            return len(self)
        if not 0 <= size <= len(self):
            raise AuditError(f"a tree of {len(self)} entries has no prefix of size {size}")
        return size

    def _subtrees(self) -> Subtree:
        """Bring the inner nodes up to date, and return the function that looks them up."""
        levels = self._update_levels()

        def subtree(level: int, index: int) -> bytes:
            offset = index * HASH_BYTES
            return bytes(levels[level][offset : offset + HASH_BYTES])

        return subtree


# Roots and proofs over any store of complete-subtree hashes.

Subtree: TypeAlias = Callable[[int, int], bytes]
"""Maps (level, index) to the hash of the index-th complete subtree of 2^level entries."""


def compute_root(size: int, subtree: Subtree) -> bytes:
    """Return the root of the tree of the first ``size`` entries."""
    remaining = size
    root = b""

    # Each set bit of the size is a complete subtree, or peak. They are folded from the right, where the smallest is.
    while remaining:
        lowest_set_bit = remaining & -remaining
        level = lowest_set_bit.bit_length() - 1
        peak = subtree(level, (remaining >> level) - 1)
        root = node_hash(peak, root) if root else peak
        remaining -= 1 << level

    return root or hashlib.sha256().digest()


def prove_inclusion(index: int, size: int, subtree: Subtree) -> tuple[bytes, ...]:
    """Build an inclusion proof, as :meth:`MerkleTree.inclusion` does.

    Raises:
        AuditError: that tree has no such entry.
    """
    if not 0 <= index < size:
        raise AuditError(f"a tree of {size} entries has no entry at index {index}")
    return tuple(_path(index, size, subtree))


def prove_consistency(old: int, size: int, subtree: Subtree) -> tuple[bytes, ...]:
    """Build a consistency proof, as :meth:`MerkleTree.consistency` does.

    Raises:
        AuditError: ``old`` exceeds ``size``.
    """
    if not 0 <= old <= size:
        raise AuditError(f"no consistency proof from size {old} to size {size}")
    if old in (0, size):
        return ()

    from_root = list(_subproof(old, size, subtree))
    return tuple(reversed(from_root))


def _range_hash(start: int, end: int, subtree: Subtree) -> bytes:
    """Return the hash of the entries from ``start`` to before ``end``, which must be a node of the tree.

    In the RFC's notation, this is MTH(D[start:end]).
    """
    size = end - start
    if _is_power_of_two(size):
        level = size.bit_length() - 1
        return subtree(level, start >> level)

    middle = start + _split_point(size)
    return node_hash(_range_hash(start, middle, subtree), _range_hash(middle, end, subtree))


def _path(index: int, size: int, subtree: Subtree) -> Iterator[bytes]:
    """Yield PATH of RFC 9162, 2.1.3.1: the sibling of each subtree that contains the entry, from the leaf up."""
    for level in range((size - 1).bit_length()):
        ancestor = index >> level
        sibling = ancestor ^ 1  # siblings differ in the last bit of their index
        start = sibling << level
        if start + (1 << level) <= size:
            yield subtree(level, sibling)
        elif start < size:  # the rightmost subtree is incomplete
            yield _range_hash(start, size, subtree)


def _subproof(old: int, end: int, subtree: Subtree) -> Iterator[bytes]:
    """Yield the consistency proof from ``old`` to ``end`` entries, from the root down: SUBPROOF of RFC 9162, 2.1.4.1.

    The range from ``start`` to ``end`` narrows to the subtree that ends where the old tree does. Each step yields the
    hash of the half that it leaves out.
    """
    start = 0
    is_old_root = True  # This is the RFC's flag b: the verifier already knows this subtree's root.
    while old != end:
        middle = start + _split_point(end - start)
        if old <= middle:
            yield _range_hash(middle, end, subtree)
            end = middle
        else:
            yield _range_hash(start, middle, subtree)
            start = middle
            is_old_root = False

    if not is_old_root:
        yield _range_hash(start, end, subtree)


def verify_inclusion(entry: bytes, index: int, size: int, proof: Sequence[bytes], root: bytes) -> None:
    """Verify that ``entry`` is at the zero-based ``index`` of the tree with this size and root.

    Raises:
        AuditError: the proof is invalid.

    Reference: RFC 9162, section 2.1.3.2, where ``node``, ``last_node`` and ``digest`` are fn, sn and r.
    """
    if not 0 <= index < size or len(proof) > MAX_PROOF:
        raise AuditError(f"invalid inclusion proof for index {index} in a tree of size {size}")

    # The loop walks up from the leaf. On the current level, `node` is the index of the entry's ancestor, `last_node`
    # the highest index, and `digest` the ancestor's hash. A node with an odd index is a right child.
    node = index
    last_node = size - 1
    digest = leaf_hash(entry)
    for sibling in _check_hashes(proof):
        if last_node == 0:
            raise AuditError("invalid inclusion proof: too many hashes")

        is_sibling_left = node % 2 == 1 or node == last_node
        if is_sibling_left:
            digest = node_hash(sibling, digest)
            # A last node without a sibling is carried up unchanged, until it is a right child.
            while node % 2 == 0 and node != 0:
                node >>= 1
                last_node >>= 1
        else:
            digest = node_hash(digest, sibling)

        node >>= 1
        last_node >>= 1

    has_reached_root = last_node == 0
    if not has_reached_root or digest != root:
        raise AuditError(f"inclusion proof failed: entry {index} is not in the log of {size} entries with this root")


def verify_consistency(old: int, old_root: bytes, size: int, root: bytes, proof: Sequence[bytes]) -> None:
    """Verify that the tree (``size``, ``root``) is an append-only extension of (``old``, ``old_root``).

    Args:
        old, old_root: the earlier tree head. It needs at least one entry: there is no proof for an empty tree.
        size, root: the later tree head.
        proof: from :meth:`MerkleTree.consistency`.

    Raises:
        AuditError: the proof is invalid.

    Reference: RFC 9162, section 2.1.4.2, where ``old_last``, ``new_last``, ``old_digest`` and ``new_digest`` are fn,
    sn, fr and sr.
    """
    error = AuditError(
        f"consistency proof failed: the log of {size} entries does not extend the one of {old}; "
        "entries were changed or removed"
    )
    if not 0 < old <= size or len(proof) > MAX_PROOF:
        raise error

    if old == size:
        if proof or old_root != root:
            raise error
        return

    if not proof:
        raise error

    # If the old tree is complete, it is a node of the new one. The proof omits it, since the verifier has its hash.
    path = list(_check_hashes(proof))
    if _is_power_of_two(old):
        path.insert(0, old_root)

    # On the current level, `old_last` and `new_last` are the indices of the two trees' last nodes. The path starts at
    # the largest complete subtree that ends the old tree, so the levels on which that node is a right child are skipped.
    old_last = old - 1
    new_last = size - 1
    while old_last % 2 == 1:
        old_last >>= 1
        new_last >>= 1

    # The two digests become the roots of the old and the new tree.
    old_digest = path[0]
    new_digest = path[0]
    for sibling in path[1:]:
        if new_last == 0:
            raise error

        # A sibling on the left belongs to both trees, and one on the right only to the new tree.
        is_sibling_left = old_last % 2 == 1 or old_last == new_last
        if is_sibling_left:
            old_digest = node_hash(sibling, old_digest)
            new_digest = node_hash(sibling, new_digest)
            while old_last % 2 == 0 and old_last != 0:
                old_last >>= 1
                new_last >>= 1
        else:
            new_digest = node_hash(new_digest, sibling)

        old_last >>= 1
        new_last >>= 1

    has_reached_root = new_last == 0
    if not has_reached_root or old_digest != old_root or new_digest != root:
        raise error


def _hash_with_prefix(prefix: Hash, parts: Iterable[tuple[bytes]]) -> bytes:
    """Hash each part after the prefix that ``prefix`` has absorbed, and concatenate the digests.

    Each part is wrapped in a tuple, because ``struct.iter_unpack`` yields them so.
    """
    digests = []
    for (part,) in parts:
        hasher = prefix.copy()
        hasher.update(part)
        digests.append(hasher.digest())

    return b"".join(digests)


def _split_point(size: int) -> int:
    """Return the largest power of two that is smaller than ``size``."""
    return 1 << ((size - 1).bit_length() - 1)


def _is_power_of_two(size: int) -> bool:
    return size & (size - 1) == 0


def _check_hashes(proof: Sequence[bytes]) -> Sequence[bytes]:
    if any(len(digest) != HASH_BYTES for digest in proof):
        raise AuditError(f"malformed proof: every hash must have {HASH_BYTES} bytes")
    return proof
