"""Vectorized parsing of a column of numbers that have decimal commas, or placeholders such as ``-`` between them.

The general parser in :mod:`hansa.data.readers.detection.number_format` takes microseconds for each distinct cell. But if
all cells are spelled like ``-12,5``, without a unit or a thousands separator, a single *witness* tells what it would decide:
a cell whose mark cannot be a thousands separator, or else any cell with the mark.

The values and formats are those of the general parser, which gets every other column.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

import numpy as np

from hansa.core.tensor import Array
from hansa.data.readers.cells.arrow_strings import (
    build_strings,
    match_strings,
    parse_floats,
    view_buffers,
)
from hansa.data.readers.cells.byte_strings import decode_strings, to_arrow, view_characters
from hansa.data.readers.cells.typed import ByteCells, Mask, match_cells, to_byte_strings
from hansa.data.readers.column_source import ColumnSource, Floats
from hansa.data.readers.detection.evidence import ColumnFormat, split_by_file
from hansa.data.readers.detection.number_format import detect_numbers
from hansa.data.readers.detection.values import Cells
from hansa.errors import DataError

_SPELLING: Final = re.compile(r"-?(0|[1-9]\d*)([.,]\d+)?([eE][-+]?\d+)?", re.ASCII)
_MAY_BE_GROUPED: Final = re.compile(r"-?[1-9]\d{0,2}[.,]\d{3}([eE].*)?")
"""Matches a number such as 1,234, whose mark may also be a thousands separator."""
_SAMPLE_ROWS: Final = 256


def read_numbers(source: ColumnSource) -> tuple[Floats, tuple[ColumnFormat, ...]] | None:
    """Return the numbers with NaN for missing cells, and each file's format; None to use the general parser."""
    value_format = source.format
    has_usual_marks = value_format.decimal in ".," and value_format.thousands in ".,"
    if not has_usual_marks or source.name in value_format.date_columns or not source.may_match(_SPELLING):
        return None

    strings = to_byte_strings(source.values)
    if strings is None:
        return None

    numbers = np.empty(len(strings))
    formats = []
    for file, rows in enumerate(split_by_file(source.origins)):
        has_comma = (view_characters(strings[rows]) == ord(",")).any()
        mark = "," if has_comma else value_format.decimal
        if mark not in value_format.decimal_marks:
            return None

        file_numbers = parse_numbers(strings[rows], mark, source.numeric_markers)
        if file_numbers is None:
            return None

        column_format = _decide_format(source, file, strings[rows], np.isnan(file_numbers), mark)
        if column_format is None:
            return None

        numbers[rows] = file_numbers
        formats.append(column_format)

    return numbers, tuple(formats)


def parse_numbers(strings: Array, mark: str, missing: frozenset[str]) -> Floats | None:
    """Parse byte strings with a decimal mark; None unless each is missing or spelled like ``-12,5`` or ``1,5E-07``.

    >>> parse_numbers(np.array([b"-12,5", b"-", b"1E3"], "S8"), ",", frozenset(["-"])).tolist()
    [-12.5, nan, 1000.0]
    """
    spelling = rf"-?((0|[1-9]\d*)([{mark}]\d+)?([eE][-+]?\d+)?|[{mark}]\d+)"
    texts = to_arrow(strings)
    is_number = match_strings(texts, spelling)
    if not match_cells(ByteCells(strings[~is_number]), missing).all():
        return None

    octets, offsets = view_buffers(texts)
    with_points = octets.tobytes().replace(b",", b".")
    numbers = parse_floats(build_strings(with_points, offsets), is_number)

    # A marker such as -9 has been parsed as a number.
    numeric_markers = frozenset(filter(re.compile(spelling).fullmatch, missing))
    if numeric_markers:
        numbers[match_cells(ByteCells(strings), numeric_markers)] = np.nan
    return numbers


def _decide_format(source: ColumnSource, file: int, strings: Array, absent: Mask, mark: str) -> ColumnFormat | None:
    """Return the format of one file's numbers if ``mark`` is certainly their decimal mark, and else None."""
    value_format = source.format
    if value_format.decimal_marks == (mark,):  # the options leave no choice
        return ColumnFormat()

    # The sample begins at the first number with the mark. Without one, the numbers are integers.
    is_mark = view_characters(strings) == ord(mark)
    is_mark[np.flatnonzero(absent)] = False
    if not is_mark.any():
        return ColumnFormat()

    first_row = int(is_mark.argmax()) // strings.itemsize
    markers = source.numeric_markers
    sample = decode_strings(strings[first_row : first_row + _SAMPLE_ROWS])
    witnesses = [text for text in sample if mark in text and text not in markers]
    if not all(map(_MAY_BE_GROUPED.fullmatch, witnesses)):
        return ColumnFormat(decimal=",") if mark == "," else ColumnFormat()

    # The file's other columns may prove the decimal comma. A doubt about a point may need a warning that quotes a cell.
    if mark == ",":
        cells = Cells(
            name=source.name,
            texts=witnesses[:1],
            file=file,
            evidence=value_format.evidence,
            locate=repr,  # an error is discarded, since the general parser then explains it
            remedy="",
            has_many=True,
        )
        with suppress(DataError):
            reading = detect_numbers(cells, value_format.decimal_marks)
            if reading is not None and reading.format == ColumnFormat(decimal=","):
                return reading.format

    return None
