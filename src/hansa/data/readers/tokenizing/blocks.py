"""Tokenizers for one block of complete CSV lines: in NumPy, in PyArrow and with :mod:`csv`.

All return the fields that :mod:`csv` would, and the numbers that ``float`` would. A column is *plain* if each cell is
a default missing-value marker, or a number below 1e15 in magnitude without a leading zero. Any other column may hold
codes or long ids, so it is kept as text.

:class:`Tokenizer` chooses the method for each block. The two fast ones apply only if each line is one row and the
quoting is regular; :mod:`csv` handles the rest. Each method returns its own kind of :class:`Block`, from which the caller
reads the columns.
"""

from __future__ import annotations

import codecs
import csv
import io
import re
from collections.abc import Collection, Sequence
from importlib.util import find_spec
from typing import Any, Final, NamedTuple, Protocol, final

import numpy as np

from hansa.core.tensor import Array
from hansa.data.readers.tokenizing.decimals import PADDING, load_words, parse_decimals
from hansa.data.readers.value_format import MISSING

_MAX_PLAIN: Final = 1e15
_HASH_MULTIPLIER: Final = 0x9E3779B97F4A7C15
_MAX_SLOW_SHARE: Final = 0.05
"""The fraction of long or unusual numbers in a block from which PyArrow is faster than NumPy."""
_MAX_FAST_LENGTH: Final = 16
"""A number with more characters than this counts as long."""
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

    NumPy is faster for short decimals and needs no import. After a block with many other numbers, such as those with
    17 digits or an exponent, PyArrow takes over if it is installed.

    Args:
        delimiter: an ASCII character.
        width: the number of fields in each row, at least 2.
    """

    def __init__(self, delimiter: str, width: int) -> None:
        self._delimiter = delimiter
        self._width = width
        self._uses_arrow = False
        self._previous: Block | None = None

    def tokenize(self, data: bytes, numeric: Collection[int], textual: Collection[int]) -> Tokenized:
        """Tokenize UTF-8 lines that each end with LF or CRLF, for reading some columns as numbers and some as strings.

        Raises:
            IrregularCsv: a row has another width, or the quoting is invalid.
        """
        octets = np.frombuffer(data, np.uint8)
        line_ends = np.flatnonzero(octets == ord("\n"))
        lines = len(line_ends)
        if b"\r" in data and _has_lone_carriage_return(octets, line_ends):
            raise IrregularCsv

        self._switch_to_arrow_if_slow()
        quotes = np.flatnonzero(octets == ord('"')) if b'"' in data else np.zeros(0, np.intp)
        block: Block | None
        if not _has_regular_quotes(octets, quotes, self._delimiter):
            block = None
        elif self._uses_arrow and (numeric or textual) and _fits_field_limit(line_ends):
            block = self._split_with_arrow(data, quotes, lines, numeric, textual)
        else:
            block = self._split_with_numpy(data, quotes, lines)

        self._previous = block
        if block is None:
            return self._split_with_csv(data, lines)
        return Tokenized(block, row_lines=np.arange(lines) + 1, lines=lines)

    def _switch_to_arrow_if_slow(self) -> None:
        """Use PyArrow from now on, if it is installed and NumPy was slow on the previous block.

        That is known only when the next block arrives, because ``slow_share`` grows as the caller reads the columns.
        """
        if isinstance(self._previous, _NumpyBlock) and self._previous.slow_share >= _MAX_SLOW_SHARE:
            self._uses_arrow = find_spec("pyarrow") is not None

    def _split_with_arrow(
        self, data: bytes, quotes: Array, lines: int, numeric: Collection[int], textual: Collection[int]
    ) -> Block | None:
        """Convert the fields with PyArrow, or else locate them with NumPy; return None unless each line is one row."""
        table = _read_arrow(data, self._delimiter, self._width, numeric, textual)
        if table is None or table.num_rows != lines:
            return self._split_with_numpy(data, quotes, lines)
        if not _may_have_leading_zero(np.frombuffer(data, np.uint8), self._delimiter):
            return _ArrowBlock(table, text=None)

        # PyArrow reads 007 as 7, so the text must show which columns are plain.
        text = self._split_with_numpy(data, quotes, lines)
        return None if text is None else _ArrowBlock(table, text)

    def _split_with_numpy(self, data: bytes, quotes: Array, lines: int) -> _NumpyBlock | None:
        """Locate the fields with NumPy; return None unless each line is one row."""
        octets = np.frombuffer(data, np.uint8)
        ends = np.flatnonzero((octets == ord(self._delimiter)) | (octets == ord("\n")))  # where each field ends
        has_extra_separators = len(ends) > lines * self._width
        if has_extra_separators and len(quotes):
            is_outside_quotes = np.searchsorted(quotes, ends) % 2 == 0  # an even number of quotes precedes it
            ends = ends[is_outside_quotes]

        # Each line must have the same number of fields.
        line_ends = ends[self._width - 1 :: self._width]
        if len(ends) != lines * self._width or (octets[line_ends] != ord("\n")).any():
            return None

        # Each quote must be closed in the field that opens it.
        if len(quotes):
            opening_fields = np.searchsorted(ends, quotes[::2])
            closing_fields = np.searchsorted(ends, quotes[1::2])
            if (opening_fields != closing_fields).any():
                return None

        # Field i of a line lies strictly between bounds[i] and bounds[i + 1]. The last one ends before a CR.
        bounds = np.empty((self._width + 1, lines), np.intp)
        bounds[0, 0] = -1
        bounds[0, 1:] = line_ends[:-1]
        bounds[1:] = ends.reshape(lines, -1).T
        ends_with_crlf = octets[line_ends - 1] == ord("\r")
        bounds[-1] -= ends_with_crlf

        # Only a long line can have a long field, and lines are faster to measure.
        limit = csv.field_size_limit()
        if (bounds[-1] - bounds[0]).max() > limit and np.diff(bounds, axis=0).max() > limit:
            return None

        # The parsers load a fixed number of bytes before a field's end, so the first field needs padding in front.
        bounds += PADDING
        return _NumpyBlock(bytes(PADDING) + data + b"\n", bounds)

    def _split_with_csv(self, data: bytes, lines: int) -> Tokenized:
        """Tokenize with :mod:`csv`, which handles blank lines and line breaks within quotes."""
        reader = csv.reader(io.StringIO(data.decode(), newline=""), delimiter=self._delimiter, strict=True)
        fields: list[str] = []
        row_lines: list[int] = []
        try:
            for row in reader:
                if len(row) == self._width:
                    fields += row
                    row_lines.append(reader.line_num)
                elif "".join(row).strip():  # a blank line is skipped
                    raise IrregularCsv
        except csv.Error:
            raise IrregularCsv from None

        return Tokenized(_PythonBlock(fields, self._width), np.array(row_lines, np.int64), lines)


def _has_lone_carriage_return(octets: Array, line_ends: Array) -> bool:
    """Return whether there is a CR that no LF follows."""
    return np.count_nonzero(octets == ord("\r")) != np.count_nonzero(octets[line_ends - 1] == ord("\r"))


def _fits_field_limit(line_ends: Array) -> bool:
    """Return whether no line exceeds the size limit of a field in :mod:`csv`, which PyArrow does not check."""
    return bool(np.diff(line_ends, prepend=-1).max() <= csv.field_size_limit())


def _has_regular_quotes(octets: Array, quotes: Array, delimiter: str) -> bool:
    """Return whether quotes only enclose whole fields, or are doubled within them."""
    if len(quotes) % 2:
        return False

    may_touch_quote = np.zeros(256, bool)
    may_touch_quote[list(f'{delimiter}"\r\n'.encode())] = True

    # Before a quote at position 0, the index -1 reads the block's final line feed.
    before_opening = octets[quotes[::2] - 1]
    after_closing = octets[quotes[1::2] + 1]
    return bool(may_touch_quote[before_opening].all() and may_touch_quote[after_closing].all())


def _is_plain(numbers: Array, missing: int) -> bool:
    """Return whether all numbers but the ``missing`` ones are finite and small enough to be plain."""
    return bool(np.count_nonzero(np.abs(numbers) < _MAX_PLAIN) == len(numbers) - missing)


def _has_leading_zero(octets: Array, starts: Array, lengths: Array, first: Array) -> bool:
    """Return whether a field starts with a 0 that no point follows; ``first`` holds each field's first byte."""
    candidates = (first == ord("0")) & (lengths > 1)
    if not candidates.any():
        return False

    second = octets.take(starts + 1, mode="clip")
    return bool((candidates & (second != ord("."))).any())


def _parse_plain(cells: list[str]) -> Array | None:
    """Parse fields with ``float``, or return None if they are not plain."""
    cells = list(map(str.strip, cells))
    text = "\n" + "\n".join(cells)
    if "_" in text or not text.isascii() or _LEADING_ZERO.search(text):
        return None

    texts = map(_NAN_FOR_MISSING.get, cells, cells)  # "nan" for a missing-value marker, and else the cell itself
    try:
        numbers = np.fromiter(map(float, texts), np.float64, len(cells))
    except ValueError:
        return None

    missing = sum(cells[row] in MISSING for row in np.flatnonzero(np.isnan(numbers)).tolist())
    return numbers if _is_plain(numbers, missing) else None


def _encode(cells: list[str]) -> tuple[list[str], Array]:
    """Return the distinct cells, and each cell's index into them."""
    index = {text: code for code, text in enumerate(dict.fromkeys(cells))}
    return list(index), np.fromiter(map(index.__getitem__, cells), np.int32, len(cells))


@final
class _PythonBlock:
    """A block whose fields are strings, row by row."""

    def __init__(self, fields: list[str], width: int) -> None:
        self._fields = fields
        self._width = width

    def read_numbers(self, column: int) -> Array | None:
        return _parse_plain(self._fields[column :: self._width])

    def read_strings(self, column: int) -> tuple[Sequence[str], Array]:
        return _encode(self._fields[column :: self._width])


@final
class _NumpyBlock:
    """A block whose fields stay in its bytes.

    Args:
        data: the padded bytes.
        bounds: the positions of the separators around the fields, shape (columns + 1, rows).

    Attributes:
        slow_share: the fraction of all fields that are long or unusual numbers, among the columns read so far.
    """

    def __init__(self, data: bytes, bounds: Array) -> None:
        self._data = data
        self._octets = np.frombuffer(data, np.uint8)
        self._bounds = bounds
        self.slow_share = 0.0

    def _locate(self, column: int) -> tuple[Array, Array, Array]:
        """Return the start, the end and the first byte of each field, without its enclosing quotes."""
        starts = self._bounds[column] + 1
        ends = self._bounds[column + 1]
        first = self._octets.take(starts)
        quoted = first == ord('"')
        if quoted.any():  # the mask moves both ends of a quoted field inwards by one byte
            return starts + quoted, ends - quoted, self._octets.take(starts + quoted)

        return starts, ends, first

    def _decode(self, starts: Array, ends: Array) -> list[str]:
        """Gather fields into one string, because splitting it is several times faster than slicing each field."""
        lengths = ends - starts + 1  # each field takes the byte after it along, which becomes a NUL separator
        stops = np.cumsum(lengths)  # where each field ends in the gathered bytes
        source_offsets = np.repeat(ends + 1 - stops, lengths)  # from each gathered byte to its place in the block
        gathered = self._octets.take(source_offsets + np.arange(stops[-1]))
        gathered[stops - 1] = 0
        return gathered[:-1].tobytes().decode().replace('""', '"').split("\0")

    def has_padded_field(self, column: int) -> bool:
        """Return whether a field starts with white space or a leading zero."""
        starts, ends, first = self._locate(column)
        is_blank = (first <= ord(" ")) & (ends > starts)
        return bool(is_blank.any()) or _has_leading_zero(self._octets, starts, ends - starts, first)

    def read_numbers(self, column: int) -> Array | None:
        starts, ends, first = self._locate(column)
        lengths = ends - starts
        if _has_leading_zero(self._octets, starts, lengths, first):
            return None

        numbers, parsed = parse_decimals(self._data, ends, lengths, first == ord("-"))
        if not parsed.all():  # the rest is empty, or is left to float
            numbers[~parsed] = np.nan
            rows = np.flatnonzero(~parsed & (ends > starts))
            if len(rows):
                others = _parse_plain(self._decode(starts[rows], ends[rows]))
                if others is None:
                    return None
                numbers[rows] = others

        is_slow = (~parsed & (lengths > 0)) | (lengths > _MAX_FAST_LENGTH)
        num_fields = self._bounds[1:].size  # of all columns
        self.slow_share += np.count_nonzero(is_slow) / num_fields
        return numbers

    def read_strings(self, column: int) -> tuple[Sequence[str], Array]:
        starts, ends, _ = self._locate(column)
        lengths = ends - starts
        if lengths.max() <= PADDING:  # the padding limits how many bytes before a field's end can be loaded
            groups = self._group_equal_fields(ends, lengths)
            if groups is not None:
                samples, codes = groups
                return self._decode(starts[samples], ends[samples]), codes

        return _encode(self._decode(starts, ends))

    def _group_equal_fields(self, ends: Array, lengths: Array) -> tuple[Array, Array] | None:
        """Group short fields by a hash of their bytes, so that only one of each group needs decoding.

        Returns:
            One row of each group and each row's group, or None if different fields have the same hash.
        """
        # Each field is loaded as a few 64-bit words, and hashed with its length by a xorshift-multiply hash.
        words = load_words(self._data, ends, lengths, max(int(lengths.max()), 1)).T
        hashes = lengths.astype(np.uint64)
        for word in words:
            hashes = (hashes ^ (hashes >> 29)) * _HASH_MULTIPLIER + word

        # Number the distinct hashes, and pick one row that has each.
        ordered = np.sort(hashes)
        distinct = ordered[np.append(True, ordered[1:] != ordered[:-1])]
        codes = np.searchsorted(distinct, hashes)
        samples = np.empty(len(distinct), np.intp)
        samples[codes] = np.arange(len(codes))

        # There is no collision if every field equals the sample of its group.
        if all((part[samples][codes] == part).all() for part in (lengths, *words)):
            return samples, codes
        return None


def _may_have_leading_zero(octets: Array, delimiter: str) -> bool:
    """Return whether a 0 and another digit follow a delimiter, a quote or white space."""
    if octets[0] == ord("0"):
        return True

    before = octets[:-2]
    starts_field = (before <= ord('"')) | (before == ord(delimiter))  # all white space sorts below the quote
    is_zero = octets[1:-1] == ord("0")
    precedes_digit = octets[2:] - ord("0") < 10  # smaller bytes wrap around
    return bool((starts_field & is_zero & precedes_digit).any())


def _read_arrow(data: bytes, delimiter: str, width: int, numeric: Collection[int], textual: Collection[int]) -> Any:
    """Return a table whose columns are named by their indices, or None if a row or a number is invalid."""
    import pyarrow as pa
    from pyarrow import csv as arrow_csv

    if data.startswith(codecs.BOM_UTF8):  # PyArrow would strip it
        return None

    # Integers are read as floats too, because PyArrow's integers may be hexadecimal, and lose the sign of -0.
    types = dict.fromkeys(map(str, numeric), pa.float64())
    types |= dict.fromkeys(map(str, textual), pa.dictionary(pa.int32(), pa.string()))

    try:
        return arrow_csv.read_csv(
            pa.BufferReader(data),
            arrow_csv.ReadOptions(
                use_threads=False, block_size=len(data) + 1, column_names=list(map(str, range(width)))
            ),
            arrow_csv.ParseOptions(delimiter=delimiter),
            arrow_csv.ConvertOptions(column_types=types, include_columns=list(types), null_values=list(MISSING)),
        ).combine_chunks()
    except (pa.ArrowInvalid, OverflowError):
        return None


@final
class _ArrowBlock:
    """A block that PyArrow has converted.

    Args:
        table: the converted columns, named by their indices.
        text: the same block's unconverted fields, if one may have a leading zero, which PyArrow would drop.
    """

    def __init__(self, table: Any, text: _NumpyBlock | None) -> None:
        self._table = table
        self._text = text

    def read_numbers(self, column: int) -> Array | None:
        if self._text is not None and self._text.has_padded_field(column):
            return self._text.read_numbers(column)

        array = self._table[str(column)].chunk(0)
        numbers = _view(array, np.float64)
        if array.null_count:
            # The array's first buffer has one bit per value, which is 0 for a missing one.
            valid = np.unpackbits(np.frombuffer(array.buffers()[0], np.uint8), count=len(array), bitorder="little")
            numbers = np.where(valid.view(bool), numbers, np.nan)

        return numbers if _is_plain(numbers, array.null_count) else None

    def read_strings(self, column: int) -> tuple[Sequence[str], Array]:
        array = self._table[str(column)].chunk(0)
        return array.dictionary.to_pylist(), _view(array.indices, np.int32)


def _view(array: Any, dtype: Any) -> Array:
    """View the values of an unsliced Arrow array. ``to_numpy`` would import pandas."""
    return np.frombuffer(array.buffers()[1], dtype, len(array))
