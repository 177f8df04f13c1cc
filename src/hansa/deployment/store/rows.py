"""The decoding of a MessagePack value that a row holds. SQLite has no checksums, so the value may be damaged."""

from __future__ import annotations

from pathlib import Path

import msgspec

from hansa.deployment.store.backends.sqlite import DAMAGE_REMEDY
from hansa.errors import StoreError


def decode_value[T](encoded: bytes, kind: type[T], database: str | Path) -> T:
    """Decode a value that was read from ``database``.

    Raises:
        StoreError: the value is damaged.
    """
    try:
        return msgspec.msgpack.decode(encoded, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, TypeError) as error:  # a flipped bit can also change a cell's type
        raise StoreError(f"{database} is damaged (a row cannot be decoded: {error}); {DAMAGE_REMEDY}") from None
