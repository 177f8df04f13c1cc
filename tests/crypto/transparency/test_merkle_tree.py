"""The Merkle tree matches published vectors and a reference implementation, and rejects corrupted proofs."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.crypto import MerkleTree, verify_consistency, verify_inclusion
from hansa.crypto.transparency import merkle_tree
from hansa.errors import AuditError
from tests.crypto.transparency.vectors import ENTRIES, ROOTS

FIRST = "5f083f0a1a33ca076a95279832580db3e0ef4584bdff1f54c8a360f50de3031e"
INCLUSION: dict[tuple[int, int], tuple[str, ...]] = {
    (0, 8): ("96a296d224f285c67bee93c30f8a309157f0daa35dc5b87e410b78630a09cfc7", FIRST,
             "6b47aaf29ee3c2af9af889bc1fb9254dabd31177f16232dd6aab035ca39bf6e4"),
}  # fmt: skip
CONSISTENCY: dict[tuple[int, int], tuple[str, ...]] = {
    (6, 8): ("0ebc5d3437fbe2db158b9f126a1d118e308181031d0a949f8dededebc558ef6a",
             "ca854ea128ed050b41b35ffc1b87b8eb2bde461e9e3b5596ece6b9d5975a0ae0", ROOTS[4]),
    (2, 5): (FIRST, "bc1a0643b12e4d2d7c77918f44e0f4f79a838b6cf9ec5b5c283e1f4d88599e6b"),
}  # fmt: skip


def reference_root(entries: Sequence[bytes]) -> bytes:
    """Compute the Merkle tree hash exactly as RFC 9162, section 2.1.1, defines it."""
    if len(entries) < 2:
        return hashlib.sha256(b"\x00" + entries[0] if entries else b"").digest()
    k = 1
    while 2 * k < len(entries):
        k *= 2
    return hashlib.sha256(b"\x01" + reference_root(entries[:k]) + reference_root(entries[k:])).digest()


def test_matches_published_vectors() -> None:
    tree = MerkleTree(ENTRIES)
    assert [tree.root(size).hex() for size in range(9)] == list(ROOTS)
    for (index, size), expected in INCLUSION.items():
        assert tuple(digest.hex() for digest in tree.inclusion(index, size)) == expected
    for (old, size), expected in CONSISTENCY.items():
        assert tuple(digest.hex() for digest in tree.consistency(old, size)) == expected


def test_appends_interleave_with_reads() -> None:
    tree = MerkleTree()
    for size, entry in enumerate(ENTRIES, 1):
        tree.append(entry)
        assert tree.root().hex() == ROOTS[size]


def test_lazy_hashing_is_reentrant(monkeypatch: pytest.MonkeyPatch) -> None:
    """Inner hashes are computed lazily by the first reader after an append."""
    tree, original_hash = MerkleTree(ENTRIES), merkle_tree._hash_with_prefix

    def interrupted(*args: Any) -> bytes:
        monkeypatch.setattr(merkle_tree, "_hash_with_prefix", original_hash)
        assert tree.root().hex() == ROOTS[8]
        return original_hash(*args)

    monkeypatch.setattr(merkle_tree, "_hash_with_prefix", interrupted)
    assert tree.root().hex() == tree.root().hex() == ROOTS[8]


@given(entries=st.lists(st.binary(max_size=3), min_size=1, max_size=40), data=st.data())
def test_valid_proofs_verify_and_corrupted_ones_fail(entries: list[bytes], data: st.DataObject) -> None:
    tree, count = MerkleTree(entries), len(entries)
    size = data.draw(st.integers(1, count))
    at, old = data.draw(st.integers(0, size - 1)), data.draw(st.integers(1, size))
    root, old_root = reference_root(entries[:size]), reference_root(entries[:old])
    assert (tree.root(size), tree.root(old)) == (root, old_root)
    path, consistency = tree.inclusion(at, size), tree.consistency(old, size)
    verify_inclusion(entries[at], at, size, path, root)
    verify_consistency(old, old_root, size, root, consistency)

    other = hashlib.sha256(b"other").digest()
    for corrupted in ((*path, other), (other, *path), path[:-1] if path else (other,), (b"", *path[1:])):
        with pytest.raises(AuditError):
            verify_inclusion(entries[at], at, size, corrupted, root)
    for index, entry, end, top in ((at, b"four", size, root), (at, entries[at], size, other), (size, entries[at], size, root),
                                   (-1, entries[at], size, root)):  # fmt: skip
        with pytest.raises(AuditError):
            verify_inclusion(entry, index, end, path, top)
    for proof in (
        (*consistency, other),
        (other, *consistency),
        consistency[:-1] if consistency else (other,),
        (other,) * 65,
    ):
        with pytest.raises(AuditError):
            verify_consistency(old, old_root, size, root, proof)
    for before, before_root, end, top in ((old, other, size, root), (old, old_root, size, other), (0, old_root, size, root),
                                          (size + 1, old_root, size, root), (-1, old_root, size, root)):  # fmt: skip
        with pytest.raises(AuditError):
            verify_consistency(before, before_root, end, top, consistency)


def test_inner_node_cannot_pass_for_a_leaf() -> None:
    """Without domain separation, a node's two child hashes would be a leaf of a smaller tree with the same root."""
    tree = MerkleTree([b"a", b"b"])
    halves = tree.tile(0, 0, 2)
    assert MerkleTree([halves]).root() != tree.root()
    with pytest.raises(AuditError):
        verify_inclusion(halves, 0, 1, (), tree.root())


def test_tiles_match_tlog_tiles_layout() -> None:
    entries = [number.to_bytes(2, "big") for number in range(600)]
    tree = MerkleTree(entries)
    assert tree.tile(0, 1) == b"".join(hashlib.sha256(b"\x00" + entry).digest() for entry in entries[256:512])
    assert tree.tile(0, 2, 88)[-32:] == hashlib.sha256(b"\x00" + entries[-1]).digest()
    assert tree.tile(1, 0, 2) == reference_root(entries[:256]) + reference_root(entries[256:512])
    for level, index, width in ((0, 2, 89), (0, 3, 1), (1, 0, 3), (2, 0, 1), (0, 0, 0), (0, 0, 257)):
        with pytest.raises(AuditError, match="no tile"):
            tree.tile(level, index, width)


def test_out_of_range_requests_are_rejected() -> None:
    tree = MerkleTree([b"a"])
    for attempt in (
        lambda: tree.root(2),
        lambda: tree.inclusion(1),
        lambda: tree.inclusion(-1),
        lambda: tree.consistency(2),
    ):
        with pytest.raises(AuditError):
            attempt()
    assert (len(MerkleTree()), tree.consistency(0), tree.consistency(1)) == (0, (), ())
