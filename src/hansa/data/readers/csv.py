"""A CSV reader for real-world exports: detects compression, encoding and delimiter, and handles unnamed columns."""

from __future__ import annotations

import bz2
import codecs
import csv
import gzip
import io
import lzma
import zipfile
import zlib
from array import array
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from pathlib import Path
from typing import Final, final
from unicodedata import normalize

from hansa.data.readers.detection.layout import detect_layout, iter_rows
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.string_column import StringColumn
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
_OTHER_FORMATS: Final = (
    (b"\xd0\xcf\x11\xe0", "an Excel workbook; save the sheet as CSV"),
    (b"PAR1", "a Parquet table; use parquet: instead of csv:"),
    (b"\x28\xb5\x2f\xfd", "compressed with Zstandard; decompress it first"),
    (b"%PDF", "a PDF; save the table as CSV"),
)


@final
@dataclass(frozen=True, slots=True)
class CsvDialect:
    """The dialect of a CSV file. The option names follow ``pandas.read_csv``.

    Args:
        header: the column names, if the file has no header row.
        delimiter: the field separator, or a name such as ``tab``; empty detects it from the first lines.
        encoding: a Python codec name; empty follows the byte-order mark, or else uses UTF-8.
        skiprows: the number of lines to skip before the table.
    """

    header: tuple[str, ...] = ()
    delimiter: str = ""
    encoding: str = ""
    skiprows: int = 0


def read_csv(path: Path, layout: CsvDialect) -> RawTable:
    """Read one CSV file, detecting gzip, bzip2, xz or zip compression from its magic bytes.

    Raises:
        DataError: the file is empty or not text, or a line has the wrong number of fields.
    """
    text = read_decoded(path, layout.encoding)
    # Split lines lazily: a list of millions of lines takes several times the memory of the text.
    delimiter, skipped = detect_layout(_iter_lines(text), path, layout.delimiter, layout.skiprows, layout.header)
    try:
        return _transpose_rows(
            iter_rows(islice(_iter_lines(text), skipped, None), delimiter, skipped), layout.header, path
        )
    except csv.Error as error:
        raise DataError(f"{path} cannot be read as CSV: {error}") from error


def read_decoded(path: Path, encoding: str) -> str:
    """Return a file's text, decompressed; an empty ``encoding`` follows the byte-order mark, or else uses UTF-8."""
    return _decode(_decompress(path), path, encoding)


def _iter_lines(text: str) -> Iterator[str]:
    """Yield lines with their terminators, which may be LF, CRLF or CR."""
    start = 0
    while start < len(text):
        end = text.find("\n", start + _CHARS_PER_CHUNK) + 1 or len(text)
        yield from io.StringIO(text[start:end], newline="")
        start = end


def _transpose_rows(rows: Iterator[tuple[int, list[str]]], header: Sequence[str], path: Path) -> RawTable:
    """Transpose rows into a table. The first row is the header unless ``header`` is given."""
    names, lookahead = list(header), [*islice(rows, 1 if header else 2)]
    if not names and lookahead:
        names = [name.strip() for name in lookahead.pop(0)[1]]
        if lookahead and 1 < len(names) == len(lookahead[0][1]) - 1 and lookahead[0][1][-1].strip():
            names.insert(0, "")  # R writes row names without a header for them
    if not lookahead:
        raise DataError(f"{path} has no rows")
    columns, line_numbers = [StringColumn() for _ in names], array("I")
    ragged, rows, size = list[tuple[int, int, int]](), chain(lookahead, rows), max(_FIELDS_PER_CHUNK // len(names), 64)
    while chunk := [*islice(rows, size)]:
        lines, records = zip(*chunk, strict=True)
        line_numbers.extend(lines)
        if {*map(len, records)} != {len(names)}:
            ragged += [(line, len(row), _count_used_fields(row)) for line, row in chunk if len(row) != len(names)]
            records = tuple([*row, *[""] * (len(names) - len(row))] for row in records)
        for column, cells in zip(columns, zip(*records, strict=False), strict=False):
            column.extend(map(str.strip, cells))
    names = _validate_header(names, columns, ragged, path)
    return RawTable(
        dict(zip(names, columns, strict=False)), RowOrigins.of(f"{path.name}, line", line_numbers), (_stem(path),)
    )


def _count_used_fields(row: Sequence[str]) -> int:
    """Return the number of fields up to the last one that is not blank."""
    return max((index + 1 for index, text in enumerate(row) if text.strip()), default=0)


def _validate_header(
    names: list[str], columns: Sequence[Sequence[str]], ragged: Sequence[tuple[int, int, int]], path: Path
) -> list[str]:
    """Validate the header and row widths, and return the column names without trailing blank columns.

    Args:
        names, columns: the file's header and columns.
        ragged: (line, field count, field count without trailing blanks) for each row of unexpected width.
        path: the file.
    """
    while len(names) > 1 and not names[-1] and not any(columns[len(names) - 1]):
        if any(used >= len(names) for _, _, used in ragged):
            break
        names.pop()
    for line, width, used in ragged:
        if width < len(names) or used > len(names):
            raise DataError(
                f"{path}, line {line}: {width} fields, but the table has {len(names)} columns; correct the line, "
                "or set delimiter= or skiprows="
            )
    for index, name in enumerate(names):
        if name in names[:index]:
            raise DataError(f"{path} has two columns named '{name}'; name the columns with header=a,b,...")
        if not name and index:
            raise DataError(
                f"{path}: column {index + 1} has values but no name; name it, or skip the lines above the header with skiprows="
            )
    return names


def _decompress(path: Path) -> bytes:
    """Return a file's decompressed bytes, or the bytes of the only member of a zip archive.

    Raises:
        DataError: the file is corrupt or is not a text table.
    """
    raw = path.read_bytes()
    for magic, description in _OTHER_FORMATS:
        if raw.startswith(magic):
            raise DataError(f"{path} is {description}")
    try:
        if raw.startswith(b"\x1f\x8b"):
            return gzip.decompress(raw)
        if raw.startswith(b"BZh"):
            return bz2.decompress(raw)
        if raw.startswith(b"\xfd7zXZ\x00"):
            return lzma.decompress(raw)
        if raw.startswith(b"PK\x03\x04"):
            with zipfile.ZipFile(io.BytesIO(raw)) as archive:
                members = [name for name in archive.namelist() if not name.endswith("/") and "__MACOSX" not in name]
                if "[Content_Types].xml" in members:
                    raise DataError(f"{path} is an Excel workbook; save the sheet as CSV")
                if len(members) != 1:
                    raise DataError(f"{path} holds {len(members)} files; extract it and load one of them")
                return archive.read(members[0])
    except (OSError, EOFError, ValueError, RuntimeError, zlib.error, lzma.LZMAError, zipfile.BadZipFile) as error:
        raise DataError(f"{path} cannot be decompressed: {error}") from error
    return raw


def _decode(raw: bytes, path: Path, encoding: str) -> str:
    if raw[257:262] == b"ustar":
        raise DataError(f"{path} is a tar archive; extract it and load its files")
    codec_name = encoding or next((codec for bom, codec in _BOMS if raw.startswith(bom)), "utf-8")
    nul_error = DataError(
        f"{path} cannot be read as CSV: it holds NUL characters; try encoding=utf-16-le, or save it as UTF-8"
    )
    if codec_name == "utf-8" and b"\0" in raw:
        raise nul_error
    try:
        text = raw.decode(codec_name)
    except LookupError as error:
        raise DataError(f"{path}: unknown encoding '{encoding}'; try utf-8, cp1252 or latin-1") from error
    except UnicodeError as error:
        start = error.start if isinstance(error, UnicodeDecodeError) else 0
        line = raw[:start].count(b"\n") + 1
        raise DataError(
            f"{path} cannot be read as CSV: line {line} is not {codec_name}; set the file's encoding, "
            "such as encoding=cp1252 for Windows or encoding=latin-1"
        ) from error
    if "\0" in text:
        raise nul_error
    # Normalize to NFC: otherwise a decomposed é at one party would make the same word a different category.
    return normalize("NFC", text.removeprefix("\ufeff"))


def _stem(path: Path) -> str:
    """Return a file's name without its extension and compression suffix.

    >>> _stem(Path("north.csv.gz")), _stem(Path("processed.va.data"))
    ('north', 'processed.va')
    """
    return Path(path.stem).stem if path.suffix.lower() in (".gz", ".bz2", ".xz", ".zip") else path.stem
