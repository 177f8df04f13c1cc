"""Export an audit log as static C2SP ``tlog-tiles`` files for any web server, and build inclusion proofs for records.

:mod:`hansa.crypto.transparency.tiled_log` defines the file names and reads the export.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from hansa.core.plurals import format_count
from hansa.crypto.transparency.inclusion_proof import write_proof
from hansa.crypto.transparency.merkle_tree import MerkleTree
from hansa.crypto.transparency.signed_note import open_checkpoint
from hansa.crypto.transparency.tiled_log import TILE_WIDTH, tile_path
from hansa.deployment.audit_log.reader import read, signed_note, store_error
from hansa.deployment.identity.files import write_private
from hansa.errors import AuditError


def export(path: Path, folder: Path, signer: Ed25519PublicKey) -> int:
    """Export a log to ``folder``, extending any earlier export there, and return the number of records.

    The checkpoint is written last, so that readers always find every tile that it covers.

    Args:
        path: the log.
        folder: created with owner-only permissions if missing.
        signer: the log's public key.

    Raises:
        AuditError: the log does not match its checkpoint.
        StoreError: the log cannot be read, or the folder cannot be written.
    """
    note, lines, tree = _load_verified(path, signer)
    try:
        for tile, data in _tiles(tree, lines):
            file = folder / "tile" / tile
            if not file.exists():  # a tile never changes
                file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                write_private(file, data)
        write_private(folder / "checkpoint", note.encode(), replace=True)
    except OSError as error:
        raise store_error(folder, error) from error

    return len(tree)


def prove(path: Path, number: int, signer: Ed25519PublicKey) -> str:
    """Return an inclusion proof for the record with this 1-based number.

    Raises:
        AuditError: there is no such record, or the log does not match its checkpoint.
        StoreError: the log cannot be read.
    """
    note, lines, tree = _load_verified(path, signer)
    if not 0 < number <= len(lines):
        raise AuditError(f"no record {number}: {path} has {format_count(len(lines), 'record')}")
    return write_proof(lines[number - 1], number - 1, tree.inclusion(number - 1), note)


def _load_verified(path: Path, signer: Ed25519PublicKey) -> tuple[str, list[bytes], MerkleTree]:
    """Return a log's checkpoint with the records and Merkle tree that it covers; the log may grow concurrently."""
    note = signed_note(path)
    head = open_checkpoint(note, signer)
    lines = [line for _, line in islice(read(path), min(head.size, sys.maxsize))]
    tree = MerkleTree(lines)
    if len(tree) != head.size or tree.root() != head.root:
        raise AuditError(f"{path} does not match its signed checkpoint; see: hansa audit verify")

    return note, lines, tree


def _tiles(tree: MerkleTree, lines: list[bytes]) -> Iterator[tuple[str, bytes]]:
    """Yield the path and content of each tile: the records with a length prefix each, then the hashes of each level."""
    for tile, start, width in _tile_ranges(len(lines)):
        entries = lines[start : start + width]
        yield f"entries/{tile}", b"".join(len(line).to_bytes(2, "big") + line for line in entries)

    level = 0
    n_hashes = len(lines)
    while n_hashes:
        for tile, start, width in _tile_ranges(n_hashes):
            yield f"{level}/{tile}", tree.tile(level, start // TILE_WIDTH, width)
        level += 1
        n_hashes //= TILE_WIDTH


def _tile_ranges(n_hashes: int) -> Iterator[tuple[str, int, int]]:
    """Yield the path, start index and width of each tile for ``n_hashes`` hashes."""
    for start in range(0, n_hashes, TILE_WIDTH):
        width = min(TILE_WIDTH, n_hashes - start)
        yield tile_path(start // TILE_WIDTH, width), start, width
