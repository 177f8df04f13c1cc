"""Format markers: each stored file names its format and version, such as ``hansa.checkpoint/3``.

=====================  =================================================================================
kind of file           where the marker is
=====================  =================================================================================
binary                 a 64-byte header: the magic number, the marker padded with zeros, a CRC-32 of both
JSON, JSON Lines       the key ``format`` of each top-level object
safetensors            the metadata key ``hansa.format`` (``format`` belongs to PyTorch)
signed note            a line ``format: MARKER``
=====================  =================================================================================

A reader accepts a file without a marker, which has the format's first version.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, final

from hansa.errors import ConfigError, HansaError

KEY: Final = "format"
TENSORS_KEY: Final = "hansa.format"
MAGIC: Final = b"\x89HANSA\r\n"
"""As in PNG, the first byte and the line ending reveal a transfer in text mode."""
HEADER_SIZE: Final = 64
"""Keeps the tensors after the header aligned."""
_CRC_SIZE: Final = 4
_MAX_VERSION_DIGITS: Final = 9


@final
@dataclass(frozen=True)
class FileFormat:
    """A format of stored files.

    >>> FileFormat("hansa.example", 2).check("hansa.example/3", "a.json")
    Traceback (most recent call last):
    hansa.errors.ConfigError: a.json has format hansa.example/3, but this Hansa reads up to version 2; upgrade Hansa

    Args:
        name: the marker's part before the slash.
        version: the version that is written. Raise it when an earlier reader would misread the file; all earlier
            versions must stay readable.
        error: raised for a file that cannot be read.
    """

    name: str
    version: int
    error: type[HansaError] = ConfigError

    @property
    def marker(self) -> str:
        """``name/version``."""
        return f"{self.name}/{self.version}"

    def check(self, marker: object, file: object) -> None:
        """Check the marker found in ``file``; None stands for an unmarked file.

        Raises:
            HansaError: as :attr:`error`; the marker is invalid, of another format, or of a newer version.
        """
        if marker is None or marker == self.marker:
            return

        name, _, version = str(marker).partition("/")
        is_number = version.isascii() and version.isdecimal() and len(version) <= _MAX_VERSION_DIGITS
        if name != self.name or not is_number:
            raise self.error(f"{file} is damaged or of another kind: expected format {self.name}, found {marker!a:.60}")
        if int(version) > self.version:
            raise self.error(
                f"{file} has format {marker}, but this Hansa reads up to version {self.version}; upgrade Hansa"
            )

    def mark(self, data: Mapping[str, Any]) -> dict[str, Any]:
        """Return a JSON object with the marker as its last key, so that existing keys keep their positions."""
        return {**data, KEY: self.marker}

    def unmark(self, data: Mapping[str, Any], file: object) -> dict[str, Any]:
        """Return a JSON object without its marker, after :meth:`check`."""
        self.check(data.get(KEY), file)
        return {key: value for key, value in data.items() if key != KEY}

    def header(self) -> bytes:
        """Return the header of a binary file."""
        start = (MAGIC + self.marker.encode("ascii")).ljust(HEADER_SIZE - _CRC_SIZE, b"\0")
        return start + _crc(start)

    def strip_header(self, content: memoryview, file: object) -> memoryview:
        """Return a binary file's content after its header, after :meth:`check`; all of an unmarked file."""
        if bytes(content[: len(MAGIC)]) != MAGIC:
            return content

        start = bytes(content[: HEADER_SIZE - _CRC_SIZE])
        if content[len(start) : HEADER_SIZE] != _crc(start):
            raise self.error(f"{file} is damaged: its header fails the checksum")

        self.check(start.removeprefix(MAGIC).rstrip(b"\0").decode("ascii", "replace"), file)
        return content[HEADER_SIZE:]


def _crc(data: bytes) -> bytes:
    return zlib.crc32(data).to_bytes(_CRC_SIZE, "little")
