"""Secret files: atomic writes, and reads that enforce owner-only permissions.

A file is written under a temporary name, fsynced and then renamed, so it always has either its old or its new
content, even after a power failure.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from hansa.core.platforms import WINDOWS, make_private_folder, write_atomically
from hansa.core.windows import files as windows_files
from hansa.deployment.process.disk import sync
from hansa.errors import IdentityError, StoreError

MAX_FILE: Final = 1 << 20
"""Default size limit for reads: 1 MiB."""


def write_private(path: Path, data: bytes, *, replace: bool = False) -> None:
    """Atomically write ``data`` to ``path`` so that only its owner can read it.

    Args:
        path: the destination, whose folder must exist.
        data: the complete content.
        replace: whether to overwrite an existing file.

    Raises:
        IdentityError: the file exists and ``replace`` is False.
        StoreError: the write failed.
    """
    try:
        write_atomically(path, data, durable=True, private=True, overwrite=replace)
        sync(path.parent)
    except FileExistsError:
        raise IdentityError(f"{path} already exists and is not overwritten; move it away first") from None
    except OSError as error:
        raise StoreError(f"{path} cannot be written: {error.strerror}") from error


def read_private(path: Path, max_bytes: int = MAX_FILE) -> bytes:
    """Read a file that :func:`write_private` wrote.

    Raises:
        IdentityError: the file is missing, is not a regular file, or is owned by or accessible to another user.
        StoreError: it is too large or cannot be read.
    """
    flags = os.O_RDONLY if WINDOWS else os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
    try:
        descriptor = os.open(path, flags)
    except FileNotFoundError:
        raise IdentityError(f"{path} does not exist; is this the home of a party that has joined?") from None
    except OSError as error:
        raise StoreError(f"{path} cannot be read: {error.strerror}") from error

    try:
        _require_owner_only(path, os.fstat(descriptor))  # fstat, not stat, to avoid a TOCTOU race
        with open(descriptor, "rb", closefd=False) as file:
            data = file.read(max_bytes + 1)
    except OSError as error:
        raise StoreError(f"{path} cannot be read: {error.strerror}") from error
    finally:
        os.close(descriptor)

    if len(data) > max_bytes:
        raise StoreError(f"{path} is too large: more than {max_bytes} bytes")
    return data


def private_folder(path: Path) -> Path:
    """Create the folder ``path`` for its owner alone if it is missing, and return it.

    Raises:
        IdentityError: other users can write to it, and so could replace its files.
        StoreError: it cannot be created.
    """
    try:
        make_private_folder(path)
        is_exposed = can_others_write(path)
    except OSError as error:
        raise StoreError(f"the folder {path} cannot be created: {error.strerror}") from error

    if is_exposed:
        raise IdentityError(f"others can write to the folder {path}; {advise_making_private(path)}")
    return path


def restrict_to_owner(folder: Path) -> None:
    """Take all access from others to a folder that its owner has made by hand, and that is about to get its first keys."""
    if WINDOWS:  # the keys' own folder is private there too, and `hansa doctor` names the remedy for the rest
        return

    with contextlib.suppress(OSError):  # a container's volume may belong to another user
        folder.chmod(stat.S_IMODE(folder.stat().st_mode) & ~(stat.S_IRWXG | stat.S_IRWXO))


def can_others_write(path: Path) -> bool:
    """Return whether users besides its owner and the administrators can change a file or folder."""
    if WINDOWS:
        return bool(windows_files.list_other_users(path, only_writers=True))
    return bool(path.stat().st_mode & (stat.S_IWGRP | stat.S_IWOTH))


def can_others_access(path: Path) -> bool:
    """Return whether such users can read or change it."""
    if WINDOWS:
        return bool(windows_files.list_other_users(path))
    return bool(path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO))


def advise_making_private(folder: Path) -> str:
    """Return the remedy for a folder that others can access."""
    return windows_files.advise_making_private(folder) if WINDOWS else f"run: chmod 700 {folder}"


def _require_owner_only(path: Path, status: os.stat_result) -> None:
    if not stat.S_ISREG(status.st_mode):
        raise IdentityError(f"{path} is not a regular file, which a private key must be")

    if WINDOWS:  # an open file cannot be replaced there, so the path still leads to it
        if others := windows_files.list_other_users(path):
            raise IdentityError(
                f"others can read {path} ({', '.join(others)}), so its keys may have leaked; "
                f"{windows_files.advise_making_private(path)}, and renew the keys if another user may have read them"
            )
        return

    if status.st_uid != os.geteuid():
        raise IdentityError(
            f"{path} belongs to user {status.st_uid}, but this process runs as user {os.geteuid()}; run as that "
            "user, or change the file's owner"
        )
    if status.st_mode & 0o077:
        raise IdentityError(
            f"others can read {path} (mode {stat.S_IMODE(status.st_mode):04o}), so its keys may have leaked; "
            f"run: chmod 600 {path}, and renew the keys if another user may have read them"
        )


@contextmanager
def naming_files(*paths: Path) -> Iterator[None]:
    """Add to an :class:`~hansa.errors.IdentityError` in the block the files whose content it concerns, and the remedy."""
    try:
        yield
    except IdentityError as error:
        names = " or ".join(str(path) for path in paths)
        raise type(error)(f"{error}; if {names} is damaged, restore it from a backup") from None
