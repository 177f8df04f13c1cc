"""PyArrow's kernels for arrays of strings without nulls, with results in NumPy.

``pyarrow.array`` and ``to_numpy`` import pandas wherever it is installed, which takes longer than reading most files.
Arrays are therefore converted by their buffers.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, TypeAlias

import numpy as np

from hansa.core.tensor import Array

ArrowStrings: TypeAlias = Any
"""A ``pyarrow.LargeStringArray``. PyArrow has no type annotations."""
_WHITE_SPACE: Final = "".join(filter(str.isspace, map(chr, range(0x3001))))
"""What ``str.strip`` removes. The last such character is the ideographic space, U+3000."""


def compute(kernel: str, *arguments: Any, **options: Any) -> Any:
    """Call a function of ``pyarrow.compute``, which is imported on first use."""
    import pyarrow.compute as pc

    return getattr(pc, kernel)(*arguments, **options)


def build_strings(octets: Array | bytes, offsets: Array) -> ArrowStrings:
    """Return the strings ``octets[offsets[i] : offsets[i + 1]]``, without copying them. The offsets are int64."""
    import pyarrow as pa

    return pa.LargeStringArray.from_buffers(len(offsets) - 1, pa.py_buffer(offsets), pa.py_buffer(octets))


def convert_strings(texts: Sequence[str]) -> ArrowStrings:
    """Return Python's strings as an Arrow array."""
    encoded = [text.encode() for text in texts]
    return build_strings(b"".join(encoded), np.cumsum([0, *map(len, encoded)], dtype=np.int64))


def strip_strings(texts: ArrowStrings) -> ArrowStrings:
    """Return the strings without the white space at their ends."""
    octets, _ = view_buffers(texts)
    may_have_spaces = octets.view(np.int8).min(initial=127) <= ord(" ")  # the bytes beyond ASCII are negative
    return compute("utf8_trim", texts, _WHITE_SPACE) if may_have_spaces else texts


def concatenate_strings(parts: list[ArrowStrings]) -> ArrowStrings:
    """Return the strings of one or more arrays as a single array."""
    import pyarrow as pa

    return parts[0] if len(parts) == 1 else pa.concat_arrays(parts)


def view_buffers(texts: ArrowStrings) -> tuple[Array, Array]:
    """Return the bytes and the offsets, as :func:`build_strings` takes them."""
    _, offsets, octets = texts.buffers()
    return np.frombuffer(octets, np.uint8), np.frombuffer(offsets, np.int64, len(texts) + 1, 8 * texts.offset)


def measure_longest(texts: ArrowStrings) -> int:
    """Return the length of the longest string in bytes."""
    _, offsets = view_buffers(texts)
    return int((offsets[1:] - offsets[:-1]).max(initial=0))


def select_strings(texts: ArrowStrings, mask: Array) -> ArrowStrings:
    """Return the strings for which the mask is true."""
    import pyarrow as pa

    bits = pa.py_buffer(np.packbits(mask, bitorder="little"))
    return compute("filter", texts, pa.Array.from_buffers(pa.bool_(), len(mask), [None, bits]))


def match_strings(texts: ArrowStrings, pattern: str) -> Array:
    """Return the mask of the strings that a regular expression matches in full."""
    matches = compute("match_substring_regex", texts, f"^(?:{pattern})$")
    return np.frombuffer(compute("cast", matches, "uint8").buffers()[1], bool, len(texts))


def encode_dictionary(texts: ArrowStrings) -> tuple[list[str], Array]:
    """Return the distinct strings in the order of their first rows, and each row's index into them."""
    encoded = compute("dictionary_encode", texts)
    return encoded.dictionary.to_pylist(), np.frombuffer(encoded.indices.buffers()[1], np.int32, len(texts))


def parse_floats(texts: ArrowStrings, mask: Array) -> Array:
    """Parse the strings for which the mask is true, with the same bits as ``float``. The others become NaN.

    Raises:
        ValueError: one of them is not a number.
    """
    import pyarrow as pa

    # The cast skips nulls.
    _, offsets, octets = texts.buffers()
    validity = pa.py_buffer(np.packbits(mask, bitorder="little"))
    masked = pa.LargeStringArray.from_buffers(len(texts), offsets[8 * texts.offset :], octets, validity)

    # Integers are parsed in half the time, and float64 holds those of 15 digits exactly.
    characters, _ = view_buffers(texts)
    are_digits = characters.min(initial=255) >= ord("0") and characters.max(initial=0) <= ord("9")
    dtype = "int64" if are_digits and measure_longest(texts) <= 15 else "float64"

    parsed = compute("cast", masked, dtype)
    numbers = np.require(np.frombuffer(parsed.buffers()[1], dtype, len(texts)), np.float64, "W")
    numbers[np.flatnonzero(~mask)] = np.nan
    return numbers
