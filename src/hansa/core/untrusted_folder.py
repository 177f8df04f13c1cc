"""Access to a folder in which another process, which may be hostile, can change anything at any time.

A node shares an exchange folder with each script that it launches. The script may be confined to that folder, but the
node is not. If the node followed a link there, it would read or overwrite its own files on the script's behalf.

The folder is therefore opened once, before the script starts, and no path is used again. Every entry is opened by a
single name relative to a directory descriptor, with ``O_NOFOLLOW``, and the checks apply to the open descriptor. So
replacing an entry or one of its parents gains nothing. Only folders and regular files with one hard link are accepted.

This module imports only the standard library, because a script's guardian uses it too. It can be imported on any
system, but works only on Linux and macOS. Windows uses :mod:`hansa.core.trusted_folder`.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
import secrets
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import BinaryIO, Final, final

MAX_ENTRIES: Final = 100_000
"""The number of files and folders in a tree that is copied."""
MAX_DEPTH: Final = 32
"""The number of nested folders in such a tree."""
_CHUNK_BYTES: Final = 1 << 20


class UnsafeEntryError(OSError):
    """An entry is not a plain file or folder, or exceeds a limit."""


@final
class SizeLimitError(UnsafeEntryError):
    """A file or a tree has more bytes than the caller accepts."""


class UntrustedFolder:
    """An open folder. Each ``name`` below is that of one of its own entries, and every method may raise ``OSError``.

    Args:
        path: the folder's path, by which the other process knows it.
        descriptor: the folder, if it is open already.
    """

    def __init__(self, path: Path, descriptor: int | None = None) -> None:
        self.path = path
        self.descriptor = _open_folder(None, str(path)) if descriptor is None else descriptor

    def has(self, name: str) -> bool:
        """Return whether there is an entry of any kind with this name."""
        try:
            _get_status(self.descriptor, name)
        except OSError:
            return False
        return True

    def has_prefix(self, prefix: str) -> bool:
        """Return whether the name of any entry starts with ``prefix``."""
        with _entering(self.descriptor, []) as folder, os.scandir(folder) as entries:
            return any(entry.name.startswith(prefix) for entry in entries)

    def is_empty(self, name: str) -> bool:
        """Return whether a subfolder has no entries."""
        with _entering(self.descriptor, [name]) as folder, os.scandir(folder) as entries:
            return next(entries, None) is None

    def open(self, name: str, max_bytes: float) -> BinaryIO:
        """Open a file for reading. It can still grow, so the caller must bound what it reads too."""
        descriptor, status = _open_file(self.descriptor, name, os.O_RDONLY)
        if status.st_size > max_bytes:
            os.close(descriptor)
            raise SizeLimitError(f"{name!r} has {status.st_size:,} bytes, and the limit is {max_bytes:,}")
        return open(descriptor, "rb")

    def publish(self, name: str, *parts: bytes | memoryview) -> None:
        """Write a new file from its parts, and let it replace the entry of this name atomically."""
        draft = f"draft-{secrets.token_hex(8)}"
        with _create_file(self.descriptor, draft) as file:
            file.writelines(parts)
            os.fchmod(file.fileno(), 0o644)  # a container may run as another user; the folder's mode keeps others out
        self.rename(draft, name)

    def rename(self, name: str, new_name: str) -> None:
        """Let an entry replace another one atomically. A link is renamed, and not its target."""
        os.replace(name, new_name, src_dir_fd=self.descriptor, dst_dir_fd=self.descriptor)

    def overwrite(self, name: str, *parts: bytes | memoryview) -> None:
        """Change an existing file in place, so that a reader on a network file system never finds it missing."""
        descriptor, _ = _open_file(self.descriptor, name, os.O_WRONLY)
        with open(descriptor, "wb") as file:
            file.writelines(parts)
            file.truncate()

    def copy_in(self, name: str, source: Path | None) -> None:
        """Create a subfolder with the contents of the caller's own folder ``source``, or an empty one."""
        os.mkdir(name, dir_fd=self.descriptor)
        if source is not None:
            with _entering(None, [str(source)]) as own, _entering(self.descriptor, [name]) as shared:
                _TreeCopy(own, source, max_bytes=float("inf")).copy_folder([], shared, depth=0)

    def copy_out(self, name: str, target: Path, max_bytes: float, *, skips_links: bool = False) -> None:
        """Copy the contents of a subfolder into the caller's own, empty folder ``target``.

        With ``skips_links``, links and special files are left out.
        """
        with _entering(self.descriptor, [name]) as shared, _entering(None, [str(target)]) as own:
            _TreeCopy(shared, self.path / name, max_bytes, skips_links).copy_folder([], own, depth=0)

    def remove(self, name: str) -> None:
        """Delete an entry and all below it, as far as possible. A link is deleted, and not its target."""
        # Subfolders are moved up before they are emptied, so no depth of nesting exhausts the stack or the descriptors.
        pending = [name]
        while pending:
            current = pending.pop()
            with contextlib.suppress(OSError):
                if _unlink_or_unlock(self.descriptor, current):
                    pending += self._move_subfolders_up(current)
                    os.rmdir(current, dir_fd=self.descriptor)

    def _move_subfolders_up(self, name: str) -> list[str]:
        """Empty a subfolder: delete its files, move its folders beside it, and return their new names."""
        moved = []
        with _entering(self.descriptor, [name]) as folder:
            for child in os.listdir(folder):
                with contextlib.suppress(OSError):
                    if _unlink_or_unlock(folder, child):
                        new_name = f"removed-{secrets.token_hex(8)}"
                        os.rename(child, new_name, src_dir_fd=folder, dst_dir_fd=self.descriptor)
                        moved.append(new_name)
        return moved

    def delete(self) -> None:
        """Delete the whole folder as far as possible, and close it."""
        with contextlib.suppress(OSError):
            os.fchmod(self.descriptor, 0o700)
            for name in os.listdir(self.descriptor):
                self.remove(name)
            os.rmdir(self.path)  # this removes nothing but an empty folder, wherever the path leads by now
        os.close(self.descriptor)


@final
class _TreeCopy:
    """One copy of a tree, within the limits on its size. Permissions and modification times are kept.

    Libraries link to their latest checkpoint. A symbolic link to another entry of the tree is therefore replaced by a copy of
    that entry, which is found by the link's text and opened from the tree's root like any other.

    Args:
        root, path: the tree's open folder, and its path, with which an absolute link into the tree begins.
        max_bytes: the limit on the total size of its files.
        skips_links: whether to leave out symbolic links, files with several hard links, and special files.
    """

    def __init__(self, root: int, path: Path, max_bytes: float, skips_links: bool = False) -> None:
        self._skips_links = skips_links
        self._root = root
        self._path = path
        self._max_bytes = max_bytes
        self._bytes = 0
        self._entries = 0

    def copy_folder(self, names: Sequence[str], target: int, depth: int) -> None:
        """Copy the contents of the folder that ``names`` lead to from the root."""
        with _entering(self._root, names) as folder, os.scandir(folder) as entries:
            for entry in entries:
                self._copy_entry([*names, entry.name], target, entry.name, depth + 1)

    def _copy_entry(self, names: Sequence[str], target: int, new_name: str, depth: int) -> None:
        self._entries += 1
        if self._entries > MAX_ENTRIES:
            raise UnsafeEntryError(f"it has more than {MAX_ENTRIES:,} files and folders")
        if depth > MAX_DEPTH:
            raise UnsafeEntryError(f"it has more than {MAX_DEPTH} levels of folders or links")

        *parents, name = names
        with _entering(self._root, parents) as folder:
            status = _get_status(folder, name)
            is_plain = stat.S_ISDIR(status.st_mode) or (stat.S_ISREG(status.st_mode) and status.st_nlink == 1)
            if self._skips_links and not is_plain:
                return

            if stat.S_ISLNK(status.st_mode):
                linked = self._resolve_link(names, os.readlink(name, dir_fd=folder))
                self._copy_entry(linked, target, new_name, depth + 1)
            elif stat.S_ISDIR(status.st_mode):
                os.mkdir(new_name, dir_fd=target)
                with _entering(target, [new_name]) as copy:
                    self.copy_folder(names, copy, depth)
                    _copy_attributes(status, copy, owner_mode=0o700)
            else:
                self._copy_file(folder, name, target, new_name)

    def _resolve_link(self, names: Sequence[str], text: str) -> list[str]:
        """Return the names that lead from the root to the entry which a link's text denotes."""
        destination = Path(posixpath.normpath(self._path.joinpath(*names[:-1], text)))
        if self._path not in destination.parents:
            raise UnsafeEntryError(f"{'/'.join(names)!r} is a link that leads out of the folder")
        return list(destination.relative_to(self._path).parts)

    def _copy_file(self, folder: int, name: str, target: int, new_name: str) -> None:
        descriptor, status = _open_file(folder, name, os.O_RDONLY)
        with open(descriptor, "rb") as source:
            self._bytes += status.st_size
            if self._bytes > self._max_bytes:
                raise SizeLimitError(f"with {name!r}, it exceeds the limit of {self._max_bytes:,} bytes")

            # The file may be growing, so only the bytes that were counted are copied.
            with _create_file(target, new_name) as copy:
                remaining = status.st_size
                while chunk := source.read(min(remaining, _CHUNK_BYTES)):
                    copy.write(chunk)
                    remaining -= len(chunk)

                copy.flush()
                _copy_attributes(status, copy.fileno(), owner_mode=0o600)


def _copy_attributes(status: os.stat_result, descriptor: int, owner_mode: int) -> None:
    """Give a copy its original's times and permissions, without set-user-ID, and with at least ``owner_mode``."""
    os.fchmod(descriptor, status.st_mode & 0o777 | owner_mode)
    os.utime(descriptor, ns=(status.st_atime_ns, status.st_mtime_ns))


def _get_status(folder: int | None, name: str) -> os.stat_result:
    return os.stat(name, dir_fd=folder, follow_symlinks=False)


def _open_folder(parent: int | None, name: str) -> int:
    if not stat.S_ISDIR(_get_status(parent, name).st_mode):  # only for the message: the flags enforce it
        raise UnsafeEntryError(f"{name!r} is a link or a file, and not a folder")
    return os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)


@contextlib.contextmanager
def _entering(parent: int | None, names: Sequence[str]) -> Iterator[int]:
    """Open the folder that ``names`` lead to from ``parent``, one name at a time."""
    folder = _open_folder(parent, names[0] if names else ".")
    try:
        for name in names[1:]:
            outer = folder
            folder = _open_folder(outer, name)
            os.close(outer)
        yield folder
    finally:
        os.close(folder)


def _open_file(folder: int, name: str, access: int) -> tuple[int, os.stat_result]:
    """Open an existing regular file that has no other name. Return its descriptor and its status."""
    # Merely opening a device can have an effect, so the entry is checked before as well as after.
    before = _get_status(folder, name)
    _require_plain_file(name, before)

    # Without O_NONBLOCK, a FIFO that has just taken the file's place would block this process for ever.
    descriptor = os.open(name, access | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY, dir_fd=folder)
    try:
        status = os.fstat(descriptor)
        _require_plain_file(name, status)
        if not os.path.samestat(before, status):
            raise UnsafeEntryError(f"{name!r} was replaced while it was opened")
    except OSError:
        os.close(descriptor)
        raise

    return descriptor, status


def _require_plain_file(name: str, status: os.stat_result) -> None:
    if stat.S_ISLNK(status.st_mode):
        raise UnsafeEntryError(f"{name!r} is a symbolic link")
    if not stat.S_ISREG(status.st_mode):
        raise UnsafeEntryError(f"{name!r} is not a regular file")
    if status.st_nlink > 1:  # its other name may be anywhere on the file system
        raise UnsafeEntryError(f"{name!r} has several hard links")


def _create_file(folder: int, name: str) -> BinaryIO:
    """Create a file. With ``O_EXCL`` this fails on any existing entry, even on a link to nowhere."""
    return open(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder), "wb")


def _unlink_or_unlock(parent: int, name: str) -> bool:
    """Delete an entry and return False; or, if it is a folder, make it writable and return True."""
    if not stat.S_ISDIR(_get_status(parent, name).st_mode):
        os.unlink(name, dir_fd=parent)
        return False

    try:
        with _entering(parent, [name]) as folder:
            os.fchmod(folder, 0o700)
    except PermissionError:
        # It cannot even be opened. Not every C library can change a mode by name without following links.
        with contextlib.suppress(NotImplementedError, ValueError):
            os.chmod(name, 0o700, dir_fd=parent, follow_symlinks=False)
    return True
