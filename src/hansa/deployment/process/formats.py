"""Format markers, ``NAME/VERSION``, by which a program rejects what a newer one stored."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from hansa.errors import StoreError

MARKER_FILE: Final = "format"
"""Holds the marker of a folder whose files cannot carry one."""


def require_format(path: Path, marker: object, supported: str) -> None:
    """Check that the marker ``marker`` names the format ``supported``, in that version or an older one.

    Raises:
        StoreError: it names a newer version, or another format.

    >>> require_format(Path("audit.log"), "hansa.audit/1", "hansa.audit/2")
    """
    name, _, newest = supported.partition("/")
    marker_name, _, version = str(marker).partition("/")
    is_version_number = version.isascii() and version.isdecimal() and len(version) < 10
    if marker_name != name or not is_version_number:
        raise StoreError(f"{path} has the unknown format {str(marker)[:80]!a}; expected {supported}")
    if int(version) > int(newest):
        raise StoreError(
            f"{path} was written by a newer Hansa (format {marker}, this one knows {supported}); upgrade Hansa"
        )


def require_folder_format(folder: Path, supported: str) -> None:
    """Check a folder's marker file. A folder without one has version 1.

    Raises:
        StoreError: see :func:`require_format`; or the file cannot be read.
    """
    marker = read_folder_format(folder)
    if marker is not None:
        require_format(folder / MARKER_FILE, marker, supported)


def read_folder_format(folder: Path) -> str | None:
    """Return a folder's marker, or None if it has none.

    Raises:
        StoreError: the marker file cannot be read.
    """
    file = folder / MARKER_FILE
    try:
        return file.read_text(encoding="ascii", errors="replace").strip()
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise StoreError(f"{file} cannot be read: {error.strerror}") from None
