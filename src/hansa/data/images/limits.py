"""The images that are rejected from their header, whatever their format."""

from __future__ import annotations

from typing import Final

from hansa.errors import DataError

BOMB: Final = "the image is too large to decode, and may be a decompression bomb; save a smaller copy"
VOLUME: Final = "the file is a volume or has several frames; export single slices, or read it in a script"

_MAX_PIXELS: Final = 178_956_970
"""Pillow's default limit. It is repeated here because any library in the process can lift Pillow's."""
_LARGE_PIXELS: Final = 64_000_000
_MAX_PIXELS_PER_BYTE: Final = 100


class InaccessibleImageError(DataError):
    """This machine lacks the codec or the permission to read an image, which may well be sound."""


def require_safe_size(pixels: int, file_bytes: int) -> None:
    """Raise ``DataError`` for an image that is huge, or is large and compressed far more than a photograph can be."""
    is_inflated = pixels > _LARGE_PIXELS and pixels > _MAX_PIXELS_PER_BYTE * file_bytes
    if is_inflated or pixels > _MAX_PIXELS:
        raise DataError(BOMB)
