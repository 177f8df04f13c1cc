"""Decodes a text file, and cuts a CSV file into blocks of whole rows, so that it is never in memory at once."""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import accumulate, chain, islice
from pathlib import Path
from typing import Any, Final, TextIO, final
from unicodedata import normalize

from hansa.data.readers import limits
from hansa.data.readers.tokenizing.decompression import iter_decompressed, iter_line_chunks
from hansa.errors import DataError

_BOMS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_TAR_MAGIC_POSITION: Final = slice(257, 262)


class WrongEncoding(DataError):
    """A file is not text in the encoding with which it was read."""


@final
@dataclass(frozen=True, slots=True)
class CsvBody:
    """The location and dialect of a file's rows.

    Args:
        path, encoding, delimiter: the file and its dialect. The delimiter " " stands for any run of spaces and tabs.
        skipped: the number of lines before the first row.
        width: the number of fields in each row.
    """

    path: Path
    encoding: str
    delimiter: str
    skipped: int
    width: int

    @property
    def quoted_field(self) -> str:
        """The pattern of a field in quotes. A quote that does not begin its field, such as an inch mark, is text."""
        return rf'(?<![^{self.separators}])"[^"]*+(?:""[^"]*+)*+"'

    @property
    def separators(self) -> str:
        """The characters that end a field, escaped for a pattern's character class."""
        return re.escape(" \t" if self.delimiter == " " else self.delimiter) + r"\r\n"


def read_decoded(path: Path, encoding: str) -> str:
    """Return a file's text, decompressed. Without a byte-order mark, an empty ``encoding`` means UTF-8."""
    with _open_text(path, encoding, iter_decompressed(path)) as file:
        return _clean(file.read(), path)


def iter_lines(path: Path, encoding: str) -> Generator[str]:
    """Yield a file's lines with their terminators, which may be LF, CRLF or CR."""
    with _open_text(path, encoding, iter_line_chunks(path)) as file:
        for line in file:
            yield _clean(line, path)


def iter_blocks(body: CsvBody, size: int) -> Generator[str]:
    """Yield a file's rows in blocks of at least ``size`` characters, apart from the last.

    PyArrow would read ``"1"2`` as 12, and would take all rows after an unclosed quote for one cell. The search for a
    block's end has to follow the quotes anyway, so it rejects both.

    Raises:
        DataError: the file is not text, exceeds a limit, or has an invalid quote.
    """
    quoted_field = re.compile(body.quoted_field)
    valid_text = re.compile(rf'(?:[^"]++|{body.quoted_field}(?![^{body.separators}])|(?<=[^{body.separators}])")*+')

    def skip_valid(text: str, start: int) -> int:
        match = valid_text.match(text, start) if '"' in text else None
        return match.end() if match else len(text)

    with _open_text(body.path, body.encoding, iter_line_chunks(body.path)) as file:
        offset = sum(map(len, islice(file, body.skipped)))
        while block := file.read(size) + file.readline():
            # The valid text ends at a quote that is either invalid, or closed in a later line.
            end = skip_valid(block, 0)
            while end < len(block):
                line = file.readline()
                if not line or quoted_field.match(block, end) or len(block) - end > limits.get_max_field_length():
                    raise _explain_quote(body, offset + end)

                block += line
                end = skip_valid(block, end)

            offset += len(block)
            yield _clean(block, body.path)


def _explain_quote(body: CsvBody, offset: int) -> DataError:
    """Return the error for the quote that is this many characters into the file."""
    with _open_text(body.path, body.encoding, iter_decompressed(body.path), errors="replace") as file:
        line_ends = accumulate(map(len, file))
        line = next((number for number, end in enumerate(line_ends, 1) if end > offset), 1)

    return DataError(
        f"{body.path} cannot be read as CSV: a field in line {line} begins with a quote, but does not end with one "
        "within HANSA_MAX_FIELD_LENGTH characters; close its quote, and double any quotes inside it"
    )


def _clean(text: str, path: Path) -> str:
    """Return text in NFC, since a decomposed é at one party would make the same word a different category."""
    if "\0" in text:  # it is valid UTF-8, but usually means UTF-16 without a byte-order mark
        raise WrongEncoding(
            f"{path} cannot be read as text: it holds NUL characters; try encoding=utf-16-le, or save it as UTF-8"
        )
    return normalize("NFC", text)


@contextmanager
def _open_text(path: Path, encoding: str, chunks: Generator[bytes], errors: str = "strict") -> Iterator[TextIO]:
    """Open a file's ``chunks`` as text, and explain any error in decoding them."""
    with closing(chunks):
        start = next(chunks, b"")
        if start[_TAR_MAGIC_POSITION] == b"ustar":
            raise DataError(f"{path} is a tar archive; extract it and load its files")

        try:
            codec = _choose_codec(start, encoding)
            file = io.TextIOWrapper(io.BufferedReader(_ChunkReader(chain([start], chunks))), codec, errors, newline="")
        except LookupError as error:
            raise DataError(f"{path}: unknown encoding '{encoding}'; try utf-8, cp1252 or latin-1") from error

        try:
            yield file
        except UnicodeDecodeError as error:
            with _open_text(path, encoding, iter_decompressed(path), errors="replace") as lines:
                line = next((number for number, text in enumerate(lines, 1) if "\ufffd" in text), 1)
            raise WrongEncoding(
                f"{path} cannot be read as text: line {line} is not {codec}; correct that line if the others are, "
                "or else set the file's encoding, such as encoding=cp1252 for Western European Windows"
            ) from error


def _choose_codec(start: bytes, encoding: str) -> str:
    """Return the codec that a byte-order mark names, else the given one, and else UTF-8."""
    for bom, codec in _BOMS:
        if start.startswith(bom):
            return codec

    # Python's streams cannot read these two without a mark. Windows writes them in little-endian order.
    name = codecs.lookup(encoding or "utf-8").name
    return f"{name}-le" if name in ("utf-16", "utf-32") else name


@final
class _ChunkReader(io.RawIOBase):
    """Presents chunks of bytes as a file."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = chunks
        self._unread = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        self._unread = self._unread or memoryview(next(self._chunks, b""))
        size = min(len(buffer), len(self._unread))
        buffer[:size] = self._unread[:size]
        self._unread = self._unread[size:]
        return size
