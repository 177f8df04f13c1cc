"""Proves that the columns which PyArrow's CSV reader has converted to float64 are plain, without their text.

PyArrow rounds as ``float`` does, and ignores the same blanks around a number. It accepts three kinds of cells that
:mod:`hansa.data.readers.tokenizing.plain_numbers` does not. Large magnitudes, and spellings of NaN or infinity, show in
the values. Leading zeros do not, so they are counted in the block's bytes.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from hansa.core.tensor import Array
from hansa.data.readers.tokenizing.plain_numbers import MAX_PLAIN

DELIMITERS: Final = ",;\t|"
"""The delimiters for which the proof holds. None of them can be part of a number."""
_BYTES_PER_TILE: Final = 1 << 17
"""The bytes that are searched together, so that their masks stay in the CPU cache."""


def stack_plain_columns(columns: list[Any]) -> Array | None:
    """Return Arrow's float64 columns as the rows of a matrix, with NaN for nulls; None if a value is not plain."""
    import pyarrow as pa

    joined = pa.concat_arrays(columns)
    validity, buffer = joined.buffers()
    values = np.frombuffer(buffer, np.float64, len(joined))

    # PyArrow stores zero for a null. Both comparisons are false if a value is NaN.
    if not (values.min() > -MAX_PLAIN and values.max() < MAX_PLAIN):
        return None

    if joined.null_count:
        is_null = np.unpackbits(~np.frombuffer(validity, np.uint8), count=len(joined), bitorder="little")
        values = np.require(values, requirements="W")
        values[np.flatnonzero(is_null.view(bool))] = np.nan

    return values.reshape(len(columns), -1)


def count_leading_zeros(octets: Array, delimiter: str, offsets: Array | None = None) -> int:
    """Count the zeros that begin a field or follow a blank or quote, and that a digit or letter follows.

    A block's count is the sum of its columns' counts. It includes each number that is not plain for its leading zero.

    >>> count_leading_zeros(np.frombuffer(b'007,0.5,0,100, 0e1,"08"\\n', np.uint8), ",")
    3

    Args:
        octets: the bytes of a block, or those of a column's fields without anything between them.
        delimiter: one of :data:`DELIMITERS`.
        offsets: for a column, the start of each field and the end of the last.
    """
    is_start = None
    if offsets is not None:
        is_start = np.zeros(len(octets) + 1, bool)
        is_start[offsets] = True
        octets = octets[: offsets[-1]]

    count = 0
    for start in range(0, len(octets) - 1, _BYTES_PER_TILE):
        # The tiles overlap, because a zero is judged by the bytes on both sides.
        first = max(start - 1, 0)
        tile = octets[first : start + _BYTES_PER_TILE + 1]
        is_delimiter = tile == ord(delimiter)

        is_leading = tile[:-1] == ord("0")
        is_leading &= tile[1:] >= ord("0")
        if delimiter > "0":
            is_leading &= ~is_delimiter[1:]

        is_boundary = np.logical_or(is_delimiter, tile <= ord('"'), out=is_delimiter)  # with blanks and line breaks
        if is_start is not None:
            starts = is_start[first : first + len(tile)]
            is_leading &= ~starts[1:]
            is_boundary[:-1] |= starts[1:]

        is_leading[1:] &= is_boundary[:-2]
        count += int(np.count_nonzero(is_leading[start - first :]))

    return count
