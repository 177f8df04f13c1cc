"""crypto/log: Merkle tree appends and inclusion proofs for the audit log.

The baseline is bare SHA-256 over the same entries. A tree needs two hashes per entry, so the ratio is at most 0.5.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable

from bench.clock import time_interleaved
from bench.figure import Disagreement, Figure, Figures, Size
from hansa.crypto.transparency.merkle_tree import MerkleTree, verify_inclusion


def measure(size: Size) -> Figures:
    """Time bulk and single appends, and the creation and verification of inclusion proofs."""
    count = size.of(100_000, 100)
    proofs = size.of(2_000, 10)
    entries = [b"%0350d" % number for number in range(count)]  # the size of an outgoing message's audit record
    small = [b"%064d" % number for number in range(count)]
    tree = MerkleTree(entries)
    root = tree.root()
    indices = range(0, count, count // proofs)
    paths = [tree.inclusion(index) for index in indices]
    hashes = sum(len(path) + 1 for path in paths)

    def bare(hashed: list[bytes]) -> None:
        for entry in hashed:
            hashlib.sha256(entry).digest()

    def one_by_one() -> MerkleTree:
        growing_tree = MerkleTree()
        for entry in entries:
            growing_tree.append(entry)
        growing_tree.root()
        return growing_tree

    def prove() -> None:
        for index in indices:
            tree.inclusion(index)

    def check() -> None:
        for index, path in zip(indices, paths, strict=True):
            verify_inclusion(entries[index], index, count, path, root)

    if one_by_one().root() != root:
        raise Disagreement("single appends and bulk append give different roots")

    sides: dict[str, Callable[[], object]] = {
        "bare": lambda: bare(entries),
        "together": lambda: MerkleTree(entries).root(),
        "append": one_by_one,
        "bare, small": lambda: bare(small),
        "small": lambda: MerkleTree(small).root(),
        "prove": prove,
        "check": check,
    }
    seconds = time_interleaved(sides, size.of(9, 1))
    rate = count / seconds["bare"]
    small_rate = count / seconds["bare, small"]

    return [
        Figure("crypto/log", count / seconds["together"], "entries/s", "bare SHA-256", rate),
        Figure("crypto/log/append", count / seconds["append"], "entries/s", "bare SHA-256", rate),
        Figure("crypto/log/small", count / seconds["small"], "entries/s", "bare SHA-256", small_rate),
        Figure("crypto/log/prove", hashes / seconds["prove"], "hashes/s", "bare SHA-256", small_rate),
        Figure("crypto/log/check", hashes / seconds["check"], "hashes/s", "bare SHA-256", small_rate),
    ]
