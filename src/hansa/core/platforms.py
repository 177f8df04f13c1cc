"""What differs between Linux, macOS and Windows: file operations, ``fork``, and where a federation can run."""

from __future__ import annotations

import contextlib
import mmap
import os
import shutil
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

from hansa.errors import ConfigError

WINDOWS: Final = sys.platform == "win32"
MACOS: Final = sys.platform == "darwin"
CAN_FORK: Final = not (WINDOWS or MACOS)
"""Windows has no ``fork``, and on macOS system libraries such as Accelerate, which NumPy uses, may crash in the child."""

CPU_FALLBACK: Final = "HANSA_CPU_FALLBACK"
"""An environment variable, set in a server's worker, under which a learner uses the CPU if its device is missing."""

_F_FULLFSYNC: Final = 51  # from <sys/fcntl.h> of macOS
_RETRY_DELAYS: Final = (0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0)


def require_posix(what: str, alternative: str = "") -> None:
    """Check that this system can take part in a federation, which relies on file locks, Unix sockets and POSIX signals.

    Raises:
        ConfigError: it is Windows.
    """
    if WINDOWS:
        raise ConfigError(
            f"{what} needs Linux or macOS. On Windows, run it in WSL 2 or in the container (packaging/Dockerfile){alternative}"
        )


def has_nvidia_driver() -> bool:
    """Return whether this machine has an NVIDIA driver, without initializing CUDA."""
    return Path("/dev/nvidiactl").exists()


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


def replace_file(source: Path, target: Path) -> None:
    """Rename ``source`` to ``target`` atomically.

    Windows refuses while another process, such as the console or a virus scanner, has either file open. The rename is retried there
    for about four seconds.
    """
    if WINDOWS:
        for delay in _RETRY_DELAYS:
            try:
                source.replace(target)
                return
            except PermissionError:
                time.sleep(delay)
    source.replace(target)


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

    A ``private`` file is created with the mode 0600 under a unique name. Any other must have only one writer.
    """
    opener = partial(os.open, mode=0o600 if private else 0o666)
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

    Windows locks a mapped file, so there it is read into memory.

    Raises:
        ValueError: the file is empty.
    """
    with path.open("rb") as file:
        if not WINDOWS:
            return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        content = file.read()
        if not content:
            raise ValueError(f"{path} is empty")
        return memoryview(content)


def remove_tree(folder: Path) -> None:
    """Delete a folder as far as possible, including its read-only subfolders, such as a code bundle's."""
    for parent, _, _ in os.walk(folder):
        with contextlib.suppress(OSError):
            os.chmod(parent, 0o700)
    shutil.rmtree(folder, ignore_errors=True)
