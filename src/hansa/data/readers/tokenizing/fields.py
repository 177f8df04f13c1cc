"""Splits a block of CSV rows into columns of text with PyArrow.

PyArrow converts nothing, because it would read the code 007 as 7, and the options decide what a missing value is.
"""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import numpy as np

from hansa.core.tensor import Array
from hansa.data.readers import limits
from hansa.data.readers.cells.arrow_strings import (
    ArrowStrings,
    compute,
    convert_strings,
    measure_longest,
    select_strings,
    strip_strings,
    view_buffers,
)
from hansa.data.readers.tokenizing.text import CsvBody
from hansa.errors import DataError

_UNIT_SEPARATOR: Final = "\x1f"
_LINE_BREAK: Final = r"\r\n|\r|\n"


class RaggedRow(NamedTuple):
    """A row whose number of fields differs from the table's. ``used_fields`` does not count trailing blank ones."""

    line: int
    fields: int
    used_fields: int


class Fields(NamedTuple):
    """The rows of a block that are not blank. Lines are counted from 1 at the block's start.

    Args:
        columns: the fields, without quotes but with their white space. A ragged row is padded or cut.
        row_lines: the line on which each row ends.
        n_lines: the block's number of lines.
        ragged: the rows of another width.
    """

    columns: list[ArrowStrings]
    row_lines: Array
    n_lines: int
    ragged: list[RaggedRow]


def split_block(block: str, body: CsvBody) -> Fields:
    """Split a block of :func:`~hansa.data.readers.tokenizing.text.iter_blocks`.

    Raises:
        DataError: a field exceeds the limit.
    """
    import pyarrow as pa

    delimiter = body.delimiter
    if delimiter == " " or not delimiter.isascii():
        block = _replace_delimiter(block, body)
        delimiter = _UNIT_SEPARATOR

    ragged_cells: dict[int, list[str]] = {}
    try:
        columns = _parse(block, delimiter, body.width)
    except pa.ArrowInvalid:
        columns, ragged_cells = _parse_ragged(block, delimiter, body.width)
    _check_field_length(columns, body)

    # PyArrow keeps empty lines as rows, so only a line break within quotes separates a row's line from its index.
    lines_per_row = np.ones(len(columns[0]), np.int64)
    if '"' in block:
        lines_per_row += sum(map(_count_line_breaks, columns))
        for row, cells in ragged_cells.items():
            lines_per_row[row] += sum(len(re.findall(_LINE_BREAK, text)) for text in cells[body.width :])
    row_lines = lines_per_row.cumsum()

    is_blank = _find_blank_rows(columns)
    ragged = []
    for row, cells in ragged_cells.items():
        used_fields = max((index + 1 for index, text in enumerate(cells) if text.strip()), default=0)
        if used_fields:
            is_blank[row] = False
            ragged.append(RaggedRow(int(row_lines[row]), len(cells), used_fields))

    if is_blank.any():
        columns = [select_strings(column, ~is_blank) for column in columns]
    return Fields(columns, row_lines[~is_blank], int(row_lines[-1]), ragged)


def _replace_delimiter(block: str, body: CsvBody) -> str:
    """Put the unit separator between the fields, because PyArrow takes only a single ASCII character as the delimiter."""
    delimiter = re.escape(body.delimiter)
    if body.delimiter == " ":
        block = "".join(line.strip() + "\n" for line in io.StringIO(block, newline=""))
        delimiter = "[ \t]+"

    parts = re.split(f"({body.quoted_field})", block)
    parts[::2] = [re.sub(delimiter, _UNIT_SEPARATOR, unquoted) for unquoted in parts[::2]]
    return "".join(parts)


def _parse(block: str, delimiter: str, width: int, on_ragged: Callable[[Any], str] | None = None) -> list[ArrowStrings]:
    """Return a block's columns, or raise ``ArrowInvalid`` if a row has another width and ``on_ragged`` is None."""
    import pyarrow as pa
    from pyarrow.csv import ConvertOptions, ParseOptions, ReadOptions, open_csv

    # PyArrow's I/O thread may be the last to hold the input. It gets a copy, because releasing a Python object would need
    # the GIL, which aborts an interpreter that is exiting. The copy begins with a row of its own, so that PyArrow always has
    # one to return, and takes no character of the block for a byte-order mark.
    parts = [(delimiter * (width - 1) + "\n").encode(), block.encode(), b"" if block.endswith("\n") else b"\n"]
    buffer = pa.allocate_buffer(sum(map(len, parts)))
    pa.FixedSizeBufferWriter(buffer).writelines(parts)

    # Unlike read_csv, open_csv leaves the process's signal handlers alone.
    names = list(map(str, range(width)))
    reader = open_csv(
        pa.BufferReader(buffer),
        ReadOptions(column_names=names, use_threads=False, block_size=buffer.size),
        ParseOptions(
            delimiter=delimiter, newlines_in_values=True, ignore_empty_lines=False, invalid_row_handler=on_ragged
        ),
        ConvertOptions(column_types=dict.fromkeys(names, pa.large_string()), check_utf8=False),
    )
    return list(reader.read_next_batch().slice(1).columns)


def _parse_ragged(block: str, delimiter: str, width: int) -> tuple[list[ArrowStrings], dict[int, list[str]]]:
    """Return a block's columns with its ragged rows padded or cut, and the cells of those rows by their index."""
    texts_by_width: dict[int, dict[int, str]] = {}

    def set_aside(row: Any) -> str:
        index = row.number - 2  # PyArrow counts from 1, and includes the row that _parse adds
        texts_by_width.setdefault(row.actual_columns, {})[index] = row.text
        return "skip"

    regular_rows = iter(_to_rows(_parse(block, delimiter, width, set_aside)))
    ragged: dict[int, list[str]] = {}
    for other_width, texts in texts_by_width.items():
        rows = _to_rows(_parse("\n".join(texts.values()), delimiter, other_width))
        ragged.update(zip(texts, rows, strict=True))

    all_rows: list[list[str]] = []
    for index in sorted(ragged):
        all_rows += [next(regular_rows) for _ in range(index - len(all_rows))]
        all_rows.append(ragged[index][:width] + [""] * (width - len(ragged[index])))
    all_rows += regular_rows

    return list(map(convert_strings, zip(*all_rows, strict=True))), ragged


def _to_rows(columns: Sequence[ArrowStrings]) -> list[list[str]]:
    return list(map(list, zip(*(column.to_pylist() for column in columns), strict=True)))


def _check_field_length(columns: Sequence[ArrowStrings], body: CsvBody) -> None:
    limit = limits.get_max_field_length()
    offset_bytes = 8 * len(columns[0])

    # A field has at most as many characters as its column has bytes, which are faster to count.
    for column in columns:
        may_be_long = column.nbytes - offset_bytes > limit and measure_longest(column) > limit
        if may_be_long and max(map(len, column.to_pylist())) > limit:
            raise DataError(
                f"{body.path} has a field of more than the field limit of {limit:,} characters; shorten it, or raise "
                "the environment variable HANSA_MAX_FIELD_LENGTH"
            )


def _count_line_breaks(column: ArrowStrings) -> Array | int:
    """Return the number of line breaks in each field; a single 0 if the column has none."""
    *_, buffer = column.buffers()
    octets = bytes(buffer)
    if b"\n" not in octets and b"\r" not in octets:
        return 0

    counts = compute("count_substring_regex", column, _LINE_BREAK)
    return np.frombuffer(counts.buffers()[1], np.int64, len(column))


def _find_blank_rows(columns: Sequence[ArrowStrings]) -> Array:
    """Return the mask of the rows that hold only white space. The first column usually shows that there is none."""
    is_blank = np.ones(len(columns[0]), bool)
    for column in columns:
        _, offsets = view_buffers(strip_strings(column))
        is_blank &= offsets[1:] == offsets[:-1]
        if not is_blank.any():
            break

    return is_blank
