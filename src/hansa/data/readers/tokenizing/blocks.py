"""Splits a block of complete CSV lines into fields, and parses its numeric columns.

The fields are always those that Python's :mod:`csv` would give. A column is parsed as numbers only if it is *plain*:
each cell is a missing-value marker, or a number below 1e15 in magnitude without a leading zero. Any other column may
hold codes or long IDs. :class:`Tokenizer` tries three methods, fastest first:

1. PyArrow splits the block and converts the numeric columns in the same pass. The result is used only if
   :mod:`hansa.data.readers.tokenizing.converted_numbers` can prove that these columns are plain.
2. PyArrow splits the block into text, and the numbers are parsed afterwards.
3. :mod:`csv` splits the block, and the numbers are parsed afterwards.

PyArrow reports no line numbers, and accepts invalid quoting such as ``"1"2``. The first two methods therefore apply
only if each line is one row and the quoting is regular.
"""

from __future__ import annotations

import codecs
import csv
import io
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple, final

import numpy as np

from hansa.core.tensor import Array
from hansa.data.readers.cells.arrow_strings import (
    ArrowStrings,
    build_strings,
    compute,
    measure_longest,
    view_buffers,
)
from hansa.data.readers.tokenizing import IrregularCsv
from hansa.data.readers.tokenizing.converted_numbers import DELIMITERS, count_leading_zeros, stack_plain_columns
from hansa.data.readers.tokenizing.plain_numbers import find_missing_markers, parse_plain_columns

_FIELDS_PER_TILE: Final = 1 << 15
"""How many numbers are parsed in one call: enough to outweigh the call's overhead, and few enough for the CPU cache."""
_MAX_BATCH_BYTES: Final = 1 << 30
_MAX_FAILURES: Final = 3
"""The number of consecutive blocks that PyArrow may fail to convert before it is no longer asked to."""


class Block(NamedTuple):
    """The requested columns of a block, by their indices.

    Args:
        numbers: float64 values with NaN for missing ones. A column that is not plain is left out.
        texts: the fields of the text columns, without quotes but with their white space.
        row_lines: the 1-based line on which each row ends.
        n_lines: the number of lines.
        data: the block itself.
    """

    numbers: dict[int, Array]
    texts: dict[int, ArrowStrings]
    row_lines: Array
    n_lines: int
    data: bytes


@final
class Tokenizer:
    """Tokenizes the blocks of one file. A block is UTF-8 text without NUL, whose lines end with LF or CRLF.

    Threads may share a tokenizer, because what it learns from one block only changes how fast it reads the next.

    Args:
        delimiter: an ASCII character.
        width: the number of fields in each row, at least 2.
        markers: the missing-value markers that the numeric columns are known to use. Others are learned from the blocks.
    """

    def __init__(self, delimiter: str, width: int, markers: Collection[str] = ()) -> None:
        self.delimiter = delimiter
        self.width = width
        self._get_options = lru_cache(maxsize=2)(partial(_build_options, width))  # slow to build for a wide table
        self._failures = 0

        # PyArrow looks each field up among the markers, and the full list would make it a quarter slower.
        self._markers = frozenset(["", *markers])

    def tokenize(self, data: bytes, numeric: Sequence[int], textual: Collection[int]) -> Block:
        """Read some columns of a block as numbers, and others as text.

        Raises:
            IrregularCsv: a row has another width, or the quoting is invalid.
        """
        n_lines = _count_lines(data)
        row_lines = np.arange(1, n_lines + 1)

        # PyArrow would remove a byte-order mark, although the block is not the start of the file.
        suits_arrow = not data.startswith(codecs.BOM_UTF8) and _has_regular_quotes(data, self.delimiter)
        tries_conversion = suits_arrow and self._is_worth_converting(numeric)
        if tries_conversion:
            converted = self._convert_with_arrow(data, n_lines, numeric, textual)
            if converted is not None:
                self._failures = 0
                return Block(*converted, row_lines, n_lines, data)

        columns = self._split_with_arrow(data, n_lines, (), [*numeric, *textual]) if suits_arrow else None
        if columns is None:
            columns, row_lines = self._split_with_csv(data)

        numbers = _read_numbers(columns, numeric, len(row_lines))
        if tries_conversion:
            self._learn_from_failure(columns, numeric, numbers)
        return Block(numbers, {column: columns[column] for column in textual}, row_lines, n_lines, data)

    def _is_worth_converting(self, numeric: Sequence[int]) -> bool:
        """Return whether to try PyArrow's conversion of numbers.

        Verifying its result reads every byte of the block, which pays off only if at least a third of the columns are
        numeric.
        """
        return 3 * len(numeric) >= self.width and self.delimiter in DELIMITERS and self._failures < _MAX_FAILURES

    def _learn_from_failure(
        self, columns: Mapping[int, ArrowStrings], numeric: Sequence[int], numbers: Mapping[int, Array]
    ) -> None:
        """Update the known missing-value markers and the count of failures, after PyArrow could not convert a block.

        If the cause was a new marker or a column that is not plain, the next block may succeed, so the count is reset.
        """
        markers = set().union(*(find_missing_markers(columns[column], values) for column, values in numbers.items()))
        is_explained = len(numbers) < len(numeric) or not markers <= self._markers
        self._failures = 0 if is_explained else self._failures + 1
        self._markers |= markers

    def _convert_with_arrow(
        self, data: bytes, n_lines: int, numeric: Sequence[int], textual: Collection[int]
    ) -> tuple[dict[int, Array], dict[int, ArrowStrings]] | None:
        """Split a block and convert its numeric columns in one pass of PyArrow.

        Return the numeric and the text columns, or None if a numeric column cannot be converted or is not plain.
        """
        # The length of a converted field cannot be measured, but it contains no delimiter.
        if _may_have_long_gap(data, self.delimiter):
            return None

        # Leading zeros do no harm if all of them are found again in the other columns.
        leading_zeros = count_leading_zeros(np.frombuffer(data, np.uint8), self.delimiter)
        others = set(range(self.width)).difference(numeric) if leading_zeros else textual
        columns = self._split_with_arrow(data, n_lines, numeric, others)
        if columns is None:
            return None

        if leading_zeros:
            octets_and_offsets = (view_buffers(columns[column]) for column in others)
            in_text = sum(
                count_leading_zeros(octets, self.delimiter, offsets) for octets, offsets in octets_and_offsets
            )
            if in_text != leading_zeros:
                return None

        values = stack_plain_columns([columns[column] for column in numeric])
        if values is None:
            return None
        return dict(zip(numeric, values, strict=True)), {column: columns[column] for column in textual}

    def _split_with_arrow(
        self, data: bytes, n_lines: int, numeric: Sequence[int], textual: Collection[int]
    ) -> dict[int, Any] | None:
        """Return the ``numeric`` columns as Arrow's float64, and at least the ``textual`` ones as they are spelled.

        The result is None unless each line is a row that :mod:`csv` would split alike, and each number is converted.
        """
        import pyarrow as pa
        from pyarrow.csv import ParseOptions, open_csv

        # Only a long line can have a long field, and lines are faster to measure.
        has_long_line = _may_have_long_gap(data, "\n")
        if has_long_line or not (numeric or textual):
            textual = set(range(self.width)).difference(numeric)

        read_options, convert_options = self._get_options(tuple(numeric), tuple(textual), self._markers)
        parse_options = ParseOptions(delimiter=self.delimiter, quote_char='"' if b'"' in data else False)

        # PyArrow's I/O thread may be the last to hold the input. It gets a copy, because releasing a Python object
        # would need the GIL, which aborts an interpreter that is exiting.
        buffer = pa.allocate_buffer(len(data))
        pa.FixedSizeBufferWriter(buffer).write(data)

        # Unlike read_csv, open_csv leaves the process's signal handlers alone. It briefly reserves the block's size for
        # each text column, which PyArrow's default allocator handles well, but which would fragment glibc's heap.
        try:
            batch = open_csv(pa.BufferReader(buffer), read_options, parse_options, convert_options).read_next_batch()
        except pa.ArrowInvalid, StopIteration:
            return None

        if batch.num_rows != n_lines:
            return None

        columns = dict(zip([*numeric, *textual], batch.columns, strict=True))
        if has_long_line and any(measure_longest(columns[column]) > csv.field_size_limit() for column in textual):
            return None
        return columns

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


def _build_options(
    width: int, numeric: tuple[int, ...], textual: tuple[int, ...], markers: frozenset[str]
) -> tuple[Any, Any]:
    """Return the options under which PyArrow reads a block as one batch, with the numeric columns before the others."""
    import pyarrow as pa
    from pyarrow.csv import ConvertOptions, ReadOptions

    types = dict.fromkeys(map(str, numeric), pa.float64()) | dict.fromkeys(map(str, textual), pa.large_string())
    return (
        ReadOptions(column_names=list(map(str, range(width))), use_threads=False, block_size=_MAX_BATCH_BYTES),
        ConvertOptions(column_types=types, include_columns=list(types), null_values=list(markers), check_utf8=False),
    )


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
    """Return fields as an Arrow array of strings.

    No field contains NUL, so the fields can be joined with NUL as their separator, and encoded in a single call.
    """
    joined = "\0".join(["", *fields, ""]).encode()
    offsets = np.flatnonzero(np.frombuffer(joined, np.uint8) == 0)
    return compute("ascii_ltrim", build_strings(joined, offsets), "\0")


def _count_lines(data: bytes) -> int:
    """Count a block's lines.

    Raises:
        IrregularCsv: there is a CR that no LF follows. The reference parser would count it as the end of a line.
    """
    octets = np.frombuffer(data, np.uint8)
    is_line_feed = octets == ord("\n")
    if b"\r" in data:
        is_lone_return = octets[:-1] == ord("\r")
        np.greater(is_lone_return, is_line_feed[1:], out=is_lone_return)
        if is_lone_return.any():
            raise IrregularCsv

    return int(np.count_nonzero(is_line_feed))


def _may_have_long_gap(data: bytes, separator: str) -> bool:
    """Return whether the text between two separators may exceed the field limit of :mod:`csv`.

    Such text would cover a whole window of half that length, and searching a window usually ends after a few bytes.
    """
    window = max(csv.field_size_limit() // 2, 1)
    starts = range(0, len(data) - window + 1, window)
    return any(data.find(ord(separator), start, start + window) < 0 for start in starts)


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
