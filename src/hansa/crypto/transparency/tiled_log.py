"""Client for a tiled transparency log (C2SP ``tlog-tiles``): reads, verifies and proves from static files.

Any web server or directory can hold the files, without the program that writes the log::

    checkpoint                  the signed checkpoint
    tile/<level>/<index>        256 Merkle tree hashes; a level's last tile may be partial: <index>.p/<width>
    tile/entries/<index>        a bundle of 256 entries, each with a two-byte length prefix

The host of the files is untrusted. Every result is verified against the log's signature on the checkpoint.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import lru_cache
from typing import Final, final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from hansa.crypto.transparency.inclusion_proof import write_proof
from hansa.crypto.transparency.merkle_tree import (
    HASH_BYTES,
    TILE_HEIGHT,
    MerkleTree,
    node_hash,
    prove_consistency,
    prove_inclusion,
    verify_consistency,
    verify_inclusion,
)
from hansa.crypto.transparency.signed_note import MAX_NOTE, Checkpoint, open_checkpoint
from hansa.errors import AuditError

TILE_WIDTH: Final = 1 << TILE_HEIGHT
"""The number of hashes in a full tile, and of entries in a full bundle."""
_MAX_BUNDLE: Final = TILE_WIDTH * (2 + 0xFFFF)


def tile_path(index: int, width: int = TILE_WIDTH) -> str:
    """Return the path of a tile within its level.

    >>> tile_path(1234067), tile_path(1, 44)
    ('x001/x234/067', '001.p/44')
    """
    digits = str(index)
    digits = digits.zfill(3 * math.ceil(len(digits) / 3))

    *folders, name = [digits[start : start + 3] for start in range(0, len(digits), 3)]
    path = "".join(f"x{folder}/" for folder in folders) + name
    return path if width == TILE_WIDTH else f"{path}.p/{width}"


@final
class TiledLog:
    """A tiled log, as of the checkpoint that is fetched and verified on construction.

    Args:
        fetch: returns the file at a path, given a limit in bytes.
        key: the log's public key.

    Raises:
        AuditError: the checkpoint is malformed, or not signed by this key.
    """

    def __init__(self, fetch: Callable[[str, int], bytes], key: Ed25519PublicKey) -> None:
        self._fetch = fetch
        self.note = fetch("checkpoint", MAX_NOTE).decode("utf-8", "replace")
        self.head: Checkpoint = open_checkpoint(self.note, key)
        self._tile = lru_cache(maxsize=64)(self._read_tile)

    def entries(self) -> list[bytes]:
        """Return all entries, verified against the checkpoint.

        Raises:
            AuditError: an entry is missing or was modified.
        """
        size = self.head.size
        entries = list[bytes]()
        for start in range(0, size, TILE_WIDTH):
            entries += self._read_bundle(start // TILE_WIDTH)

        if MerkleTree(entries).root() != self.head.root:
            raise AuditError(f"root hash mismatch: the {size} entries differ from the signed ones; some were changed")
        return entries

    def prove(self, index: int) -> str:
        """Return the inclusion proof of the entry at a zero-based index.

        :func:`~hansa.crypto.transparency.inclusion_proof.open_proof` verifies it.

        Raises:
            AuditError: there is no such entry, or the files do not match the checkpoint.
        """
        path = prove_inclusion(index, self.head.size, self._subtree)
        entry = self._read_bundle(index // TILE_WIDTH)[index % TILE_WIDTH]
        verify_inclusion(entry, index, self.head.size, path, self.head.root)
        return write_proof(entry, index, path, self.note)

    def require_continues(self, previous: Checkpoint) -> None:
        """Verify, from a few tiles, that the log is an append-only extension of an earlier checkpoint.

        Raises:
            AuditError: the log was truncated, rewritten or restarted; the two checkpoints are the evidence.
        """
        head = self.head
        if previous.origin != head.origin:
            raise AuditError(f"checkpoint origin mismatch: the log is {head.origin!a}, expected {previous.origin!a}")
        if previous.size > head.size:
            raise AuditError(
                f"the log had {previous.size} entries and has {head.size}: it was truncated, or its end is withheld"
            )

        if previous.size:
            path = prove_consistency(previous.size, head.size, self._subtree)
            verify_consistency(previous.size, previous.root, head.size, head.root, path)

    def _subtree(self, level: int, index: int) -> bytes:
        """Return the hash of a complete subtree, read from its tile or computed from the tile's hashes."""
        # Tiles store every eighth level of the tree. The subtree covers 2^height hashes of the stored level below it.
        tile_level, height = divmod(level, TILE_HEIGHT)
        tile_index, first_hash = divmod(index << height, TILE_WIDTH)
        tile = self._tile(tile_level, tile_index)

        start = first_hash * HASH_BYTES
        end = start + (HASH_BYTES << height)
        row = [tile[offset : offset + HASH_BYTES] for offset in range(start, end, HASH_BYTES)]
        while len(row) > 1:
            row = [node_hash(left, right) for left, right in zip(row[::2], row[1::2], strict=True)]

        return row[0]

    def _read_tile(self, level: int, index: int) -> bytes:
        """Fetch the concatenated hashes of a tile. Only their number is checked here."""
        hashes_in_level = self.head.size >> (level * TILE_HEIGHT)
        width = min(TILE_WIDTH, hashes_in_level - index * TILE_WIDTH)
        path = f"tile/{level}/{tile_path(index, width)}"
        tile = self._fetch(path, TILE_WIDTH * HASH_BYTES)
        if len(tile) != width * HASH_BYTES:
            raise AuditError(f"{path} has {len(tile)} bytes, not {width * HASH_BYTES}")

        return tile

    def _read_bundle(self, index: int) -> list[bytes]:
        """Fetch the entries of a bundle. The caller verifies them against the checkpoint."""
        width = min(TILE_WIDTH, self.head.size - index * TILE_WIDTH)
        path = f"tile/entries/{tile_path(index, width)}"

        bundle = self._fetch(path, _MAX_BUNDLE)
        entries = list[bytes]()
        end = 0
        while end < len(bundle):
            if len(entries) == width:
                raise AuditError(f"{path} has more than {width} entries")
            start = end + 2
            end = start + int.from_bytes(bundle[end:start], "big")
            if end > len(bundle):
                raise AuditError(f"{path} is truncated inside an entry")
            entries.append(bundle[start:end])

        if len(entries) != width:
            raise AuditError(f"{path} has {len(entries)} entries, not {width}")
        return entries
