"""Splits one block of complete CSV lines into the fields that :mod:`csv` would give, and parses its plain numbers.

PyArrow splits a block if each line is one row and the quoting is regular. :mod:`csv` itself handles the other blocks,
because PyArrow reports no line numbers, and accepts invalid quoting such as ``"1"2``.
"""

from __future__ import annotations

import codecs
import csv
import io
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, NamedTuple, final

import numpy as np

from hansa.core.tensor import Array
from hansa.data.readers.cells.arrow_strings import (
    ArrowStrings,
    build_strings,
    compute,
    measure_longest,
)
from hansa.data.readers.tokenizing.plain_numbers import parse_plain_columns

_FIELDS_PER_TILE: Final = 1 << 15
"""The numbers that are parsed together: enough to outweigh the cost of the calls, and few enough for the CPU cache."""


class IrregularCsv(Exception):
    """The file needs the reference parser, which either reads it or explains what is wrong."""


class Block(NamedTuple):
    """The requested columns of a block, by their indices.

    Args:
        numbers: float64 values with NaN for missing ones. A column that is not plain is left out.
        texts: the fields of the text columns, without quotes but with their white space.
        row_lines: the 1-based line on which each row ends.
        n_lines: the number of lines.
    """

    numbers: dict[int, Array]
    texts: dict[int, ArrowStrings]
    row_lines: Array
    n_lines: int


@final
@dataclass(frozen=True)
class Tokenizer:
    """Tokenizes the blocks of one file. A block is UTF-8 text without NUL, whose lines end with LF or CRLF.

    Args:
        delimiter: an ASCII character.
        width: the number of fields in each row, at least 2.
    """

    delimiter: str
    width: int

    def tokenize(self, data: bytes, numeric: Collection[int], textual: Collection[int]) -> Block:
        """Read some columns of a block as numbers, and some as text.

        Raises:
            IrregularCsv: a row has another width, or the quoting is invalid.
        """
        if _has_lone_carriage_return(data):
            raise IrregularCsv

        line_ends = np.flatnonzero(np.frombuffer(data, np.uint8) == ord("\n"))
        n_lines = len(line_ends)
        row_lines = np.arange(1, n_lines + 1)
        columns = self._split_with_arrow(data, line_ends, sorted({*numeric, *textual}))
        if columns is None:
            columns, row_lines = self._split_with_csv(data)

        texts = {column: columns[column] for column in textual}
        return Block(_read_numbers(columns, list(numeric), len(row_lines)), texts, row_lines, n_lines)

    @cached_property
    def _arrow_options(self) -> tuple[Any, Any, Any]:
        """The options under which PyArrow returns every field as it is spelled."""
        import pyarrow as pa
        from pyarrow.csv import ConvertOptions, ParseOptions, ReadOptions

        names = list(map(str, range(self.width)))
        return (
            ReadOptions(column_names=names, use_threads=False),
            ParseOptions(delimiter=self.delimiter),
            ConvertOptions(column_types=dict.fromkeys(names, pa.large_string()), null_values=[], check_utf8=False),
        )

    def _split_with_arrow(self, data: bytes, line_ends: Array, wanted: Sequence[int]) -> dict[int, ArrowStrings] | None:
        """Return at least the wanted columns, or None unless each line is a row that :mod:`csv` would split alike."""
        import pyarrow as pa
        from pyarrow.csv import open_csv

        # PyArrow would remove a byte-order mark, although the block is not the start of the file.
        if data.startswith(codecs.BOM_UTF8) or not _has_regular_quotes(data, self.delimiter):
            return None

        # PyArrow's I/O thread may be the last to hold the input. It gets a copy, because releasing a Python object
        # would need the GIL, which aborts an interpreter that is exiting.
        buffer = pa.allocate_buffer(len(data))
        pa.FixedSizeBufferWriter(buffer).write(data)

        # Only a long line can have a long field, and lines are faster to measure.
        limit = csv.field_size_limit()
        has_long_line = np.diff(line_ends).max(initial=line_ends[0]) > limit
        if has_long_line or not wanted:
            wanted = range(self.width)

        # Unlike read_csv, open_csv leaves the process's signal handlers alone. It briefly reserves the block's size for
        # each column, which PyArrow's default allocator handles well, but which would fragment glibc's heap.
        read_options, parse_options, convert_options = self._arrow_options
        read_options.block_size = len(data)
        convert_options.include_columns = list(map(str, wanted))
        try:
            reader = open_csv(pa.BufferReader(buffer), read_options, parse_options, convert_options)
            columns: list[ArrowStrings] = reader.read_next_batch().columns
        except (pa.ArrowInvalid, StopIteration):
            return None

        if len(columns[0]) != len(line_ends) or (has_long_line and max(map(measure_longest, columns)) > limit):
            return None
        return dict(zip(wanted, columns, strict=True))

    def _split_with_csv(self, data: bytes) -> tuple[dict[int, ArrowStrings], Array]:
        """Return the fields of each column, and the line on which each row ends."""
        reader = csv.reader(io.StringIO(data.decode(), newline=""), delimiter=self.delimiter, strict=True)
        fields: list[str] = []
        row_lines: list[int] = []
        try:
            for row in reader:
                if len(row) == self.width:
                    fields += row
                    row_lines.append(reader.line_num)
                elif "".join(row).strip():  # a blank line is skipped
                    raise IrregularCsv
        except csv.Error:
            raise IrregularCsv from None

        columns = {column: _convert_fields(fields[column :: self.width]) for column in range(self.width)}
        return columns, np.array(row_lines, np.int64)


def _read_numbers(columns: Mapping[int, ArrowStrings], numeric: Sequence[int], rows: int) -> dict[int, Array]:
    """Return the values of those of the ``numeric`` columns that are plain."""
    columns_per_tile = max(1, round(_FIELDS_PER_TILE / max(rows, 1)))

    numbers: dict[int, Array] = {}
    for start in range(0, len(numeric), columns_per_tile):
        tile = numeric[start : start + columns_per_tile]
        parsed = parse_plain_columns([columns[column] for column in tile])
        numbers |= {column: values for column, values in zip(tile, parsed, strict=True) if values is not None}

    return numbers


def _convert_fields(fields: Sequence[str]) -> ArrowStrings:
    """Return fields as an Arrow array. None contains NUL, so that can mark their starts while they are encoded as one."""
    joined = "\0".join(["", *fields, ""]).encode()
    offsets = np.flatnonzero(np.frombuffer(joined, np.uint8) == 0)
    return compute("ascii_ltrim", build_strings(joined, offsets), "\0")


def _has_lone_carriage_return(data: bytes) -> bool:
    """Return whether there is a CR that no LF follows. The reference parser would count it as the end of a line."""
    return b"\r" in data and re.search(rb"\r[^\n]", data) is not None


def _has_regular_quotes(data: bytes, delimiter: str) -> bool:
    """Return whether quotes only enclose whole fields, or are doubled within them."""
    if b'"' not in data:
        return True

    octets = np.frombuffer(data, np.uint8)
    quotes = np.flatnonzero(octets == ord('"'))
    if len(quotes) % 2:
        return False

    may_touch_quote = np.zeros(256, bool)
    may_touch_quote[list(f'{delimiter}"\r\n'.encode())] = True

    before_opening = octets.take(quotes[::2] - 1)  # before the first byte, this takes the block's final LF
    after_closing = octets.take(quotes[1::2] + 1)
    return bool(may_touch_quote.take(before_opening).all() and may_touch_quote.take(after_closing).all())
