"""Operations on *byte strings*: NumPy arrays of UTF-8 text, padded with NUL to a multiple of eight bytes.

Such an array can be viewed as a matrix of characters or of 64-bit words, so a column is compared, grouped and parsed
without a Python object for each cell. The text itself never contains NUL.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from hansa.core.tensor import Array
from hansa.data.readers.cells.arrow_strings import (
    ArrowStrings,
    build_strings,
    compute,
    measure_longest,
    view_buffers,
)

MAX_BYTES: Final = 64
"""The longest text that is stored in this way. Every cell takes as much memory as the column's longest."""


def round_up_to_words(length: int) -> int:
    """Return the item size that holds ``length`` bytes."""
    return max(-(-length // 8), 1) * 8


def encode_strings(texts: Sequence[str]) -> Array | None:
    """Return texts as byte strings, or None if one is too long or cannot be represented."""
    try:
        encoded = "\0".join(texts).encode().split(b"\0")
    except UnicodeEncodeError:  # a lone surrogate
        return None

    longest = max(map(len, encoded))
    if len(encoded) != len(texts) or longest > MAX_BYTES:
        return None
    return np.array(encoded, f"S{round_up_to_words(longest)}")


def decode_strings(strings: Array) -> list[str]:
    """Invert :func:`encode_strings`. Splitting one string is several times faster than decoding each."""
    if not len(strings):
        return []
    return b"\0".join(strings.tolist()).decode().split("\0")


def view_characters(strings: Array) -> Array:
    """View byte strings as a matrix of bytes, with one row for each string."""
    return strings.view(np.uint8).reshape(len(strings), strings.itemsize)


def view_words(strings: Array) -> Array:
    """View byte strings as a matrix of 64-bit words, with one row for each string."""
    return strings.view(np.uint64).reshape(len(strings), strings.itemsize // 8)


def to_arrow(strings: Array) -> ArrowStrings:
    """Return byte strings as an Arrow array, without their padding.

    >>> from_arrow(to_arrow(np.array([b"west", b""], "S16")))
    array([b'west', b''], dtype='|S8')
    """
    offsets = np.arange(0, strings.nbytes + 1, strings.itemsize, dtype=np.int64)
    return compute("ascii_rtrim", build_strings(np.ascontiguousarray(strings), offsets), "\0")


def from_arrow(texts: ArrowStrings) -> Array:
    """Invert :func:`to_arrow`."""
    longest = measure_longest(texts)
    size = round_up_to_words(longest)

    octets, offsets = view_buffers(texts)
    if longest and offsets[-1] - offsets[0] == longest * len(texts):  # all have one length, as dates do
        return octets[offsets[0] : offsets[-1]].view(f"S{longest}").astype(f"S{size}")

    octets, _ = view_buffers(compute("ascii_rpad", texts, size, "\0"))  # this kernel counts bytes, not characters
    return np.frombuffer(octets, f"S{size}", len(texts))
