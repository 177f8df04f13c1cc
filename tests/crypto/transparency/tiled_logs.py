"""Builds the files of a signed, tiled transparency log."""

from __future__ import annotations

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from hansa.crypto.transparency.merkle_tree import MerkleTree
from hansa.crypto.transparency.signed_note import Checkpoint, sign_checkpoint
from hansa.crypto.transparency.tiled_log import tile_path

KEY, OTHER = (Ed25519PrivateKey.from_private_bytes(bytes([n]) * 32) for n in (1, 2))
PUBLIC = KEY.public_key()
Files = dict[str, bytes]


def build_log(entries: list[bytes], key: Ed25519PrivateKey = KEY, origin: str = "hearts") -> Files:
    """Build the files of a log from its Merkle tree, as C2SP tlog-tiles specifies."""
    tree = MerkleTree(entries)
    log_files = {"checkpoint": sign_checkpoint(Checkpoint(origin, len(entries), tree.root()), key).encode()}
    level, count = 0, len(entries)
    while count:
        for index in range(-(-count // 256)):
            width = min(256, count - 256 * index)
            log_files[f"tile/{level}/{tile_path(index, width)}"] = tree.tile(level, index, width)
            if not level:
                bundle = entries[256 * index : 256 * index + width]
                log_files[f"tile/entries/{tile_path(index, width)}"] = b"".join(
                    len(entry).to_bytes(2, "big") + entry for entry in bundle
                )
        level, count = level + 1, count // 256
    return log_files
