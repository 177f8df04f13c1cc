"""Tokenizers for one block of complete CSV lines: PyArrow's if it is installed, otherwise Python's.

Both return the fields that :mod:`csv` would, and the numbers that ``float`` would. A column is *plain* if each cell is
a default missing-value marker, or a number below 1e15 in magnitude without a leading zero. Any other column may hold
codes or long ids, so it is kept as text.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, Protocol, final

import numpy as np

from hansa.core.tensor import Array
from hansa.data.readers.column_types import MISSING

_MAX_PLAIN: Final = 1e15
_LEADING_ZERO: Final = re.compile(r"\n0[^.\n]")
_NAN_FOR_MISSING: Final = dict.fromkeys(MISSING, "nan")


class IrregularCsv(Exception):
    """The file needs the reference parser, which either reads it or explains what is wrong."""


class Block(Protocol):
    """The fields of a block, by column."""

    def read_numbers(self, column: int) -> Array | None:
        """Return a column as float64 with NaN for missing values, or None if it is not plain."""

    def read_strings(self, column: int) -> tuple[Sequence[str], Array]:
        """Return a column's distinct fields, unstripped, and each row's index into them."""


class Tokenized(NamedTuple):
    """A block, the 1-based line on which each of its rows ends, and its number of lines."""

    block: Block
    row_lines: Array
    lines: int


@final
class Tokenizer:
    """Tokenizes the blocks of one file.

    Args:
        delimiter: an ASCII character.
        width: the number of fields in each row, at least 2.
        use_arrow: whether to use PyArrow if it is installed.
    """

    def __init__(self, delimiter: str, width: int, use_arrow: bool = True) -> None:
        self._delimiter, self._width = delimiter, width
        self._arrow: _ArrowTokenizer | None = None
        with suppress(ImportError):
            self._arrow = _ArrowTokenizer(delimiter, width) if use_arrow else None

    def tokenize(self, data: bytes) -> Tokenized:
        """Tokenize UTF-8 lines that each end with LF or CRLF.

        Raises:
            IrregularCsv: a row has another width, or the quoting is invalid.
        """
        octets = np.frombuffer(data, np.uint8)
        ends = np.flatnonzero(octets == ord("\n"))
        if b"\r" in data and np.count_nonzero(octets == ord("\r")) != np.count_nonzero(octets[ends - 1] == ord("\r")):
            raise IrregularCsv
        block: Block | None = None
        if np.diff(ends, prepend=-1).max() <= csv.field_size_limit():
            if self._arrow is not None and (b'"' not in data or _has_regular_quotes(octets, self._delimiter)):
                block = self._arrow.tokenize(data, len(ends))
            elif b'"' not in data:
                block = self._split(data, octets, ends)
        return self._parse(data, len(ends)) if block is None else Tokenized(block, np.arange(len(ends)) + 1, len(ends))

    def _split(self, data: bytes, octets: Array, ends: Array) -> Block | None:
        separators = np.flatnonzero(octets == ord(self._delimiter))
        if (np.diff(np.searchsorted(separators, ends), prepend=0) != self._width - 1).any():
            return None
        text = data.replace(b"\r", b"").decode()[:-1]
        return _PythonBlock(text.replace("\n", self._delimiter).split(self._delimiter), self._width)

    def _parse(self, data: bytes, lines: int) -> Tokenized:
        """Tokenize with :mod:`csv`, which handles blank lines and line breaks within quotes."""
        reader = csv.reader(io.StringIO(data.decode(), newline=""), delimiter=self._delimiter, strict=True)
        fields, row_lines = list[str](), list[int]()
        try:
            for row in reader:
                if len(row) == self._width:
                    fields += row
                    row_lines.append(reader.line_num)
                elif "".join(row).strip():
                    raise IrregularCsv
        except csv.Error:
            raise IrregularCsv from None
        return Tokenized(_PythonBlock(fields, self._width), np.array(row_lines, np.int64), lines)


def _has_regular_quotes(octets: Array, delimiter: str) -> bool:
    """Return whether quotes only enclose whole fields, or are doubled within them. PyArrow accepts others too."""
    quotes = np.flatnonzero(octets == ord('"'))
    allowed = np.zeros(256, bool)
    allowed[[*f'{delimiter}"\r\n'.encode()]] = True
    # Before a quote at position 0, the index -1 reads the block's final line feed.
    return len(quotes) % 2 == 0 and allowed[octets[quotes[::2] - 1]].all() and allowed[octets[quotes[1::2] + 1]].all()


def _is_plain(numbers: Array, missing: int) -> bool:
    return bool(np.count_nonzero(np.abs(numbers) < _MAX_PLAIN) == len(numbers) - missing)


@final
class _PythonBlock:
    def __init__(self, fields: list[str], width: int) -> None:
        self._fields, self._width = fields, width

    def read_numbers(self, column: int) -> Array | None:
        cells = self._fields[column :: self._width]
        text = "\n" + "\n".join(cells)
        if " " in text or "\t" in text:
            cells = [*map(str.strip, cells)]
            text = "\n" + "\n".join(cells)
        if "_" in text or not text.isascii() or _LEADING_ZERO.search(text):
            return None
        try:
            numbers = np.fromiter(map(float, cells), np.float64, len(cells))
        except ValueError:
            try:
                numbers = np.fromiter(map(float, map(_NAN_FOR_MISSING.get, cells, cells)), np.float64, len(cells))
            except ValueError:
                return None
        missing = sum(cells[row] in MISSING for row in np.flatnonzero(np.isnan(numbers)).tolist())
        return numbers if _is_plain(numbers, missing) else None

    def read_strings(self, column: int) -> tuple[Sequence[str], Array]:
        cells = self._fields[column :: self._width]
        index = {text: code for code, text in enumerate(dict.fromkeys(cells))}
        return [*index], np.fromiter(map(index.__getitem__, cells), np.int32, len(cells))


@final
class _ArrowTokenizer:
    def __init__(self, delimiter: str, width: int) -> None:
        import pyarrow as pa
        from pyarrow import csv as arrow_csv

        self._names = [*map(str, range(width))]
        self._parse_options = arrow_csv.ParseOptions(delimiter=delimiter)
        # Read text: converting here would hide leading zeros, and accept hexadecimal integers.
        self._convert_options = arrow_csv.ConvertOptions(
            column_types=dict.fromkeys(self._names, pa.string()), check_utf8=False
        )
        self._needs_cleaning: set[int] = set()

    def tokenize(self, data: bytes, lines: int) -> Block | None:
        import pyarrow as pa
        from pyarrow import csv as arrow_csv

        if data.startswith("\ufeff".encode()):  # PyArrow would strip it
            return None
        options = arrow_csv.ReadOptions(use_threads=False, block_size=len(data) + 1, column_names=self._names)
        try:
            table = arrow_csv.read_csv(pa.BufferReader(data), options, self._parse_options, self._convert_options)
        except (pa.ArrowInvalid, OverflowError):
            return None
        return _ArrowBlock(table, self._needs_cleaning) if table.num_rows == lines else None


@final
class _ArrowBlock:
    """A block of Arrow strings. ``needs_cleaning`` collects the columns with missing values or padding."""

    def __init__(self, table: Any, needs_cleaning: set[int]) -> None:
        self._table, self._needs_cleaning = table, needs_cleaning

    def _get_column(self, column: int) -> Any:
        chunks = self._table.column(column)
        return chunks.chunk(0) if chunks.num_chunks == 1 else chunks.combine_chunks()

    def read_numbers(self, column: int) -> Array | None:
        strings = self._get_column(column)
        if column not in self._needs_cleaning and (numbers := _cast_plain(strings)) is not None:
            return numbers
        self._needs_cleaning.add(column)  # a failed cast is slow
        return _cast_plain(_clean(strings))

    def read_strings(self, column: int) -> tuple[Sequence[str], Array]:
        encoded = self._get_column(column).dictionary_encode()
        return encoded.dictionary.to_pylist(), _view(encoded.indices, np.int32)


def _view(array: Any, dtype: Any, extra: int = 0) -> Array:
    """View an Arrow array's values or offsets. ``to_numpy`` would import pandas."""
    return np.frombuffer(array.buffers()[1], dtype, array.offset + len(array) + extra)[array.offset :]


def _clean(strings: Any) -> Any:
    """Strip strings, and replace missing-value markers with nulls."""
    import pyarrow as pa
    from pyarrow import compute

    markers = [text.encode() for text in MISSING]
    offsets = np.cumsum([0, *map(len, markers)], dtype=np.int32)
    value_set = pa.StringArray.from_buffers(len(markers), pa.py_buffer(offsets), pa.py_buffer(b"".join(markers)))
    stripped = compute.ascii_trim_whitespace(strings)
    valid = compute.invert(compute.is_in(stripped, value_set=value_set))
    return pa.Array.from_buffers(pa.string(), len(stripped), [valid.buffers()[1], *stripped.buffers()[1:]])


def _cast_plain(strings: Any) -> Array | None:
    import pyarrow as pa

    try:
        numbers = _view(strings.cast(pa.float64()), np.float64)
    except pa.ArrowInvalid:
        return None
    if strings.null_count == len(strings):
        return np.full(len(strings), np.nan)
    offsets, octets = _view(strings, np.int32, 1), np.frombuffer(strings.buffers()[2], np.uint8)
    zeros = np.flatnonzero(octets.take(offsets[:-1], mode="clip") == ord("0"))
    starts = offsets[zeros]
    if ((offsets[zeros + 1] - starts > 1) & (octets.take(starts + 1, mode="clip") != ord("."))).any():
        return None
    if strings.null_count:
        valid = np.unpackbits(np.frombuffer(strings.buffers()[0], np.uint8), count=len(strings), bitorder="little")
        numbers = np.where(valid.view(bool), numbers, np.nan)
    return numbers if _is_plain(numbers, strings.null_count) else None
