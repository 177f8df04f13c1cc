"""Message digests for the hash chain (trail) by which a replay detects that a program sends other messages than before.

The chain guards against nondeterminism, not against an adversary, so a large frame enters it by its size and CRC-32,
which is several times faster than a hash.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

from hansa.core.message import Message, stream_parts

MAX_HASHED_BYTES: Final = 1 << 16
"""The largest frame that is hashed instead of checksummed."""
_DIGEST_BYTES: Final = 16


def digest_message(message: Message) -> bytes:
    """Return the digest of a message."""
    return digest_frame(*stream_parts(message))


def digest_frame(size: int, pieces: Iterable[bytes | memoryview]) -> bytes:
    """Return the digest of a message from the consecutive pieces of its frame, which has ``size`` bytes."""
    if size > MAX_HASHED_BYTES:
        checksum = 0
        for piece in pieces:
            checksum = zlib.crc32(piece, checksum)
        return ((size << 32) | checksum).to_bytes(_DIGEST_BYTES)

    hasher = blake2b(digest_size=_DIGEST_BYTES)
    for piece in pieces:
        hasher.update(piece)

    return hasher.digest()
