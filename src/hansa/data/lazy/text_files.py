"""Random access to the records of text, JSON Lines, JSON and CSV files."""

from __future__ import annotations

import codecs
import copy
import io
import json
from array import array
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate
from pathlib import Path
from typing import IO, Any, Final, final

from hansa.core.platforms import open_shared
from hansa.data.read_context import WITHOUT_DP
from hansa.data.readers.csv import CsvDialect, read_csv
from hansa.data.readers.detection.encoding import warn_of_guess
from hansa.data.readers.tokenizing.text import read_decoded
from hansa.errors import DataError

Record = dict[str, Any]
FORMATS: Final = {".txt": "txt", ".jsonl": "jsonl", ".ndjson": "jsonl", ".json": "json", ".csv": "csv", ".tsv": "csv"}
_COMPRESSED: Final = (".gz", ".bz2", ".xz", ".zip")
_CHUNK: Final = 1 << 20
_DOS_END_OF_FILE: Final = "\x1a"


def detect_format(path: Path) -> str:
    """Return the format that a file's extension names, before any of compression; empty if it names none."""
    suffixes = [suffix.lower() for suffix in path.suffixes if suffix.lower() not in _COMPRESSED]
    return FORMATS.get(suffixes[-1], "") if suffixes else ""


def _is_plain_utf8(path: Path) -> bool:
    """Return whether a file is uncompressed UTF-8 whose lines end in LF or CRLF, so that it can be read in place."""
    decoder = codecs.getincrementaldecoder("utf-8")()
    with open_shared(path) as file:
        while chunk := file.read(_CHUNK):
            if chunk.endswith(b"\r"):  # keeps a CRLF within one chunk
                chunk += file.read(1)
            try:
                decoder.decode(chunk)
            except UnicodeDecodeError:
                return False
            if b"\0" in chunk or chunk.count(b"\r") != chunk.count(b"\r\n"):
                return False

    return True


def _decode_line(line: bytes) -> str:
    """Return a line's text, without a byte order mark, the end-of-file character of DOS and surrounding whitespace."""
    return line.decode("utf-8-sig").strip(_DOS_END_OF_FILE).strip()


@final
class _Lines:
    """The non-blank lines of a file. Of a plain UTF-8 file, only their offsets are kept in memory."""

    def __init__(self, path: Path, is_json: bool, encoding: str) -> None:
        self._path = path
        self._is_json = is_json

        # Any other file is converted to UTF-8 once, and held in memory.
        self._content = None
        if encoding or not _is_plain_utf8(path):
            self._content = read_decoded(path, encoding).replace("\r\n", "\n").replace("\r", "\n").encode()

        self._offsets = array("q")
        self.line_numbers = array("q")

        with self._open() as file:
            offset = 0
            for number, line in enumerate(file, 1):
                if _decode_line(line):
                    self._offsets.append(offset)
                    self.line_numbers.append(number)
                offset += len(line)

    def _open(self) -> IO[bytes]:
        return open_shared(self._path) if self._content is None else io.BytesIO(self._content)

    def __len__(self) -> int:
        return len(self._offsets)

    def read(self, index: int) -> str:
        with self._open() as file:  # a shared handle's position would be wrong in a DataLoader's workers
            file.seek(self._offsets[index])
            return _decode_line(file.readline())

    def __getitem__(self, index: int) -> Any:
        line = self.read(index)
        return json.loads(line) if self._is_json else {"text": line}


@final
class Records:
    """The records of several files in order. A line of a text file is the record ``{"text": line}``.

    Args:
        paths: the files.
        file_format: a value of :data:`FORMATS`; empty follows each file's extension.
        dialect: the encoding of any file, and the layout of a CSV file.
    """

    def __init__(self, paths: Sequence[Path], file_format: str, dialect: CsvDialect) -> None:
        self._paths = paths
        self._files = [_open_file(path, file_format or detect_format(path), dialect) for path in paths]
        self._starts = list(accumulate(map(len, self._files), initial=0))
        self._selected: Sequence[int] = range(self._starts[-1])  # each record's position in all files together

    def __len__(self) -> int:
        return len(self._selected)

    def select(self, indices: Sequence[int]) -> Records:
        """Return the records at these indices."""
        selection = copy.copy(self)
        selection._selected = [self._selected[index] for index in indices]
        return selection

    def _locate(self, index: int) -> tuple[int, int]:
        """Return the index of the file that holds a record, and the record's position in it."""
        if not 0 <= index < len(self):
            raise IndexError(f"index {index} is out of range for {len(self)} records")
        position = self._selected[index]
        file = bisect_right(self._starts, position) - 1
        return file, position - self._starts[file]

    def __getitem__(self, index: int) -> Record:
        file, position = self._locate(index)
        record: Record = self._files[file][position]
        return record

    def describe(self, index: int) -> str:
        """Return where a record is, for an error message."""
        file, position = self._locate(index)
        records = self._files[file]
        if isinstance(records, _Lines):
            return f"{self._paths[file]}, line {records.line_numbers[position]}"
        return f"{self._paths[file]}, record {position + 1}"

    def __iter__(self) -> Iterator[Record]:
        """Yield the records, and raise ``DataError`` for one that is no JSON object."""
        for index in range(len(self)):
            try:
                record: object = self[index]
            except json.JSONDecodeError as error:
                raise DataError(
                    f"{self.describe(index)}: invalid JSON ({error.msg}); write one object per line"
                ) from None

            if not isinstance(record, dict):
                raise DataError(f'{self.describe(index)}: expected an object such as {{"text": "..."}}')

            yield record


def _open_file(path: Path, file_format: str, dialect: CsvDialect) -> _Lines | list[Any]:
    """Return a file's records: read on access if each is a line, and otherwise as a list in memory."""
    if not file_format:
        raise DataError(f"the format of {path} is unknown; set format= to txt, jsonl, json or csv")

    if file_format == "csv":
        table = read_csv(path, dialect, WITHOUT_DP)  # row screening does not cover lazy data
        warn_of_guess(table, path)
        columns = table.columns
        return [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]

    # Whatever the extension says, JSON is one array if it starts with a bracket, and otherwise an object per line.
    is_json = file_format != "txt"
    lines = _Lines(path, is_json, dialect.encoding)
    is_json_array = is_json and len(lines) > 0 and lines.read(0).startswith("[")
    if not is_json_array:
        return lines

    try:
        return list(json.loads(read_decoded(path, dialect.encoding)))
    except json.JSONDecodeError as error:
        raise DataError(f"{path}, line {error.lineno}: invalid JSON ({error.msg})") from None
