"""Self-contained inclusion proofs (C2SP ``tlog-proof``), verifiable offline with the log's public key.

A proof holds the entry, its index, the Merkle path to the root, and the signed checkpoint::

    c2sp.org/tlog-proof@v1
    extra eyJuIjo3LCJ0aW1lIjoi...
    index 6
    gSKyXoYZUgZ6jduWYrkDOARinOMGJveXjgMkBTcdPlQ=

    hansa/audit/5f1c09d2a7b34e68
    ...
"""

from __future__ import annotations

import base64
import re
from collections.abc import Sequence
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from hansa.crypto.transparency.merkle_tree import verify_inclusion
from hansa.crypto.transparency.signed_note import Checkpoint, decode_base64, open_checkpoint
from hansa.errors import AuditError

_PROOF_PATTERN: Final = re.compile(
    r"c2sp\.org/tlog-proof@v1\nextra (\S+)\nindex (0|[1-9][0-9]{0,18})\n((?:\S+\n){0,64})\n(.+)", re.DOTALL
)


def write_proof(entry: bytes, index: int, path: Sequence[bytes], note: str) -> str:
    """Format an inclusion proof.

    Args:
        entry: the log entry.
        index: its zero-based index.
        path: from :meth:`~hansa.crypto.transparency.merkle_tree.MerkleTree.inclusion`, for the checkpoint's size.
        note: the signed checkpoint, with any cosignatures.
    """
    hashes = "".join(f"{base64.b64encode(digest).decode()}\n" for digest in path)
    return f"c2sp.org/tlog-proof@v1\nextra {base64.b64encode(entry).decode()}\nindex {index}\n{hashes}\n{note}"


def open_proof(text: str, key: Ed25519PublicKey) -> tuple[bytes, int, Checkpoint]:
    """Verify a proof, and return its entry, index and checkpoint.

    Raises:
        AuditError: the proof is malformed or invalid, or its checkpoint is not signed by this key.
    """
    parsed = _PROOF_PATTERN.fullmatch(text)
    if parsed is None:
        raise AuditError("malformed inclusion proof: expected c2sp.org/tlog-proof@v1 with the entry in its extra line")

    encoded_entry, index_text, path_lines, note = parsed.groups()
    entry = decode_base64(encoded_entry)
    index = int(index_text)
    checkpoint = open_checkpoint(note, key)
    path = [decode_base64(line) for line in path_lines.split()]

    verify_inclusion(entry, index, checkpoint.size, path, checkpoint.root)
    return entry, index, checkpoint
