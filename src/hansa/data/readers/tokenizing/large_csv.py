"""A streaming reader for the body of a large CSV file, which stores typed columns instead of the file's text.

It handles regular files only. For any other it raises :class:`IrregularCsv`, and the reference parser in
:mod:`hansa.data.readers.csv` takes over, so the results and errors of the two are the same.

The file is cut into blocks of whole lines, which :mod:`hansa.data.readers.tokenizing.blocks` splits into columns. A column
of *plain* numbers, as :mod:`hansa.data.readers.tokenizing.plain_numbers` defines them, is stored as float64, or in a long
file as :class:`Decimals`, and any other as text. The text of a numeric column is rarely needed. :class:`_FirstBlocks` keeps
that of the first rows, and :class:`_TextSource` reads the rest from the file again.
"""

from __future__ import annotations

import codecs
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple, final
from unicodedata import normalize

import numpy as np

from hansa.core.tensor import Array
from hansa.data.readers import limits
from hansa.data.readers.cells.arrow_strings import concatenate_strings
from hansa.data.readers.cells.decimals import Decimals, encode_decimals
from hansa.data.readers.cells.typed import NumberCells, SampledCells, match_cells
from hansa.data.readers.tokenizing import IrregularCsv
from hansa.data.readers.tokenizing.blocks import Block, Tokenizer
from hansa.data.readers.tokenizing.decompression import iter_line_chunks
from hansa.data.readers.tokenizing.plain_numbers import parse_plain_texts
from hansa.data.readers.tokenizing.read_ahead import call_ahead, may_use_threads
from hansa.data.readers.tokenizing.text_columns import TextColumnBuilder, copy_cells
from hansa.data.readers.value_format import MISSING
from hansa.errors import DataError

_BYTES_PER_COLUMN: Final = 1 << 18
"""Blocks grow with the width, so that the calls per column and block take time linear in the file's size."""
_CACHED_BLOCK_BYTES: Final = 1 << 20
_MAX_BLOCK_BYTES: Final = 1 << 25
_MAX_THREADED_BLOCK_BYTES: Final = 1 << 23
"""Larger blocks are tokenized one at a time, to save memory."""
_HEAD_ROWS: Final = 2048
"""The rows whose text a numeric column keeps. The detection of formats samples up to this many."""
_MAX_LINES_BACK: Final = 100
"""How many lines a block's end may move back in order to lie outside quotes."""
_MAX_SINGLE_COLUMN_PASSES: Final = 2
_ASCII_SUPERSETS: Final = ("utf-8", "ascii", "cp125", "iso8859", "mac-", "cp437", "cp85", "koi8")


@final
@dataclass(frozen=True, slots=True)
class CsvBody:
    """The location and dialect of a file's rows.

    Args:
        path, encoding, delimiter: the file and its dialect.
        skipped: the number of lines before the first row.
        width: the number of fields in each row.
    """

    path: Path
    encoding: str
    delimiter: str
    skipped: int
    width: int


def read_body(
    body: CsvBody, sample: Sequence[Sequence[str]], unneeded: Collection[int]
) -> tuple[list[Sequence[str]], Array]:
    """Return the columns, and the line on which each row ends. ``sample`` has the first cells of the named columns.

    The ``unneeded`` columns are split and checked like the others, but only their first and last cells are kept.

    Raises:
        IrregularCsv: the file needs the reference parser.
        DataError: it is corrupt or exceeds a limit.
    """
    is_supported = codecs.lookup(body.encoding).name.startswith(_ASCII_SUPERSETS) and body.delimiter.isascii()
    if not is_supported or body.delimiter in ' "\r\n' or body.width < 2:
        raise IrregularCsv

    _keep_freed_memory()
    source = _TextSource(body)
    numeric = [
        column for column, cells in enumerate(sample) if column not in unneeded and parse_plain_texts(cells) is not None
    ]
    markers = MISSING.intersection(chain.from_iterable(sample[column] for column in numeric))
    numbers, first_blocks, texts, sampled, line_numbers = _read_first_pass(body, numeric, markers, unneeded)

    # A column that turned out to be text after the first block has lost its earlier cells, and takes a second pass.
    columns = {column: builder.finish() for column, builder in texts.items()} | sampled
    late_text_columns = set(range(body.width)) - numbers.keys() - columns.keys()
    columns |= _read_texts(body, late_text_columns)

    _release_arrow_memory()

    source.unread = set(numbers)
    for column, buffer in numbers.items():
        read_text = partial(source.read, column)
        read_head = partial(first_blocks.read, column)
        columns[column] = NumberCells(buffer.finish(), None, read_text, is_text=True, read_head=read_head)

    return [columns[column] for column in range(body.width)], line_numbers


def _keep_freed_memory() -> None:
    """Make glibc reuse a block's temporary arrays, instead of returning them to the system and faulting them in again.

    Its thresholds for that follow the largest allocation that has been freed; see M_MMAP_THRESHOLD in mallopt(3). In a
    new process they are low, and the page faults would take a quarter of the time. The array is never touched, so it
    costs no memory, and has no effect on other allocators.
    """
    np.empty(16 * _CACHED_BLOCK_BYTES, np.uint8)


def _release_arrow_memory() -> None:
    """Return the blocks' memory to the system, since NumPy cannot reuse it for the features that are built next."""
    import pyarrow as pa

    pa.default_memory_pool().release_unused()


@final
class _GrowingArray:
    """An array that is filled block by block. Concatenating the blocks at the end would double the peak memory."""

    def __init__(self, dtype: type[np.generic], expected_size: int) -> None:
        self._values = np.empty(expected_size + expected_size // 16, dtype)
        self._size = 0

    def extend(self, values: Array) -> None:
        end = self._size + len(values)
        if end > len(self._values):
            self._values.resize(end + end // 8, refcheck=False)  # in place, which is safe because no view of it exists

        self._values[self._size : end] = values
        self._size = end

    def finish(self) -> Array:
        self._values.resize(self._size, refcheck=False)
        return self._values


@final
class _NumberColumnBuilder:
    """Collects a column's numbers. Those of a long file are :class:`Decimals` for as long as that loses nothing."""

    def __init__(self, expected_size: int) -> None:
        self._expected_size = expected_size
        empty = np.zeros(0)
        self._restart(encode_decimals(empty) if expected_size >= limits.LONG_TABLE_ROWS else None, empty)

    def _restart(self, encoded: Decimals | None, values: Array) -> None:
        stored = values if encoded is None else encoded.codes
        self._format = None if encoded is None else Decimals(np.zeros(0, stored.dtype), encoded.places)
        self._array = _GrowingArray(stored.dtype.type, self._expected_size)
        self._array.extend(stored)

    def extend(self, values: Array) -> None:
        if self._format is None:
            self._array.extend(values)
            return

        block = encode_decimals(values, self._format)
        if block is not None and (block.places, block.codes.dtype) == (self._format.places, self._format.codes.dtype):
            self._array.extend(block.codes)
            return

        # The places and the width only grow, so a column is encoded again at most a dozen times.
        values = np.concatenate([self.finish(), values])
        self._restart(None if block is None else encode_decimals(values, block), values)

    def finish(self) -> Array | Decimals:
        stored = self._array.finish()
        return stored if self._format is None else Decimals(stored, self._format.places)


@final
class _FirstBlocks:
    """Keeps a file's first blocks, and splits them into the text of the numeric columns when that is first needed."""

    def __init__(self, body: CsvBody, columns: Collection[int]) -> None:
        self._body = body
        self._columns = columns
        self._blocks: list[bytes] = []
        self._rows = 0
        self._heads: dict[int, Sequence[str]] | None = None

    def offer(self, data: bytes, rows: int) -> None:
        """Keep the next block, unless there are enough."""
        if self._columns and self._rows < _HEAD_ROWS and sum(map(len, self._blocks)) < _MAX_BLOCK_BYTES:
            self._blocks.append(data)
            self._rows += rows

    def read(self, column: int) -> Sequence[str]:
        """Return the text of a column's first rows."""
        if self._heads is None:
            tokenizer = Tokenizer(self._body.delimiter, self._body.width)
            texts = [tokenizer.tokenize(data, (), self._columns).texts for data in self._blocks]
            self._heads = {
                index: copy_cells(concatenate_strings([fields[index] for fields in texts])[:_HEAD_ROWS])
                for index in self._columns
            }
            self._blocks = []

        return self._heads[column]


class _FirstPass(NamedTuple):
    """What one pass over a file yields, by the columns' indices.

    A column that turned out to be text after the first block is in neither ``numbers`` nor ``texts``.

    Args:
        numbers: the values of each plain column.
        first_blocks: the text of their first rows.
        texts: the cells of each column that was text from the first block on.
        sampled: the columns that are not needed.
        line_numbers: the line on which each row ends, as uint32.
    """

    numbers: dict[int, _NumberColumnBuilder]
    first_blocks: _FirstBlocks
    texts: dict[int, TextColumnBuilder]
    sampled: dict[int, Sequence[str]]
    line_numbers: Array


def _read_first_pass(
    body: CsvBody, numeric: Sequence[int], markers: Collection[str], unneeded: Collection[int]
) -> _FirstPass:
    """Read each of the ``numeric`` columns as numbers until a block shows that it is not plain, and the others as text.

    ``markers`` are the missing-value markers that those columns are known to use.
    """
    blocks = _iter_utf8_blocks(body)
    first_data = next(blocks, None)
    if first_data is None:
        raise IrregularCsv

    # The first block may show that more columns are text, and is then read again.
    tokenizer = Tokenizer(body.delimiter, body.width, markers)
    all_columns = set(range(body.width))
    first = tokenizer.tokenize(first_data, numeric, sorted(all_columns.difference(numeric)))
    if len(first.numbers) < len(numeric):
        first = tokenizer.tokenize(first_data, list(first.numbers), sorted(all_columns.difference(first.numbers)))

    texts = {column: TextColumnBuilder() for column in first.texts if column not in unneeded}
    first_blocks = _FirstBlocks(body, list(first.numbers))
    expected_rows = len(first.row_lines) * body.path.stat().st_size // len(first_data)
    numbers = {column: _NumberColumnBuilder(expected_rows) for column in first.numbers}
    line_numbers = _GrowingArray(np.uint32, expected_rows)
    lines_before = body.skipped
    samples: dict[int, list[str]] = {column: [] for column in unneeded}

    def list_unfinished_samples() -> list[int]:
        return [column for column, cells in samples.items() if len(cells) < _HEAD_ROWS]

    # A block may be requested before the previous ones are stored, and then has columns that are no longer wanted.
    def request(data: bytes) -> Callable[[], Block]:
        return partial(tokenizer.tokenize, data, list(numbers), [*texts, *list_unfinished_samples()])

    in_threads = _choose_block_size(body.width) <= _MAX_THREADED_BLOCK_BYTES and may_use_threads()
    with closing(call_ahead(map(request, blocks), in_threads=in_threads)) as later_blocks:
        for block in chain([first], later_blocks):
            for column in list_unfinished_samples():
                samples[column] += copy_cells(block.texts[column][:_HEAD_ROWS])
            for column in numbers.keys() - block.numbers.keys():
                del numbers[column]
            for column, buffer in numbers.items():
                buffer.extend(block.numbers[column])
            for column, builder in texts.items():
                builder.extend(block.texts[column])

            first_blocks.offer(block.data, len(block.row_lines))
            line_numbers.extend(block.row_lines + lines_before)
            lines_before += block.n_lines

    lines = line_numbers.finish()
    tails = tokenizer.tokenize(block.data, (), unneeded).texts if unneeded else {}
    sampled: dict[int, Sequence[str]] = {
        column: SampledCells(samples[column][:_HEAD_ROWS], copy_cells(fields), len(lines))
        for column, fields in tails.items()
    }
    return _FirstPass(numbers, first_blocks, texts, sampled, lines)


def find_blank_rows(columns: Sequence[Sequence[str]]) -> Array:
    """Return the indices of the rows whose cells are all empty."""
    # A numeric column's text must be read from the file again, so all cheaper tests come first.
    blank = np.ones(len(columns[0]), bool)
    for cells in columns:
        if isinstance(cells, NumberCells) and blank.any():
            blank &= cells.absent

    for cells in sorted(columns, key=lambda cells: (isinstance(cells, SampledCells), isinstance(cells, NumberCells))):
        if blank.any():
            blank &= match_cells(cells, frozenset([""]))

    return np.flatnonzero(blank)


def _read_texts(body: CsvBody, columns: Collection[int]) -> dict[int, Sequence[str]]:
    """Read some columns as text, in a pass of their own over the file."""
    if not columns:
        return {}

    builders = {column: TextColumnBuilder() for column in columns}
    tokenizer = Tokenizer(body.delimiter, body.width)
    for data in _iter_utf8_blocks(body):
        for column, fields in tokenizer.tokenize(data, (), columns).texts.items():
            builders[column].extend(fields)

    return {column: builder.finish() for column, builder in builders.items()}


def _iter_utf8_blocks(body: CsvBody) -> Iterator[bytes]:
    """Yield the blocks as UTF-8 in NFC, which is the text that the reference parser sees."""
    for data in _iter_blocks(body, _choose_block_size(body.width)):
        if b"\0" in data:
            raise IrregularCsv
        if data.isascii():
            yield data
            continue

        try:
            text = data.decode(body.encoding.removesuffix("-sig"))
        except UnicodeError:
            raise IrregularCsv from None
        yield normalize("NFC", text).encode()


def _choose_block_size(width: int) -> int:
    """Return the bytes per block. It grows more slowly once a block and its field positions would leave the CPU cache."""
    size = width * _BYTES_PER_COLUMN
    if size > _CACHED_BLOCK_BYTES:
        size = max(_CACHED_BLOCK_BYTES, size // 64)
    return min(size, _MAX_BLOCK_BYTES)


def _iter_blocks(body: CsvBody, size: int) -> Iterator[bytes]:
    """Yield the lines after ``body.skipped`` in blocks of about ``size`` bytes that end outside quotes."""
    pending = bytearray()
    skipped = 0
    search_size = size
    with closing(iter_line_chunks(body.path)) as chunks:
        for chunk in chunks:
            is_start_of_file = not pending and not skipped
            if is_start_of_file:
                chunk = chunk.removeprefix(codecs.BOM_UTF8)

            pending += chunk
            skipped += _remove_lines(pending, body.skipped - skipped)
            while skipped == body.skipped and len(pending) >= search_size:
                end = find_block_end(pending, search_size)
                if end:
                    yield bytes(memoryview(pending)[:end])
                    del pending[:end]
                    search_size = size
                else:  # a single row is longer
                    search_size *= 2

    if skipped < body.skipped:
        raise IrregularCsv

    while pending.endswith((b"\r", b"\n")):  # in place, since each copy of a wide table's block takes milliseconds
        del pending[-1]
    if pending:
        pending += b"\n"
        yield bytes(pending)


def _remove_lines(data: bytearray, count: int) -> int:
    """Remove up to ``count`` complete lines from the start of ``data``, and return how many were removed."""
    for removed in range(count):
        end = data.find(b"\n") + 1
        if not end:
            return removed
        if b"\r" in data[:end].removesuffix(b"\r\n"):  # the reference parser would count a lone CR as a line's end
            raise IrregularCsv
        del data[:end]

    return count


def find_block_end(data: bytes | bytearray, size: int) -> int:
    """Return the end of one of the last lines within ``size`` bytes, after an even number of quotes if possible."""
    last_line_end = data.rfind(b"\n", 0, size) + 1

    # Go back line by line while the end lies within quotes.
    end = last_line_end
    quotes = _count_quotes(data, end)
    for _ in range(_MAX_LINES_BACK):
        if quotes % 2 == 0:
            return end

        start = data.rfind(b"\n", 0, end - 1) + 1
        quotes -= data.count(b'"', start, end)
        end = start

        # An end of 0 makes the caller search a larger block, which must not go on without limit.
        if not end and size > _MAX_BLOCK_BYTES:
            break

    return last_line_end  # a quote within an unquoted field, such as an inch mark, is never closed


def _count_quotes(data: bytes | bytearray, end: int) -> int:
    """Count the quotes before ``end``. ``bytearray.count`` takes ten times as long."""
    if b'"' not in data:
        return 0
    return int(np.count_nonzero(np.frombuffer(data, np.uint8, end) == ord('"')))


@final
class _TextSource:
    """Reads the text of numeric columns from the file again, for the few options and errors that need it.

    Create it before the first pass over the file, since it notes the file's version then.

    Attributes:
        unread: the numeric columns whose text has not been read; the caller sets it after the first pass.
    """

    def __init__(self, body: CsvBody) -> None:
        self._body = body
        self._version = self._get_version(body.path)
        self._passes = 0
        self._texts: dict[int, Sequence[str]] = {}
        self.unread: set[int] = set()

    @staticmethod
    def _get_version(path: Path) -> tuple[int, int, int]:
        status = path.stat()
        return status.st_ino, status.st_size, status.st_mtime_ns

    def read(self, column: int) -> Sequence[str] | None:
        """Return a column's text, or None if the file has changed."""
        with suppress(OSError, DataError, IrregularCsv):
            if column in self.unread and self._get_version(self._body.path) == self._version:
                # After a few passes for single columns, one pass reads all the others, so that time stays linear.
                self._passes += 1
                columns = [column] if self._passes <= _MAX_SINGLE_COLUMN_PASSES else self.unread
                self._texts |= _read_texts(self._body, columns)
                self.unread -= self._texts.keys()
        return self._texts.get(column)
