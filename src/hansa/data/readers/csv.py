"""A CSV reader for real-world exports: it detects compression, encoding and delimiter, and handles unnamed columns.

The first lines tell the file's layout and its header. PyArrow then parses the rows, in :mod:`hansa.data.readers.tokenizing`.
"""

from __future__ import annotations

import csv
from collections.abc import Collection, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import islice, tee
from pathlib import Path
from typing import NamedTuple, final

from hansa.core.csv_output import unescape_cell
from hansa.core.table.spelling import fold
from hansa.data.read_context import ReadContext
from hansa.data.readers import limits
from hansa.data.readers.detection.encoding import Guess, guess_encoding
from hansa.data.readers.detection.extra_rows import drop_extra_rows
from hansa.data.readers.detection.layout import detect_layout, iter_rows
from hansa.data.readers.raw_table import FileLayout, RawTable, make_empty_table
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.tokenizing.decompression import iter_decompressed
from hansa.data.readers.tokenizing.fields import RaggedRow
from hansa.data.readers.tokenizing.rows import read_rows
from hansa.data.readers.tokenizing.text import CsvBody, WrongEncoding, iter_lines
from hansa.errors import DataError


@final
@dataclass(frozen=True, slots=True)
class CsvDialect:
    """The dialect of a CSV file. The option names follow ``pandas.read_csv``.

    Args:
        header: the column names, if the file has no header row.
        delimiter: the field separator, or a name such as ``tab``; empty detects it from the first lines.
        encoding: a Python codec name; a byte-order mark overrides it. If empty, it is UTF-8 or is guessed.
        skiprows: the number of lines to skip before the table; 0 detects the header.
    """

    header: tuple[str, ...] = ()
    delimiter: str = ""
    encoding: str = ""
    skiprows: int = 0


def read_csv(
    path: Path, layout: CsvDialect, context: ReadContext, *, wanted: Collection[str] = (), only: Collection[str] = ()
) -> RawTable:
    """Read one CSV file, detecting gzip, bzip2, xz or zip compression from its magic bytes.

    ``wanted`` lists columns that the header is known to have, which tells it from notes above it. If ``only`` lists folded
    names, a large file's other columns are :class:`~hansa.data.readers.cells.typed.SampledCells`. The caller passes the table
    to :func:`~hansa.data.readers.detection.encoding.warn_of_guess`.

    Raises:
        DataError: the file is empty or not text, exceeds a limit, or has a line with the wrong number of fields.
    """
    limits.apply_field_limit()
    try:
        return _read_table(path, layout, Guess(), wanted, only, context)
    except WrongEncoding:
        guess = Guess() if layout.encoding else guess_encoding(iter_decompressed(path))
        if not guess.codec:
            raise

    return _read_table(path, replace(layout, encoding=guess.codec), guess, wanted, only, context)


class _Head(NamedTuple):
    """What a file's first lines tell.

    Args:
        delimiter: the field separator.
        lines_above: the number of lines above the header.
        header_end: the header's last line; for a file without a header, ``lines_above``.
        names: the header's cells.
        first_row: the fields of the first row below it; empty if there is none.
    """

    delimiter: str
    lines_above: int
    header_end: int
    names: list[str]
    first_row: list[str]


def _read_table(
    path: Path, dialect: CsvDialect, guess: Guess, wanted: Collection[str], only: Collection[str], context: ReadContext
) -> RawTable:
    """Read a file whose encoding is settled."""
    head = _read_head(path, dialect, wanted)
    if not head.first_row:
        return make_empty_table(head.names, str(path), context)

    names = _name_fields(head, has_header_row=not dialect.header)
    limits.check_columns(path, len(names))

    spellings = {column: {fold(name), fold(unescape_cell(name))} for column, name in enumerate(names) if name}
    unneeded = {column for column in spellings if only and spellings[column].isdisjoint(only)}
    body = CsvBody(path, dialect.encoding, head.delimiter, skipped=head.header_end, width=len(names))
    columns, lines, ragged = read_rows(body, unneeded)
    names = _validate_header(names, columns, ragged, path)

    origins = RowOrigins.of(f"{path.name}, line", lines)
    layout = FileLayout(head.delimiter, guess.codec, head.lines_above, encoding_doubt=guess.doubt)
    table = RawTable(dict(zip(names, columns, strict=False)), origins, (get_stem(path),), (layout,))
    return _drop_ragged_rows(table, ragged, path)


def _read_head(path: Path, dialect: CsvDialect, wanted: Collection[str]) -> _Head:
    """Detect a file's layout, and read its header."""
    with closing(iter_lines(path, dialect.encoding)) as file:
        sampled_lines, lines = tee(file)
        delimiter, above = detect_layout(
            sampled_lines, path, dialect.delimiter, dialect.skiprows, dialect.header, wanted
        )

        try:
            rows = iter_rows(islice(lines, above, None), delimiter, above)
            header_end, names = (above, list(dialect.header)) if dialect.header else next(rows, (above, []))
            _, first_row = next(rows, (0, []))
        except csv.Error as error:
            message = f"{path} cannot be read as CSV: {error}"
            if "limit" in str(error):  # the csv module's error for a field that is too long
                message += "; close its quote, or raise the environment variable HANSA_MAX_FIELD_LENGTH"
            raise DataError(message) from error

    return _Head(delimiter, above, header_end, [name.strip() for name in names], first_row)


def _name_fields(head: _Head, *, has_header_row: bool) -> list[str]:
    """Return a name for each field of a row. Those of an index, and those after a trailing delimiter, are empty."""
    surplus = head.first_row[len(head.names) :]
    if not "".join(surplus).strip():
        return head.names + [""] * len(surplus)

    # R writes row names as a first column without a header.
    has_row_names = has_header_row and len(head.names) > 1 and len(surplus) == 1
    return ["", *head.names] if has_row_names else list(head.names)


def _drop_ragged_rows(table: RawTable, ragged: Sequence[RaggedRow], path: Path) -> RawTable:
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


def _validate_header(
    names: list[str], columns: Sequence[Sequence[str]], ragged: Sequence[RaggedRow], path: Path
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


def get_stem(path: Path) -> str:
    """Return a file's name without its extension and compression suffix.

    >>> get_stem(Path("north.csv.gz")), get_stem(Path("processed.va.data"))
    ('north', 'processed.va')
    """
    if path.suffix.lower() in (".gz", ".bz2", ".xz", ".zip"):
        return Path(path.stem).stem
    return path.name if path.is_dir() and path.suffix != ".parquet" else path.stem
