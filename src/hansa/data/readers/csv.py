"""A CSV reader for real-world exports: it detects compression, encoding and delimiter, and handles unnamed columns.

The *reference parser* in this module decodes a whole file and splits it with :mod:`csv`. A large file is first offered
to the streaming reader in :mod:`hansa.data.readers.tokenizing.large_csv`, which raises ``IrregularCsv`` for anything
that it might read differently. The reference parser then reads the file from the start.
"""

from __future__ import annotations

import codecs
import csv
import io
import re
from array import array
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from itertools import chain, islice
from pathlib import Path
from typing import Final, NamedTuple, final
from unicodedata import normalize

import numpy as np

from hansa.core.csv_output import unescape_cell
from hansa.core.table.spelling import fold
from hansa.core.tensor import Array
from hansa.data.read_context import ReadContext
from hansa.data.readers import limits
from hansa.data.readers.detection.encoding import Guess, detect_utf16, guess_code_page, is_utf8
from hansa.data.readers.detection.extra_rows import drop_extra_rows
from hansa.data.readers.detection.layout import detect_layout, iter_rows
from hansa.data.readers.raw_table import FileLayout, RawTable, make_empty_table
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.string_column import StringColumn
from hansa.data.readers.tokenizing import IrregularCsv
from hansa.data.readers.tokenizing.decompression import iter_decompressed, iter_line_chunks
from hansa.errors import DataError

_FIELDS_PER_CHUNK: Final = 1 << 16
"""The number of fields materialized as Python strings at a time, for tables of up to a thousand columns."""
_CHARS_PER_CHUNK: Final = 1 << 20
"""The number of characters split into lines at a time."""
_BOMS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_HEAD_LINES: Final = 1200
"""The number of lines from which a large file's encoding and layout are detected."""
_SAMPLE_ROWS: Final = 32
"""The number of a large file's first rows that the reference parser reads, including the header."""
_MIN_LARGE_BYTES: Final = 1 << 20
"""Below this size, the reference parser takes only a few hundredths of a second, and saves the import of PyArrow.

The data version hashes the numbers of a streamed column, but the text of a small file. A change of this threshold, or of
``_HEAD_LINES``, would therefore void owners' approvals.
"""
_TAR_MAGIC_POSITION: Final = slice(257, 262)


@final
@dataclass(frozen=True, slots=True)
class CsvDialect:
    """The dialect of a CSV file. The option names follow ``pandas.read_csv``.

    Args:
        header: the column names, if the file has no header row.
        delimiter: the field separator, or a name such as ``tab``; empty detects it from the first lines.
        encoding: a Python codec name; empty follows the byte-order mark, or else detects it.
        skiprows: the number of lines to skip before the table; 0 detects the header.
    """

    header: tuple[str, ...] = ()
    delimiter: str = ""
    encoding: str = ""
    skiprows: int = 0


def read_csv(
    path: Path,
    layout: CsvDialect,
    context: ReadContext,
    *,
    wanted: Collection[str] = (),
    known_words: Mapping[str, int] | None = None,
    only: Collection[str] = (),
) -> RawTable:
    """Read one CSV file, detecting gzip, bzip2, xz or zip compression from its magic bytes.

    ``wanted`` lists columns that the header is known to have, which tells it from notes above it. ``known_words`` help to
    guess a code page; the caller passes the table to :func:`~hansa.data.readers.detection.encoding.warn_of_guess`. If ``only`` lists
    folded names, a large file's other columns are :class:`~hansa.data.readers.cells.typed.SampledCells`.

    Raises:
        DataError: the file is empty or not text, exceeds a limit, or has a line with the wrong number of fields.
    """
    limits.apply_field_limit()
    with suppress(IrregularCsv):
        return _read_large(path, layout, wanted, known_words, only, context)

    raw = b"".join(iter_line_chunks(path))
    guess = _infer_encoding(raw, path, layout, known_words)
    dialect = replace(layout, encoding=layout.encoding or guess.codec)
    text = _decode(raw, path, dialect.encoding)
    del raw

    table, _ = _parse_text(text, path, dialect, guess, wanted, context)
    return table


def _infer_encoding(head: bytes, path: Path, dialect: CsvDialect, known_words: Mapping[str, int] | None) -> Guess:
    """Return the encoding of a file that starts with ``head``; none if the options or a byte-order mark name it."""
    if dialect.encoding or _find_bom_codec(head):
        return Guess()

    utf16 = detect_utf16(head)
    if utf16 or is_utf8(head):
        return Guess(utf16)

    # The words may come from beyond the head, so that both parsers make the same guess.
    with closing(iter_line_chunks(path)) as chunks:
        return guess_code_page(chunks, known_words or {})


def _parse_text(
    text: str,
    path: Path,
    dialect: CsvDialect,
    guess: Guess,
    wanted: Collection[str],
    context: ReadContext,
    max_rows: int | None = None,
) -> tuple[RawTable, str]:
    """Parse a file or its first rows with the reference parser, and return the table and its delimiter."""
    # Split lines lazily: a list of millions of lines takes several times the memory of the text.
    delimiter, skipped = detect_layout(
        _iter_lines(text), path, dialect.delimiter, dialect.skiprows, dialect.header, wanted
    )
    try:
        rows = iter_rows(islice(_iter_lines(text), skipped, None), delimiter, skipped)
        layout = FileLayout(delimiter, guess.codec, skipped, encoding_doubt=guess.doubt)
        table = _transpose_rows(islice(rows, max_rows), dialect.header, path, layout, context)
    except csv.Error as error:
        message = f"{path} cannot be read as CSV: {error}"
        if "limit" in str(error):  # the csv module's error for a field that is too long
            message += "; close its quote, or raise the environment variable HANSA_MAX_FIELD_LENGTH"
        raise DataError(message) from error

    return table, delimiter


def _read_large(
    path: Path,
    dialect: CsvDialect,
    wanted: Collection[str],
    known_words: Mapping[str, int] | None,
    only: Collection[str],
    context: ReadContext,
) -> RawTable:
    """Read a file's first lines with the reference parser, and then stream all its rows in the same layout.

    Raises:
        IrregularCsv: the file is small, or needs the reference parser throughout.
    """
    raw = _read_head(path, dialect.skiprows + _HEAD_LINES)

    from hansa.data.readers.tokenizing.large_csv import CsvBody, read_body  # a small file does not get this far

    guess = _infer_encoding(raw, path, dialect, known_words)
    dialect = replace(dialect, encoding=dialect.encoding or guess.codec)
    try:
        text = _decode(raw, path, dialect.encoding)
        head, delimiter = _parse_text(text, path, dialect, guess, wanted, context, _SAMPLE_ROWS)
        if head.layouts[0].is_empty:
            raise IrregularCsv

        # The streaming reader starts at the first row of data, and takes its width from that row.
        skipped = int(head.origins.number[0]) - 1
        body_lines = islice(_iter_lines(text), skipped, None)
        _, first_row = next(iter_rows(body_lines, delimiter, 0))
    except DataError, csv.Error, StopIteration:
        raise IrregularCsv from None

    # If the first row spans several lines, ``skipped`` points into it. A line that the sample skips below that row may
    # only have seemed to be a footer.
    sample = [list(cells) for cells in head.columns.values()]
    starts_at_first_row = [text.strip() for text in first_row[: len(sample)]] == [cells[0] for cells in sample]
    if not starts_at_first_row or any(line > skipped for line in head.layouts[0].skipped_lines):
        raise IrregularCsv

    codec = _choose_codec(raw, dialect.encoding)
    del raw, text, body_lines  # the first lines of a wide table take many megabytes

    body = CsvBody(path=path, encoding=codec, delimiter=delimiter, skipped=skipped, width=len(first_row))
    spellings = [{fold(name), fold(unescape_cell(name))} for name in head.columns]
    unneeded = {column for column, names in enumerate(spellings) if only and names.isdisjoint(only)}
    columns, lines = read_body(body, sample, unneeded)
    _require_same_rows(head, columns, lines)

    origins = RowOrigins.of(head.origins.files[0], lines)
    return replace(head, columns=dict(zip(head.columns, columns, strict=False)), origins=origins)


def _require_same_rows(head: RawTable, columns: Sequence[Sequence[str]], lines: Array) -> None:
    """Raise ``IrregularCsv`` unless the streamed columns and line numbers are what the reference parser would give."""
    from hansa.data.readers.tokenizing.large_csv import find_blank_rows

    finds_same_rows = np.array_equal(lines[: len(head.origins)], head.origins.number)
    if not finds_same_rows or len(find_blank_rows(columns)):
        raise IrregularCsv

    unnamed_columns = columns[len(head.columns) :]  # these follow a trailing delimiter, and must be empty
    if any(any(cells) for cells in unnamed_columns):
        raise IrregularCsv


def _read_head(path: Path, lines: int) -> bytes:
    """Return a large file's first lines, ending outside quotes if possible.

    Raises:
        IrregularCsv: the file is too small or too short to be worth streaming.
    """
    head: list[bytes] = []
    size = 0
    line_ends: list[int] = []
    with closing(iter_line_chunks(path)) as chunks:
        for chunk in chunks:
            breaks = islice(re.finditer(b"\n", chunk), lines + 1 - len(line_ends))
            line_ends += [size + match.end() for match in breaks]
            head.append(chunk)
            size += len(chunk)
            if len(line_ends) > lines and size >= _MIN_LARGE_BYTES:
                break
        else:
            raise IrregularCsv

    from hansa.data.readers.tokenizing.large_csv import find_block_end

    data = b"".join(head)
    head.clear()
    return data[: find_block_end(data, line_ends[lines - 1])]


def read_decoded(path: Path, encoding: str) -> str:
    """Return a file's text, decompressed; an empty ``encoding`` follows the byte-order mark, or else uses UTF-8."""
    return _decode(b"".join(iter_decompressed(path)), path, encoding)


def _iter_lines(text: str) -> Iterator[str]:
    """Yield lines with their terminators, which may be LF, CRLF or CR."""
    start = 0
    while start < len(text):
        newline = text.find("\n", start + _CHARS_PER_CHUNK)
        end = len(text) if newline < 0 else newline + 1
        yield from io.StringIO(text[start:end], newline="")
        start = end


class _RaggedRow(NamedTuple):
    """A row whose number of fields differs from the header's. ``used_fields`` does not count trailing blank ones."""

    line: int
    fields: int
    used_fields: int


def _transpose_rows(
    rows: Iterator[tuple[int, list[str]]], header: Sequence[str], path: Path, layout: FileLayout, context: ReadContext
) -> RawTable:
    """Transpose (line number, fields) pairs into a table. The first row is the header unless ``header`` is given."""
    names = list(header)
    if not names:
        _, header_fields = next(rows, (0, []))
        names = [name.strip() for name in header_fields]

    first_row = next(rows, None)
    if first_row is None:
        return make_empty_table(names, str(path), context)

    # R writes row names as a first column without a header.
    _, first_fields = first_row
    has_extra_field = len(first_fields) == len(names) + 1 and first_fields[-1].strip()
    if not header and len(names) > 1 and has_extra_field:
        names.insert(0, "")

    limits.check_columns(path, len(names))
    columns, line_numbers, ragged = _collect_columns(chain([first_row], rows), len(names))
    names = _validate_header(names, columns, ragged, path)

    origins = RowOrigins.of(f"{path.name}, line", line_numbers)
    table = RawTable(dict(zip(names, columns, strict=False)), origins, (get_stem(path),), (layout,))
    return _drop_ragged_rows(table, ragged, path)


def _collect_columns(
    rows: Iterator[tuple[int, list[str]]], width: int
) -> tuple[list[StringColumn], Sequence[int], list[_RaggedRow]]:
    """Return the columns, each row's line number, and the ragged rows, which are padded or cut to ``width``."""
    columns = [StringColumn() for _ in range(width)]
    line_numbers = array("I")
    ragged: list[_RaggedRow] = []

    rows_per_chunk = max(_FIELDS_PER_CHUNK // width, 64)
    while chunk := list(islice(rows, rows_per_chunk)):
        lines, records = zip(*chunk, strict=True)
        line_numbers.extend(lines)
        if set(map(len, records)) != {width}:
            ragged += [_RaggedRow(line, len(row), _count_used_fields(row)) for line, row in chunk if len(row) != width]
            records = tuple(row + [""] * (width - len(row)) for row in records)

        for column, cells in zip(columns, zip(*records, strict=False), strict=False):
            column.extend(map(str.strip, cells))

    return columns, line_numbers, ragged


def _drop_ragged_rows(table: RawTable, ragged: Sequence[_RaggedRow], path: Path) -> RawTable:
    """Drop the rows of the wrong width that are notes or comments, and raise an error for any other."""
    width = len(table.columns)

    # Surplus fields that are blank, as after a trailing delimiter, do no harm.
    fields_by_line = {row.line: row.fields for row in ragged if row.fields < width or row.used_fields > width}
    if not fields_by_line:
        return table

    table = drop_extra_rows(table, fields_by_line)
    invalid_lines = fields_by_line.keys() - set(table.layouts[0].skipped_lines)
    if invalid_lines:
        line = min(invalid_lines)
        raise DataError(
            f"{path}, line {line}: {fields_by_line[line]} fields, but the table has {width} columns; correct the line, "
            "or set delimiter= or skiprows="
        )

    return table


def _count_used_fields(row: Sequence[str]) -> int:
    """Return the number of fields up to the last one that is not blank."""
    return max((index + 1 for index, text in enumerate(row) if text.strip()), default=0)


def _validate_header(
    names: list[str], columns: Sequence[Sequence[str]], ragged: Sequence[_RaggedRow], path: Path
) -> list[str]:
    """Remove the trailing blank columns from ``names``, check that the others are named and distinct, and return them."""
    # Trailing delimiters leave last columns that have neither a name nor values.
    while len(names) > 1 and not names[-1] and not any(columns[len(names) - 1]):
        if any(row.used_fields >= len(names) for row in ragged):
            break
        names.pop()

    earlier_names: set[str] = set()
    for index, name in enumerate(names):
        if name in earlier_names:
            raise DataError(f"{path} has two columns named '{name}'; name the columns with header=a,b,...")
        if not name and index > 0:  # an unnamed first column is an exported index
            raise DataError(
                f"{path}: column {index + 1} has values but no name; name it, or skip the lines above the header "
                "with skiprows="
            )
        earlier_names.add(name)
    return names


def _choose_codec(raw: bytes, encoding: str) -> str:
    """Return the given encoding, else the one that the byte-order mark names, and else UTF-8."""
    return encoding or _find_bom_codec(raw) or "utf-8"


def _find_bom_codec(raw: bytes) -> str:
    """Return the codec that the byte-order mark names, or an empty string if there is no mark."""
    for bom, codec in _BOMS:
        if raw.startswith(bom):
            return codec
    return ""


def _decode(raw: bytes, path: Path, encoding: str) -> str:
    """Return a file's bytes as text in NFC, without a byte-order mark.

    Raises:
        DataError: they are not text in this encoding.
    """
    if raw[_TAR_MAGIC_POSITION] == b"ustar":
        raise DataError(f"{path} is a tar archive; extract it and load its files")

    # NUL is valid UTF-8, but usually means UTF-16 without a byte-order mark. It is looked for before decoding too,
    # because such a file may also fail to decode, and this error helps more.
    codec_name = _choose_codec(raw, encoding)
    nul_error = DataError(
        f"{path} cannot be read as text: it holds NUL characters; try encoding=utf-16-le, or save it as UTF-8"
    )
    if codec_name == "utf-8" and b"\0" in raw:
        raise nul_error

    try:
        text = raw.decode(codec_name)
    except LookupError as error:
        raise DataError(f"{path}: unknown encoding '{encoding}'; try utf-8, cp1252 or latin-1") from error
    except UnicodeError as error:
        start = error.start if isinstance(error, UnicodeDecodeError) else 0
        line = len(raw[: start + 1].splitlines())
        raise DataError(
            f"{path} cannot be read as text: line {line} is not {codec_name}; correct that line if the others are, "
            "or else set the file's encoding, such as encoding=cp1252 for Western European Windows"
        ) from error

    if "\0" in text:
        raise nul_error

    # Normalize to NFC: otherwise a decomposed é at one party would make the same word a different category.
    return normalize("NFC", text.removeprefix("\ufeff"))


def get_stem(path: Path) -> str:
    """Return a file's name without its extension and compression suffix.

    >>> get_stem(Path("north.csv.gz")), get_stem(Path("processed.va.data"))
    ('north', 'processed.va')
    """
    if path.suffix.lower() in (".gz", ".bz2", ".xz", ".zip"):
        return Path(path.stem).stem
    return path.name if path.is_dir() and path.suffix != ".parquet" else path.stem
