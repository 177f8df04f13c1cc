"""A party's signed log of hash commitments to the messages that it sent in a run: binding, yet hiding.

An entry is ``SHA-256(salt || message)``. The entries form a Merkle tree, and the party signs a new checkpoint with each
message. Every entry has its own salt, so a checkpoint reveals neither the messages nor whether any was repeated. The
party can open single entries later. Salts are derived from its private key, so it has none to store or lose.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, TypeAlias, final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from hansa.crypto.transparency.merkle_tree import MerkleTree, verify_inclusion
from hansa.crypto.transparency.signed_note import Checkpoint, open_checkpoint, sign_checkpoint
from hansa.errors import AuditError

SALT_BYTES: Final = 32
"""The size of a salt in bytes."""

Content: TypeAlias = bytes | Iterable[bytes | memoryview]
"""A message, whole or in consecutive chunks."""


@final
@dataclass(frozen=True, slots=True)
class Commitment:
    """The opening of a party's commitment to a message, for that message's receiver.

    Args:
        salt: the entry's salt.
        path: the inclusion proof of the entry, which is the last in the checkpoint.
        head: the signed checkpoint of the party's log.
    """

    salt: bytes
    path: tuple[bytes, ...]
    head: str

    def verify(self, message: Content, run: str, party: str, key: Ed25519PublicKey) -> None:
        """Verify that the party committed to this message in this run.

        Raises:
            AuditError: the commitment is for another message, run or party, or is signed by another key.
        """
        head = open_checkpoint(self.head, key)
        if head.origin != format_origin(run, party) or len(self.salt) != SALT_BYTES:
            raise AuditError(f"the commitment does not belong to {party!a} in run {run}")
        verify_inclusion(_commit(self.salt, message), head.size - 1, head.size, self.path, head.root)


@final
class UpdateLog:
    """The commitment log of one party in one run.

    >>> key = Ed25519PrivateKey.generate()
    >>> log = UpdateLog("5f1c09d2a7b34e68", "hospital-a", key)
    >>> commitment = log.append(b"an update")
    >>> commitment.verify(b"an update", "5f1c09d2a7b34e68", "hospital-a", key.public_key())
    >>> log.covered(hash_checkpoint(commitment.head))
    1

    Args:
        run, party: identify the log.
        key: the party's private key, which signs checkpoints and derives salts.
        entries: the entries from before a restart.
    """

    def __init__(self, run: str, party: str, key: Ed25519PrivateKey, entries: Iterable[bytes] = ()) -> None:
        self._origin = format_origin(run, party)
        self._key = key
        self.entries = list(entries)
        self._tree = MerkleTree(self.entries)

    def append(self, message: Content) -> Commitment:
        """Append a message that the party is about to send, and return the commitment for its receiver."""
        index = len(self.entries)
        salt = self.salt(index)
        self.entries.append(_commit(salt, message))
        self._tree.append(self.entries[-1])
        return Commitment(salt, self._tree.inclusion(index), self.head(index + 1))

    def salt(self, index: int) -> bytes:
        """Return the salt that opens an entry."""
        label = f"hansa/update-salt/1\n{self._origin}\n{index}".encode()
        return hmac.digest(self._key.private_bytes_raw(), label, "sha256")

    def head(self, size: int) -> str:
        """Return the signed checkpoint of the first ``size`` entries; the text is deterministic."""
        return sign_checkpoint(Checkpoint(self._origin, size, self._tree.root(size)), self._key)

    def covered(self, hash: str) -> int:
        """Return the size of the checkpoint whose digest is ``hash``, or 0 if this log has none."""
        for size in range(len(self.entries), 0, -1):
            if hash_checkpoint(self.head(size)) == hash:
                return size
        return 0


def format_origin(run: str, party: str) -> str:
    """Return the origin line of a party's log in a run."""
    return f"hansa/updates/{run}/{party}"


def hash_checkpoint(head: str) -> str:
    """Return the digest by which a round record refers to a checkpoint; it is pseudorandom without the checkpoint."""
    return hashlib.sha256(head.encode()).hexdigest()


def _commit(salt: bytes, message: Content) -> bytes:
    chunks = (message,) if isinstance(message, bytes | bytearray | memoryview) else message

    hasher = hashlib.sha256(salt)
    for chunk in chunks:
        hasher.update(chunk)
    return hasher.digest()
