"""Message digests for the hash chain (trail) by which a replay detects that a program sends other messages than before.

The chain guards against nondeterminism, not against an adversary, so a large frame enters it by its size and CRC-32,
which is several times faster than a hash. Release 0.2.0 hashed every frame with BLAKE2b. A trailing version byte tells
the two kinds of trail apart, so that a program that began under 0.2.0 still recovers.
"""

from __future__ import annotations

import zlib
from hashlib import blake2b
from typing import Final, final

from hansa.core.message import Message, parts

MAX_HASHED_BYTES: Final = 1 << 16
"""The largest frame that is hashed instead of checksummed."""
_DIGEST_BYTES: Final = 16
_VERSION: Final = b"\x02"


@final
class TrailFormat:
    """The format of a worker's trails, which continues that of the ``journaled`` one.

    Attributes:
        head: the journaled head of the hash chain, without the version byte.
    """

    def __init__(self, journaled: bytes) -> None:
        self.head = journaled[:_DIGEST_BYTES]
        self._version = b"" if len(journaled) == _DIGEST_BYTES else _VERSION

    def digest(self, message: Message, frame: bytes | None = None) -> bytes:
        """Return the digest of a message. Passing its ``frame`` saves encoding it again."""
        pieces = parts(message) if frame is None else [frame]
        size = sum(map(len, pieces))
        if self._version and size > MAX_HASHED_BYTES:
            checksum = 0
            for piece in pieces:
                checksum = zlib.crc32(piece, checksum)
            return ((size << 32) | checksum).to_bytes(_DIGEST_BYTES)

        hasher = blake2b(digest_size=_DIGEST_BYTES)
        for piece in pieces:
            hasher.update(piece)

        return hasher.digest()

    def serialize(self, head: bytes) -> bytes:
        """Return the trail to journal for a head of the hash chain."""
        if not head:
            return b""
        return head + self._version
