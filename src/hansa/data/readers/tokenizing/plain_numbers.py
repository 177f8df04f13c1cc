"""Which columns of a large CSV file are stored as numbers, and their values.

A column is *plain* if each cell is a default missing-value marker, or a number below 1e15 in magnitude without a leading
zero. Any other column may hold codes or long ids, so it is kept as text. The values are those of ``float``.
A table's data version depends on which of its columns are plain, so a change of this rule would void owners' approvals.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from itertools import batched
from typing import Final

import numpy as np

from hansa.core.tensor import Array
from hansa.data.readers.cells.arrow_strings import (
    ArrowStrings,
    concatenate_strings,
    encode_dictionary,
    parse_floats,
    select_strings,
    view_buffers,
)
from hansa.data.readers.value_format import MISSING

_MAX_PLAIN: Final = 1e15
_FIELDS_PER_TILE: Final = 1 << 15
"""How many numbers are parsed in one call: enough to outweigh the call's overhead, and few enough for the CPU cache."""
_LEADING_ZERO: Final = re.compile(r"\n0[^.\n]")
_SCIENTIFIC_ZERO: Final = re.compile(r"0[eE][-+][0-9]{2}")
"""R writes 0e+00 among small numbers. Its zero is not the leading zero of a code."""
_NAN_FOR_MISSING: Final = dict.fromkeys(MISSING, "nan")


def parse_plain_columns(columns: Mapping[int, ArrowStrings]) -> dict[int, Array]:
    """Return the values of the plain ones among columns of equal length, with NaN for missing values."""
    rows = max(map(len, columns.values()), default=0)
    columns_per_tile = max(1, _FIELDS_PER_TILE // max(rows, 1))

    numbers: dict[int, Array | None] = {}
    for tile in batched(columns, columns_per_tile, strict=False):
        values = _parse_plain_fields(concatenate_strings([columns[column] for column in tile]))
        if values is not None:
            numbers.update(zip(tile, values.reshape(len(tile), rows), strict=True))
        elif len(tile) > 1:
            numbers.update((column, _parse_plain_fields(columns[column])) for column in tile)

    return {column: values for column, values in numbers.items() if values is not None}


def _parse_plain_fields(fields: ArrowStrings) -> Array | None:
    is_usual = _find_usual_numbers(fields)
    try:
        values = parse_floats(fields, is_usual)
    except ValueError:
        return None

    if np.fmin.reduce(values, initial=0) <= -_MAX_PLAIN or np.fmax.reduce(values, initial=0) >= _MAX_PLAIN:
        return None
    if is_usual.all():
        return values

    # The other fields are left to float. They are mostly a few markers of missing values, which are parsed once each.
    texts, codes = encode_dictionary(select_strings(fields, ~is_usual))
    numbers = _parse_plain_texts(["0" if _SCIENTIFIC_ZERO.fullmatch(text) else text for text in texts])
    if numbers is None:
        return None

    values[~is_usual] = numbers.take(codes)
    return values


def _find_usual_numbers(fields: ArrowStrings) -> Array:
    """Return the mask of the fields that begin and end like ``-12.5``, without a leading zero.

    PyArrow and ``float`` agree on these. A regular expression would take longer than parsing them.
    """
    octets, offsets = view_buffers(fields)
    if not len(octets):
        return np.zeros(len(fields), bool)

    starts, ends = offsets[:-1], offsets[1:]
    first = octets.take(starts, mode="clip")
    last = octets.take(ends - 1, mode="clip")

    begins_like_number = (first >= ord("-")) & (first <= ord("9"))  # this range includes the point
    ends_with_digit = (last >= ord("0")) & (last <= ord("9"))
    is_usual: Array = (starts < ends) & begins_like_number & ends_with_digit

    zeros = np.flatnonzero(first == ord("0"))
    after_zero = starts.take(zeros) + 1
    has_leading_zero = (after_zero < ends.take(zeros)) & (octets.take(after_zero, mode="clip") != ord("."))
    is_usual[zeros[has_leading_zero]] = False
    return is_usual


def _parse_plain_texts(texts: Sequence[str]) -> Array | None:
    """Parse fields with ``float``, or return None if they are not plain."""
    cells = list(map(str.strip, texts))
    joined = "\n" + "\n".join(cells)
    if "_" in joined or not joined.isascii() or _LEADING_ZERO.search(joined):
        return None

    spellings = map(
        _NAN_FOR_MISSING.get, cells, cells, strict=True
    )  # "nan" for a missing-value marker, and else the cell itself
    try:
        numbers = np.fromiter(map(float, spellings), np.float64, len(cells))
    except ValueError:
        return None

    n_missing = sum(cells[row] in MISSING for row in np.flatnonzero(np.isnan(numbers)).tolist())
    n_small = np.count_nonzero(np.abs(numbers) < _MAX_PLAIN)  # false for NaN
    return numbers if n_small + n_missing == len(numbers) else None
