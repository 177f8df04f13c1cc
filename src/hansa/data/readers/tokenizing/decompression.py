"""Streaming decompression of text files, within the limits of :mod:`hansa.data.readers.limits`."""

from __future__ import annotations

import bz2
import gzip
import lzma
import zipfile
import zlib
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from io import BufferedReader
from pathlib import Path
from typing import Any, Final

from hansa.core.platforms import open_shared
from hansa.data.readers import limits
from hansa.errors import DataError

GZIP_MAGIC: Final = b"\x1f\x8b"
BZIP2_MAGIC: Final = b"BZh"
XZ_MAGIC: Final = b"\xfd7zXZ\x00"
ZIP_MAGIC: Final = b"PK\x03\x04"
DECOMPRESSION_ERRORS: Final = (
    OSError,
    EOFError,
    ValueError,
    RuntimeError,
    zlib.error,
    lzma.LZMAError,
    zipfile.BadZipFile,
)
"""What the standard library raises for a compressed file that it cannot read."""

_CHUNK_BYTES: Final = 1 << 18
_PROBE_BYTES: Final = 1 << 24
"""The number of decompressed bytes after which the compression ratio is trusted."""
_OTHER_FORMATS: Final = (
    (b"\xd0\xcf\x11\xe0", "an Excel workbook; save the sheet as CSV"),
    (b"PAR1", "a Parquet table; use parquet: instead of csv:"),
    (b"\x28\xb5\x2f\xfd", "compressed with Zstandard; decompress it first"),
    (b"%PDF", "a PDF; save the table as CSV"),
)


def iter_decompressed(path: Path) -> Generator[bytes]:
    """Yield a file's content in chunks. gzip, bzip2, xz and a zip archive of one file are detected by magic bytes.

    Raises:
        DataError: the file is corrupt, is not a text table, or decompresses to more than the limit.
    """
    with open_shared(path) as file:
        _check_compression_ratio(path, file)
        file.seek(0)
        for _, chunk in _iter_chunks(path, file):
            yield chunk


def _check_compression_ratio(path: Path, file: BufferedReader) -> None:
    """Reject a decompression bomb before its content is stored or parsed, which would take far longer.

    The file is decompressed and discarded, so that the size limit applies. That stops early once enough has been read to
    show that the ratio is well below the maximum.
    """
    for size, _ in _iter_chunks(path, file, only_compressed=True):
        harmless_size = limits.MAX_COMPRESSION_RATIO * file.tell() // 4
        if _PROBE_BYTES <= size < harmless_size:
            return


def _iter_chunks(path: Path, file: BufferedReader, only_compressed: bool = False) -> Iterator[tuple[int, bytes]]:
    """Yield each chunk with the number of bytes up to its end. With ``only_compressed``, a plain file yields nothing."""
    try:
        with ExitStack() as stack:
            stream = _open_stream(path, file, stack)
            is_compressed = stream is not file
            if only_compressed and not is_compressed:
                return

            size = 0
            limit = limits.get_max_decompressed_bytes(path.stat().st_size, is_text=True) if is_compressed else 0
            while chunk := stream.read(_CHUNK_BYTES):
                size += len(chunk)
                if limit:
                    limits.check_decompressed_size(path, size, limit)
                yield size, chunk
    except DataError:
        raise
    except DECOMPRESSION_ERRORS as error:
        raise DataError(f"{path} cannot be decompressed: {error}") from error


def _open_stream(path: Path, file: BufferedReader, stack: ExitStack) -> Any:
    """Return a stream of the file's decompressed content, which ``stack`` closes; the file itself if it is plain."""
    start = file.peek(8)
    for magic, description in _OTHER_FORMATS:
        if start.startswith(magic):
            raise DataError(f"{path} is {description}")

    if start.startswith(GZIP_MAGIC):
        return stack.enter_context(gzip.GzipFile(fileobj=file))
    if start.startswith(BZIP2_MAGIC):
        return stack.enter_context(bz2.BZ2File(file))
    if start.startswith(XZ_MAGIC):
        return stack.enter_context(lzma.LZMAFile(file))
    if not start.startswith(ZIP_MAGIC):
        return file

    archive = stack.enter_context(zipfile.ZipFile(file))
    members = list_members(archive)
    if "[Content_Types].xml" in members:
        raise DataError(f"{path} is an Excel workbook; save the sheet as CSV")
    if len(members) != 1:
        raise DataError(f"{path} holds {len(members)} files; extract it and load one of them")

    return _open_member(archive, archive.getinfo(members[0]), file, stack)


def list_members(archive: zipfile.ZipFile) -> list[str]:
    """Return the names of a zip archive's files, without folders and the metadata that macOS adds."""
    return [name for name in archive.namelist() if not name.endswith("/") and "__MACOSX" not in name]


def _open_member(archive: zipfile.ZipFile, member: zipfile.ZipInfo, file: BufferedReader, stack: ExitStack) -> Any:
    """Open a zip archive's member, after checking its declared size against the limit."""
    path = Path(file.name)
    limit = limits.get_max_decompressed_bytes(path.stat().st_size, is_text=True)
    limits.check_decompressed_size(path, member.file_size, limit)  # zipfile stops at the declared size
    return stack.enter_context(archive.open(member))


def iter_line_chunks(path: Path) -> Generator[bytes]:
    """Like :func:`iter_decompressed`, but also check the limits on a line's length and on its number of fields."""
    max_length = limits.get_max_line_length()
    max_columns = limits.get_max_columns()
    step = max(min(max_length, max_columns), 1 << 10)

    # A chunk is scanned in pieces of `step` bytes. A line that begins and ends within one piece is short enough to need no
    # check, so only each piece's first and last line breaks are looked for.
    line = bytearray()  # the line that the previous piece left unfinished
    for chunk in iter_decompressed(path):
        for start in range(0, len(chunk), step):
            piece = chunk[start : start + step]
            last_break = max(piece.rfind(b"\n"), piece.rfind(b"\r"))
            if last_break < 0:
                line += piece
            else:
                first_break = min(at for at in (piece.find(b"\n"), piece.find(b"\r")) if at >= 0)
                line += piece[:first_break]

            if len(line) > max_length:
                raise DataError(
                    f"{path} has a line of more than {max_length:,} bytes, which is the limit; check that it is a CSV "
                    "file, or raise the environment variable HANSA_MAX_LINE_LENGTH"
                )

            if last_break >= 0:
                _check_fields(path, line, max_columns)
                line = bytearray(piece[last_break + 1 :])

        yield chunk

    _check_fields(path, line, max_columns)


def _check_fields(path: Path, line: bytearray, max_columns: int) -> None:
    """Count a long line's fields before a tokenizer allocates an object for each."""
    if len(line) > max_columns:
        limits.check_columns(path, max(line.count(delimiter) for delimiter in (b",", b";", b"\t", b"|")) + 1)
