"""What differs between Linux, macOS and Windows: file operations, ``fork``, and where a federation can run."""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from io import BufferedReader
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from hansa.errors import ConfigError

if TYPE_CHECKING or sys.platform == "win32":
    from hansa.core.windows import files as windows_files


WINDOWS: Final = sys.platform == "win32"
MACOS: Final = sys.platform == "darwin"
CAN_FORK: Final = not (WINDOWS or MACOS)
"""Windows has no ``fork``, and on macOS system libraries such as Accelerate, which NumPy uses, may crash in the child."""

CPU_FALLBACK: Final = "HANSA_CPU_FALLBACK"
"""An environment variable, set in a server's worker, under which a learner uses the CPU if its device is missing."""
GPU_GRANTED: Final = "HANSA_GPU_GRANTED"
"""An environment variable, set in the workers of a node that grants a GPU, under which ``"auto"`` does not train on the CPU."""

NO_FOLLOW: Final[int] = getattr(os, "O_NOFOLLOW", 0)
"""The flag with which opening a symbolic link fails. Windows lacks it, but there it takes a privilege to create one."""
OWN_CONSOLE: Final = 0x0800_0000 if WINDOWS else 0  # CREATE_NO_WINDOW
"""The ``creationflags`` that keep Ctrl-C from a child on Windows, as ``start_new_session`` does elsewhere."""

SQLITE_WITHOUT_LOCKS: Final = "win32-none" if WINDOWS else "unix-none"
"""The name of SQLite's virtual file system that takes no locks."""

_ERROR_SHARING_VIOLATION: Final = 32  # from <winerror.h>
_EXPLORER_FILES: Final = ("desktop.ini", "ehthumbs.db", "thumbs.db")
_F_FULLFSYNC: Final = 51  # from <sys/fcntl.h> of macOS
_RETRY_DELAYS: Final = (0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0)


class FileInUseError(PermissionError):
    """Another program has a file open and does not share it. ``strerror`` gives the cause and the remedy."""


class FileVersion(NamedTuple):
    """What shows, without reading a file, that it was replaced or written to."""

    inode: int
    size: int
    modified_ns: int
    changed_ns: int


def require_posix(what: str, alternative: str = "") -> None:
    """Check that this system has Unix sockets and signals, on which hubs, gateways and witnesses rely.

    Raises:
        ConfigError: it is Windows.
    """
    if WINDOWS:
        raise ConfigError(f"{what} does not run on Windows. Run it on Linux (docs/start/install.md){alternative}")


def has_nvidia_driver() -> bool:
    """Return whether this machine has an NVIDIA driver, without initializing CUDA."""
    if WINDOWS:
        return os.path.exists(os.path.expandvars(r"%SYSTEMROOT%\System32\nvcuda.dll"))

    # A service unit may hide the device files, and after a boot they may not exist yet. WSL 2 has only the library.
    return any(map(os.path.exists, ("/dev/nvidiactl", "/proc/driver/nvidia", "/usr/lib/wsl/lib/libcuda.so.1")))


def has_amd_driver() -> bool:
    """Return whether this machine has the driver of ROCm. It may serve only the graphics unit of a processor."""
    return os.path.exists("/sys/class/kfd/kfd")


def fsync(descriptor: int) -> None:
    """Flush a file to stable storage. On Windows the descriptor must be open for writing.

    ``fsync(2)`` of macOS leaves the data in the drive's cache, so ``F_FULLFSYNC`` is used there.
    """
    if MACOS:
        import fcntl

        # Network file systems lack it. A real I/O error is raised again by os.fsync.
        with contextlib.suppress(OSError):
            fcntl.fcntl(descriptor, _F_FULLFSYNC)
            return
    os.fsync(descriptor)


def retry_while_in_use[T](operation: Callable[[], T], *, refusal: type[OSError] = PermissionError) -> T:
    """Return the result of an operation on a file, such as renaming or deleting it.

    Windows refuses while another process, such as the console or a virus scanner, has the file open. The operation is retried there
    for about four seconds, as long as it raises ``refusal``.
    """
    if WINDOWS:
        for delay in _RETRY_DELAYS:
            try:
                return operation()
            except refusal:
                time.sleep(delay)
    return operation()


def open_shared(path: Path | str) -> BufferedReader:
    """Open a file for reading that other programs may have open, such as Excel, or may replace, such as an export.

    On Windows, :func:`open` would keep them from deleting the file or moving it away. Even so, most programs there cannot
    rename another file over an open one, so close it as soon as it is read.

    Raises:
        FileInUseError: on Windows, another program has not shared the file for several seconds.
        OSError: as for :func:`open`.
    """
    if not WINDOWS:
        return Path(path).open("rb")
    return retry_while_in_use(lambda: _open_shared_on_windows(path), refusal=FileInUseError)


def _open_shared_on_windows(path: Path | str) -> BufferedReader:
    try:
        return open(path, "rb", opener=windows_files.open_shared)
    except OSError as error:
        if getattr(error, "winerror", None) == _ERROR_SHARING_VIOLATION:
            reason = "another program has it open and does not share it; close it there, or wait until it is written"
            raise FileInUseError(errno.EACCES, reason, str(path)) from None
        raise


def read_file_version(path: Path | str) -> FileVersion:
    """Return the version of a file or folder.

    A copy keeps the modification time of its original, so the time of the last change is needed too. On Windows,
    ``st_ctime`` is the creation time instead, which NTFS even hands on to a new file of the same name.
    """
    status = os.stat(path)
    changed_ns = status.st_ctime_ns
    if WINDOWS:
        with contextlib.suppress(OSError):  # a file server may not offer it
            changed_ns = windows_files.read_change_time(path)
    return FileVersion(status.st_ino, status.st_size, status.st_mtime_ns, changed_ns)


def is_desktop_file(name: str) -> bool:
    """Return whether this is Windows, and Explorer or Office leaves a file of this name when someone looks at data.

    On other systems, such files have names that start with a dot.
    """
    return WINDOWS and (name.startswith("~$") or name.lower() in _EXPLORER_FILES)


def replace_file(source: Path, target: Path) -> None:
    """Rename ``source`` to ``target`` atomically."""
    retry_while_in_use(lambda: source.replace(target))


def open_private(path: Path | str, flags: int) -> int:
    """Open a file for writing, and return its descriptor. If it is missing, create it so that only its owner has access.

    This can be the ``opener`` of :func:`open` in the modes ``x`` and ``a``.
    """
    if WINDOWS:
        return windows_files.open_private(path, flags)
    return os.open(path, flags | os.O_CREAT, 0o600)


def make_private_folder(path: Path) -> None:
    """Create a folder to which only its owner has access, unless it exists. Missing parents are ordinary folders."""
    if WINDOWS:
        path.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError):
            windows_files.make_private_folder(path)
    path.mkdir(mode=0o700, parents=True, exist_ok=True)


@contextlib.contextmanager
def replacing(path: Path, *, unique: bool = False, overwrite: bool = True) -> Iterator[Path]:
    """Yield a temporary path to write to. It becomes ``path`` atomically, or is deleted if the block raises.

    Args:
        path: the destination, whose folder must exist.
        unique: whether the temporary name is random and hidden, which allows several writers. Otherwise it is
            ``NAME.new``, so that the next write reuses what a crash left behind.
        overwrite: if false, an existing file raises ``FileExistsError``.
    """
    temporary = path.with_name(f".{path.name}.{os.urandom(8).hex()}" if unique else f"{path.name}.new")
    try:
        yield temporary
        if overwrite:
            replace_file(temporary, path)
        elif WINDOWS:  # there a rename never overwrites, and not every drive has hard links
            retry_while_in_use(lambda: temporary.rename(path))
        else:
            os.link(temporary, path)  # unlike a rename, this fails where the name is taken
            temporary.unlink()
    except BaseException:
        with contextlib.suppress(OSError):
            temporary.unlink()
        raise


def write_atomically(
    path: Path, *content: bytes | memoryview, durable: bool = False, private: bool = False, overwrite: bool = True
) -> None:
    """Write a file by way of :func:`replacing`. With ``durable``, flush the content to disk before the rename.

    A ``private`` file is created by :func:`open_private` under a unique name. Any other must have only one writer.
    """
    opener = open_private if private else None
    with (
        replacing(path, unique=private, overwrite=overwrite) as temporary,
        open(temporary, "xb" if private else "wb", opener=opener) as file,
    ):
        file.writelines(content)
        if durable:
            file.flush()
            fsync(file.fileno())


def map_file(path: Path) -> memoryview:
    """Return a read-only view of a file that may be replaced or removed while the view is in use.

    Raises:
        ValueError: the file is empty.
    """
    with path.open("rb") as file:
        return memoryview(map_descriptor(file.fileno())).toreadonly()


def map_descriptor(descriptor: int) -> mmap.mmap:
    """Map an open file for reading. Windows cannot remove a mapped file, so there the result is a copy in memory.

    Raises:
        ValueError: the file is empty.
    """
    pages = mmap.mmap(descriptor, 0, access=mmap.ACCESS_READ)
    if not WINDOWS:
        return pages

    with pages:
        copy = mmap.mmap(-1, len(pages))
        copy[:] = pages
    return copy


def release_pages(pages: mmap.mmap, *start_and_length: int) -> None:
    """Let the system drop a mapped file, or a part of it, from this process's memory until it is read again."""
    if not WINDOWS:
        pages.madvise(mmap.MADV_DONTNEED, *start_and_length)


def remove_tree(folder: Path) -> None:
    """Delete a folder as far as possible, including its read-only subfolders, such as a code bundle's."""
    for parent, _, files in os.walk(folder):
        with contextlib.suppress(OSError):
            os.chmod(parent, 0o700)
            if WINDOWS:  # it does not delete read-only files either
                for name in files:
                    os.chmod(Path(parent, name), 0o600)
    shutil.rmtree(folder, ignore_errors=True)
