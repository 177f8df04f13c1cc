"""Collects the blocks of a CSV file into columns.

A small file's columns hold its text. Those of a large file are typed, to save time and memory. A column of *plain* numbers,
as :mod:`hansa.data.readers.tokenizing.plain_numbers` defines them, is stored as float64, or in a long file as
:class:`Decimals`. Its text is rarely needed, so :class:`_TextSource` keeps that of the first rows, and reads the rest from
the file again.
"""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterable, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Final, NamedTuple, final

import numpy as np

from hansa.core import threads
from hansa.core.tensor import Array
from hansa.data.readers import limits
from hansa.data.readers.cells.arrow_strings import ArrowStrings, concatenate_strings
from hansa.data.readers.cells.decimals import Decimals, encode_decimals
from hansa.data.readers.cells.typed import NumberCells, SampledCells
from hansa.data.readers.string_column import StringColumn
from hansa.data.readers.tokenizing.fields import Fields, RaggedRow, split_block
from hansa.data.readers.tokenizing.plain_numbers import parse_plain_columns
from hansa.data.readers.tokenizing.text import CsvBody, iter_blocks
from hansa.data.readers.tokenizing.text_columns import TextColumnBuilder, copy_cells
from hansa.errors import DataError

_MIN_LARGE_CHARS: Final = 1 << 20
"""The data version hashes the numbers of a large file, but the text of a small one, so a change would void approvals."""
_BLOCK_CHARS: Final = 1 << 21
"""Each call of PyArrow has a fixed cost, which smaller blocks would not outweigh."""
_CHARS_PER_COLUMN: Final = 1 << 12
"""Blocks grow with the width, so that the calls per column and block take time linear in the file's size."""
_MAX_BLOCK_CHARS: Final = 1 << 24
_THREADS: Final = 2
"""Each thread holds a block in several forms, so more of them would raise the peak memory."""
_HEAD_ROWS: Final = 2048
"""The rows whose text a numeric column keeps. The detection of formats samples up to this many."""
_PROBED_ROWS: Final = 32
_MAX_SINGLE_COLUMN_PASSES: Final = 2


class Rows(NamedTuple):
    """A file's columns, the line on which each row ends, and the rows of another width, which were padded or cut."""

    columns: list[Sequence[str]]
    lines: Array
    ragged: list[RaggedRow]


def read_rows(body: CsvBody, unneeded: Collection[int]) -> Rows:
    """Read the rows of a file that has at least one.

    The ``unneeded`` columns of a large file are split and checked like the others, but only their first and last cells are
    kept.

    Raises:
        DataError: the file is not text, has an invalid quote, or exceeds a limit.
    """
    source = _TextSource(body)
    with closing(_iter_blocks(body)) as blocks:
        first, *others = islice(blocks, 2)
        if others or len(first) >= _MIN_LARGE_CHARS:
            return _read_large(body, first, chain(others, blocks), source, unneeded)

    fields = split_block(first, body)
    columns = [StringColumn() for _ in fields.columns]
    for column, texts in zip(columns, fields.columns, strict=True):
        column.extend(map(str.strip, texts.to_pylist()))

    return Rows(list(columns), fields.row_lines + body.skipped, _shift_lines(fields.ragged, body.skipped))


def _read_large(
    body: CsvBody, first_block: str, later_blocks: Iterable[str], source: _TextSource, unneeded: Collection[int]
) -> Rows:
    """Read each column as numbers until a block shows that it is not plain, and as text if the first block does."""

    def parse(block: str, numeric: Sequence[int]) -> tuple[Fields, dict[int, Array]]:
        fields = split_block(block, body)
        return fields, parse_plain_columns({column: fields.columns[column] for column in numeric})

    _keep_freed_memory()
    needed = [column for column in range(body.width) if column not in unneeded]
    first = split_block(first_block, body)

    # A cast that fails for many cells is slow, so a few rows first rule out most columns of text.
    candidates = parse_plain_columns({column: first.columns[column][:_PROBED_ROWS] for column in needed})
    first_numbers = parse_plain_columns({column: first.columns[column] for column in candidates})

    expected_rows = len(first.row_lines) * body.path.stat().st_size // len(first_block)
    numbers = {column: _NumberColumnBuilder(expected_rows) for column in first_numbers}
    texts = {column: TextColumnBuilder() for column in needed if column not in numbers}
    line_numbers = _GrowingArray(np.uint32, expected_rows)
    lines_before = body.skipped
    ragged: list[RaggedRow] = []
    last = first

    calls = (partial(parse, block, list(numbers)) for block in later_blocks)
    with closing(threads.call_ahead(calls, threads=_count_threads())) as results:
        for fields, values in chain([(first, first_numbers)], results):
            for column in numbers.keys() - values.keys():
                del numbers[column]
            for column, number_builder in numbers.items():
                number_builder.extend(values[column])
            for column, text_builder in texts.items():
                text_builder.extend(fields.columns[column])

            source.keep_head(fields)
            ragged += _shift_lines(fields.ragged, lines_before)
            line_numbers.extend(fields.row_lines + lines_before)
            lines_before += fields.n_lines
            last = fields if len(fields.row_lines) else last

    lines = line_numbers.finish()
    columns = {column: builder.finish() for column, builder in texts.items()}
    for column in unneeded:
        columns[column] = SampledCells(source.read_head(column), copy_cells(last.columns[column]), len(lines))

    source.unread = set(numbers)
    for column, builder in numbers.items():
        read_text = partial(source.read, column)
        read_head = partial(source.read_head, column)
        columns[column] = NumberCells(builder.finish(), None, read_text, is_text=True, read_head=read_head)

    # A column that turned out to be text after the first block has lost its earlier cells, and takes a second pass.
    columns |= _read_texts(body, set(needed) - columns.keys())
    _release_arrow_memory()
    return Rows([columns[column] for column in range(body.width)], lines, ragged)


def _read_texts(body: CsvBody, columns: Collection[int]) -> dict[int, Sequence[str]]:
    """Read some columns as text, in a pass of their own over the file."""
    if not columns:
        return {}

    builders = {column: TextColumnBuilder() for column in columns}
    for block in _iter_blocks(body):
        fields = split_block(block, body)
        for column, builder in builders.items():
            builder.extend(fields.columns[column])

    return {column: builder.finish() for column, builder in builders.items()}


def _iter_blocks(body: CsvBody) -> Generator[str]:
    size_for_width = min(body.width * _CHARS_PER_COLUMN, _MAX_BLOCK_CHARS)
    return iter_blocks(body, max(_BLOCK_CHARS, size_for_width))


def _shift_lines(rows: Iterable[RaggedRow], lines_before: int) -> list[RaggedRow]:
    return [row._replace(line=row.line + lines_before) for row in rows]


def _count_threads() -> int:
    """Return how many blocks to parse at once. PyArrow's count of cores follows ``OMP_NUM_THREADS``."""
    import pyarrow as pa

    return 1 if threads.has_address_space_limit() else min(int(pa.cpu_count()), _THREADS)


def _keep_freed_memory() -> None:
    """Make glibc reuse a block's temporary arrays, instead of returning them to the system and faulting them in again.

    Its thresholds for that follow the largest allocation that has been freed; see M_MMAP_THRESHOLD in mallopt(3). In a
    new process they are low, and the page faults would take a quarter of the time. The array is never touched, so it
    costs no memory, and has no effect on other allocators.
    """
    np.empty(8 * _BLOCK_CHARS, np.uint8)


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
        self._first_blocks: list[list[ArrowStrings]] = []
        self._first_rows = 0
        self._first_bytes = 0
        self._heads: dict[int, Sequence[str]] = {}
        self.unread: set[int] = set()

    @staticmethod
    def _get_version(path: Path) -> tuple[int, int, int]:
        status = path.stat()
        return status.st_ino, status.st_size, status.st_mtime_ns

    def keep_head(self, fields: Fields) -> None:
        """Keep the next block's fields, unless there are enough."""
        if self._first_rows < _HEAD_ROWS and self._first_bytes < _MAX_BLOCK_CHARS:
            self._first_blocks.append(fields.columns)
            self._first_rows += len(fields.row_lines)
            self._first_bytes += sum(column.get_total_buffer_size() for column in fields.columns)

    def read_head(self, column: int) -> Sequence[str]:
        """Return the text of a column's first rows."""
        if column not in self._heads:
            texts = concatenate_strings([columns[column] for columns in self._first_blocks])
            self._heads[column] = copy_cells(texts[:_HEAD_ROWS])
        return self._heads[column]

    def read(self, column: int) -> Sequence[str] | None:
        """Return a column's text, or None if the file has changed."""
        with suppress(OSError, DataError):
            if column in self.unread and self._get_version(self._body.path) == self._version:
                # After a few passes for single columns, one pass reads all the others, so that time stays linear.
                self._passes += 1
                columns = [column] if self._passes <= _MAX_SINGLE_COLUMN_PASSES else self.unread
                self._texts |= _read_texts(self._body, columns)
                self.unread -= self._texts.keys()
        return self._texts.get(column)
