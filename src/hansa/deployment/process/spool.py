"""The spool: a folder of large frames (encoded messages), each written once and read through ``mmap``.

A file is named ``NAME.part`` while a :class:`Draft` writes it, ``NAME`` once it is complete, and ``NAME.free`` if it has
been removed and awaits recycling.

A frame's writer and reader are different processes on one machine. The reader maps the file, so tensors are zero-copy
views of the page cache. Creating a file costs far more than overwriting one, so removed files are recycled. A reader
holds a shared lock for the lifetime of its mapping, which keeps its file from being recycled.

A *durable* frame, such as a checkpoint or a result, may be kept for months, so its name ends with its SHA-256. Other
frames are not hashed, with one exception. Machines that share a folder do not share a page cache, so after one crashes the
others may see truncated or stale frames. In a shared folder, their names therefore end with a CRC-32.

Machines without a shared folder can replicate frames to :class:`Copies`; each local folder then caches the frames that
its machine uses. The store may stall, so an event loop calls :meth:`Spool.match`, :meth:`Spool.fetch`,
:meth:`Spool.files` and :meth:`Spool.purge` in a thread, and maps only frames that were written, matched or fetched here.
"""

from __future__ import annotations

import asyncio
import hashlib
import mmap
import os
import re
import secrets
import threading
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple, Protocol, final

from hansa.core.file_locks import lock_file
from hansa.core.platforms import (
    NO_FOLLOW,
    WINDOWS,
    fsync,
    map_descriptor,
    open_private,
    release_pages,
    replace_file,
    retry_while_in_use,
)
from hansa.deployment.process.background import report_failure
from hansa.deployment.process.disk import reason, sync
from hansa.errors import StoreError, Unavailable

NAME_PATTERN: Final = r"[0-9a-f]{32}([0-9a-f]{8}|[0-9a-f]{64})?"
"""A frame's name: a random part, followed by the frame's CRC-32, its SHA-256, or nothing."""
_NAME: Final = re.compile(NAME_PATTERN)
_SHARED: Final = ".shared"
"""The file that marks a folder as shared, for all processes that write there."""
_PLAIN_NAME_LENGTH: Final = 32
"""Characters of a name without a checksum."""
_SHA256_LENGTH: Final = 64
_FREE = ".free"
"""The suffix of a removed frame's file that is kept for recycling."""
_PART = ".part"
"""The suffix of a frame that is still being written."""
MIN_RECYCLE_BYTES: Final = 1 << 20
"""Minimum size for recycling, in bytes; a smaller file is as fast to create as to reuse."""
_MAX_WRITE_BYTES: Final = 1 << 24
"""Maximum bytes per write call, which bounds the latency of signal handling."""
_SCAN_BYTES: Final = 1 << 22
"""Bytes of a frame that are resident at a time during a sequential read; a multiple of every page size."""


def has_checksum(name: str) -> bool:
    """Return whether a frame's name ends with a CRC-32 or a SHA-256."""
    return len(name) > _PLAIN_NAME_LENGTH


def get_sha256(name: str) -> str:
    """Return the SHA-256 with which the name of a durable frame ends; empty for any other name."""
    suffix = name[_PLAIN_NAME_LENGTH:]
    return suffix if len(suffix) == _SHA256_LENGTH else ""


def _compute_sha256(parts: Iterable[bytes | memoryview]) -> str:
    digest = hashlib.sha256()
    for part in parts:
        digest.update(part)
    return digest.hexdigest()


class Copies(Protocol):
    """A replica store for frames that all machines can reach.

    Every method raises :class:`~hansa.errors.Unavailable` while the store is unreachable.
    """

    def put(self, name: str, path: Path) -> None:
        """Copy the frame in a file there."""
        ...

    def get(self, name: str, path: Path) -> None:
        """Write a frame into a file, whole and unchanged; raise a :class:`~hansa.errors.StoreError` if that is not possible."""
        ...

    def remove(self, names: Collection[str]) -> None:
        """Remove frames; those that are gone already are no error."""
        ...

    def names(self) -> list[str]:
        """Return the names of all frames there."""
        ...


@final
class _ReplicaDeleter:
    """Deletes the replicas of removed frames on a background thread, so that callers never block on the store.

    The thread ends when nothing is pending or the store fails. What failed is reported, and retried with the next batch or
    swept at startup.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()  # guards the two fields below
        self._thread: threading.Thread | None = None

        # An upload that ends after its frame was removed asks for a second deletion. Requests are therefore counted,
        # so that the end of the first deletion does not cancel the second.
        self._pending: Counter[str] = Counter()

    def schedule(self, copies: Copies, names: Collection[str]) -> None:
        """Queue replicas for deletion, and start the thread unless it is running."""
        with self._lock:
            self._pending.update(names)
            if self._pending and self._thread is None:
                self._thread = threading.Thread(target=self._delete, args=(copies,), name="copies", daemon=True)
                self._thread.start()

    def list_pending(self) -> list[str]:
        """Return the replicas that may still exist, including those that the thread is deleting now."""
        with self._lock:
            return list(self._pending)

    def _delete(self, copies: Copies) -> None:
        """Delete the pending replicas in batches."""
        while True:
            with self._lock:
                batch = self._pending.copy()
                if not batch:
                    self._thread = None
                    return

            try:
                copies.remove(list(batch))
            except Exception as error:
                report_failure("object-store", "replicas not deleted; will retry", error, replicas=len(batch))
                with self._lock:
                    self._thread = None
                return

            with self._lock:
                self._pending -= batch


class _RecyclableFile(NamedTuple):
    """The file of a removed frame, which a new frame may overwrite."""

    size: int
    path: str


@final
class Spool:
    """Stores large frames as randomly named files in one folder.

    *Guarantees*: no name escapes the folder; a frame that can be mapped was written completely; a file is never written
    while a process maps it.

    Args:
        folder: created with owner-only permissions if missing.
        spare: maximum bytes of removed files that are kept for recycling.
        shared: whether other machines also use the folder. This is recorded in the folder for all later users.
        copies: the replica store, for machines that do not share the folder. :meth:`share` uploads to it.

    Attributes:
        is_recycling: whether removed files are kept at all. A machine turns this off while it has no run.

    Raises:
        StoreError: the folder cannot be created.
    """

    __slots__ = ("_deleter", "_lost", "_replicated", "copies", "folder", "is_recycling", "shared", "spare")

    def __init__(
        self, folder: Path | str, spare: int = 1 << 31, shared: bool = False, copies: Copies | None = None
    ) -> None:
        self.folder = Path(folder)
        self.copies = copies
        self.is_recycling = True

        self._replicated: set[str] = set()  # frames that are known to be in the replica store
        self._lost: set[str] = set()  # frames that are neither here nor in the replica store, which is not asked again
        self._deleter = _ReplicaDeleter()

        try:
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            if shared or copies is not None:
                (self.folder / _SHARED).touch(mode=0o600)
            self.shared = shared or copies is not None or (self.folder / _SHARED).exists()

            # Another machine may still read what is removed here, and Windows cannot rename a file while it is locked.
            self.spare = 0 if self.shared or WINDOWS else spare
        except OSError as error:
            raise StoreError(f"cannot create the spool {self.folder}: {reason(error)}") from None

    def path(self, name: str) -> Path:
        """Return the path of the frame ``name``.

        Raises:
            StoreError: the name is invalid.
        """
        if not _NAME.fullmatch(name):
            raise StoreError(f"invalid spool frame name {name[:80]!r}: expected 32, 40 or 96 hexadecimal digits")
        return self.folder / name

    @staticmethod
    def fresh() -> str:
        """Return a new random name."""
        return secrets.token_hex(16)

    def draft(self, size: int = 0) -> Draft:
        """Begin a frame that is written piece by piece; ``size`` is its size, as far as it is known.

        Raises:
            StoreError: no file can be made.
        """
        name = secrets.token_hex(16)
        part = self.folder / (name + _PART)
        try:
            descriptor = self._reuse_file(part, size) if size >= MIN_RECYCLE_BYTES else None
            if descriptor is None:
                descriptor = open_private(part, os.O_RDWR | os.O_EXCL)
        except OSError as error:
            raise StoreError(f"cannot create a frame in the spool {self.folder}: {error.strerror}") from None

        return Draft(self.folder, name, descriptor, self.shared)

    def write(self, parts: Iterable[bytes | memoryview], size: int = 0, durable: bool = False) -> str:
        """Store a frame from its parts and return its name.

        A ``durable`` frame survives a power failure, and :meth:`verify` detects any later change to it.

        Raises:
            StoreError: the disk is full, or the folder cannot be written; nothing is left behind.
        """
        draft = self.draft(size)
        try:
            if durable:
                return _write_durably(draft, list(parts))

            for part in parts:
                draft.write(part)
            return draft.finish()
        except BaseException:
            draft.abandon()
            raise

    async def share(self, name: str) -> None:
        """Upload a frame to the replica store, if there is one. Call this before a commit that refers to the frame.

        The frame is removed if the upload fails or is cancelled, for example because its run ended.

        Raises:
            Unavailable: the replica store is unreachable.
        """
        if self.copies is not None and name not in self._replicated:
            try:
                await asyncio.to_thread(self._upload, name, self.copies)
            except BaseException:
                self.remove(name)
                raise

    def _upload(self, name: str, copies: Copies) -> None:
        """Upload a frame. This runs on a thread, which continues even if :meth:`share` is cancelled."""
        copies.put(name, self.path(name))
        self._replicated.add(name)
        if not self.path(name).exists():  # removed meanwhile, perhaps before the copy was there
            self.remove(name)

    def match(self, kept: Collection[str], needed: Collection[str]) -> None:
        """Reconcile the folder with the replica store, if there is one.

        Args:
            kept: the frames that must have replicas.
            needed: the frames that must also be intact in the folder, unless their replica is gone.

        Raises:
            Unavailable: the replica store is unreachable.
        """
        if self.copies is None:
            return

        self._replicated = set(self.copies.names())
        for name in kept:
            if name not in self._replicated and self.path(name).exists():
                self.copies.put(name, self.path(name))
                self._replicated.add(name)

        # Verifying or mapping a frame downloads it if it is missing or damaged here.
        for name in needed:
            try:
                self.verify(name)
                self.map(name).close()  # a name without a checksum is not verified
            except Unavailable:
                raise
            except StoreError:
                self._lost.add(name)

    def fetch(self, names: Iterable[str]) -> None:
        """Download the frames that are missing from the folder and have a replica.

        Raises:
            Unavailable: the replica store is unreachable.
        """
        for name in names:
            if self.copies is not None and not self.path(name).exists():
                try:
                    self.copies.get(name, self.path(name))
                except Unavailable:
                    raise
                except StoreError:  # the program that reads the frame reports it as missing
                    continue

    def map(self, name: str) -> mmap.mmap:
        """Map the frame called ``name``, read-only; views of it keep it mapped.

        Raises:
            StoreError: the spool has no such frame.
        """
        path = self.path(name)
        if self.copies is not None and name not in self._lost and not path.exists():
            self.copies.get(name, path)

        try:
            descriptor = os.open(path, os.O_RDONLY | NO_FOLLOW)
            try:
                # The mapping has a duplicate of the descriptor, and the lock lives until the last of them is closed.
                lock_file(descriptor, shared=True, wait=False)
                # The file may have been removed and recycled between opening and locking it.
                if os.fstat(descriptor).st_ino != os.stat(path).st_ino:
                    raise StoreError(f"the spool's frame {name} was removed")
                return map_descriptor(descriptor)
            finally:
                os.close(descriptor)
        except (OSError, ValueError) as error:
            detail = error.strerror if isinstance(error, OSError) else "the file is empty"
            raise StoreError(f"the spool has no frame {path}: {detail}") from None

    def scan(self, name: str) -> Iterator[memoryview]:
        """Yield a frame in consecutive zero-copy chunks, of which only the current one is valid and resident.

        Raises:
            StoreError: the spool has no such frame.
        """
        with self.map(name) as pages, memoryview(pages) as frame:
            for start in range(0, len(frame), _SCAN_BYTES):
                with frame[start : start + _SCAN_BYTES] as chunk:
                    yield chunk
                release_pages(pages, start, _SCAN_BYTES)

    def verify(self, name: str) -> None:
        """Verify a frame's checksum, if its name has one.

        Raises:
            StoreError: the frame is corrupt or missing.
        """
        if not has_checksum(name) or self._checksum_matches(name):
            return

        # Only this machine's file may be damaged. Without it, the next check downloads the replica.
        if self.copies is not None:
            self.path(name).unlink(missing_ok=True)
            if self._checksum_matches(name):
                return

        raise StoreError(f"checksum mismatch: {self.path(name)} is corrupt or truncated")

    def sync(self, name: str) -> None:
        """Wait until a frame is on the disk.

        Raises:
            StoreError: the spool has no such frame, or the disk is broken.
        """
        try:
            sync(self.path(name))
            sync(self.folder)
        except OSError as error:
            raise StoreError(f"cannot sync spool frame {name} to disk: {error.strerror}") from None

    def remove(self, name: str) -> None:
        """Remove a frame if it exists.

        Raises:
            StoreError: the name is invalid, or the file cannot be removed.
        """
        path = self.path(name)
        try:
            if self._is_worth_recycling(path.stat().st_size):
                path.rename(path.with_name(name + _FREE))
            else:
                retry_while_in_use(path.unlink)
        except FileNotFoundError:
            pass
        except OSError as error:
            raise StoreError(f"the spool's frame {name} cannot be removed: {error.strerror}") from None

        self._remove_replicas([name])  # after the file, whose absence tells an in-flight upload to delete its replica

    def _is_worth_recycling(self, size: int) -> bool:
        """Return whether a removed file is large enough to be reused, and still fits within :attr:`spare`."""
        if size < MIN_RECYCLE_BYTES or not self.is_recycling:
            return False
        spare_in_use = sum(file.size for file in self._recyclable_files())
        return spare_in_use + size <= self.spare

    def _remove_replicas(self, names: Collection[str]) -> None:
        """Have replicas deleted in the background, if there is a replica store."""
        if self.copies is not None:
            self._replicated.difference_update(names)
            self._deleter.schedule(self.copies, names)

    def trim(self, max_bytes: int) -> None:
        """Delete files that are kept for recycling, until at most ``max_bytes`` of them remain.

        Raises:
            OSError: one cannot be deleted.
        """
        remaining = max_bytes
        for file in self._recyclable_files():
            if file.size < remaining:
                remaining -= file.size
            else:
                Path(file.path).unlink(missing_ok=True)

    def purge(self) -> None:
        """Delete what remains of removed frames: files kept for recycling, and replicas.

        Raises:
            OSError: one cannot be deleted.
        """
        self.trim(0)

        names = self._deleter.list_pending()
        if self.copies is not None and names:
            try:
                self.copies.remove(names)  # the background thread repeats this, which is harmless
            except StoreError as error:
                raise OSError(f"their replicas cannot be deleted right now: {error}") from None

    def files(self) -> list[str]:
        """Return the names of all files, those of half-written and of removed frames too."""
        names = set(os.listdir(self.folder))
        if self.copies is not None:
            names.update(self.copies.names())
        return [name for name in names if _NAME.fullmatch(name.removesuffix(_FREE).removesuffix(_PART))]

    def sweep(self, keep: Container[str], files: Iterable[str]) -> int:
        """Delete those of ``files``, as :meth:`files` returned them, that are not in ``keep``; return how many."""
        unwanted = [name for name in files if name not in keep]
        for name in unwanted:
            (self.folder / name).unlink(missing_ok=True)
        self._remove_replicas(unwanted)
        return len(unwanted)

    def _checksum_matches(self, name: str) -> bool:
        """Return whether a frame has the checksum with which its name ends. A missing file is downloaded first, if possible."""
        if self.path(name).is_file() and not self.path(name).stat().st_size:  # an empty file cannot be mapped
            return False

        if get_sha256(name):
            return _compute_sha256(self.scan(name)) == get_sha256(name)

        checksum = 0
        for chunk in self.scan(name):
            checksum = zlib.crc32(chunk, checksum)

        return f"{checksum:08x}" == name[_PLAIN_NAME_LENGTH:]

    def _recyclable_files(self) -> list[_RecyclableFile]:
        """Return the files that are kept for recycling."""
        files = []
        with os.scandir(self.folder) as entries:
            for entry in entries:
                if entry.name.endswith(_FREE):
                    try:
                        files.append(_RecyclableFile(entry.stat(follow_symlinks=False).st_size, entry.path))
                    except FileNotFoundError:  # another process took it
                        continue

        return files

    def _reuse_file(self, part: Path, size: int) -> int | None:
        """Open the unmapped recycled file that is closest to ``size``, rename it to ``part``, and return its descriptor.

        A file that a reader still maps has a shared lock, so the exclusive one fails. The result is None if no file is free.
        """
        closest_first = sorted(self._recyclable_files(), key=lambda file: abs(file.size - size))
        for _, path in closest_first:
            try:
                descriptor = os.open(path, os.O_RDWR | NO_FOLLOW)
            except FileNotFoundError:
                continue

            try:
                lock_file(descriptor, wait=False)
                os.rename(path, part)  # of two writers that take this file, one succeeds
            except BlockingIOError, FileNotFoundError:
                os.close(descriptor)
                continue

            return descriptor
        return None


def _write_durably(draft: Draft, parts: list[bytes | memoryview]) -> str:
    """Write and sync a frame, and return its name. A second thread hashes it meanwhile, so that a round waits no longer."""
    digests: list[str] = []
    hashing = threading.Thread(target=lambda: digests.append(_compute_sha256(parts)), name="digest", daemon=True)
    hashing.start()

    def wait_for_digest() -> str:
        hashing.join()
        return digests[0]

    for part in parts:
        draft.write(part)
    return draft.finish(durable=True, get_digest=wait_for_digest)


@final
class Draft:
    """A frame that is being written; see :meth:`Spool.draft`. If it is ``checked``, its final name ends with its CRC-32."""

    __slots__ = ("_checksum", "_descriptor", "_folder", "name", "size")

    def __init__(self, folder: Path, name: str, descriptor: int, checked: bool) -> None:
        self._checksum = 0 if checked else None
        self._folder = folder
        self._descriptor = descriptor
        self.name = name
        self.size = 0

    def write(self, part: bytes | memoryview) -> None:
        """Append bytes.

        Raises:
            StoreError: the disk is full.
        """
        view = memoryview(part).cast("B")
        if self._checksum is not None:
            self._checksum = zlib.crc32(view, self._checksum)

        try:
            while view:
                written = os.write(self._descriptor, view[:_MAX_WRITE_BYTES])
                view = view[written:]
                self.size += written
        except OSError as error:
            raise StoreError(f"the spool {self._folder} cannot be written: {error.strerror}") from None

    def finish(self, durable: bool = False, *, get_digest: Callable[[], str] | None = None) -> str:
        """Complete the frame and return its name; a ``durable`` one is on the disk by then.

        ``get_digest`` returns the frame's SHA-256 in hex, for its name. It is called after the wait for the disk.

        Raises:
            StoreError: it cannot be kept.
        """
        try:
            os.ftruncate(self._descriptor, self.size)  # A recycled file may be longer than this frame.
            if durable:
                fsync(self._descriptor)

            self._close()
            part = self._folder / (self.name + _PART)
            if get_digest is not None:
                self.name += get_digest()
            elif self._checksum is not None:
                self.name += f"{self._checksum:08x}"

            replace_file(part, self._folder / self.name)
            if durable:
                sync(self._folder)
        except OSError as error:
            raise StoreError(f"the spool {self._folder} cannot be written: {error.strerror}") from None
        return self.name

    def abandon(self) -> None:
        """Remove the frame."""
        self._close()
        (self._folder / (self.name + _PART)).unlink(missing_ok=True)

    def _close(self) -> None:
        descriptor = self._descriptor
        self._descriptor = -1
        if descriptor >= 0:
            os.close(descriptor)
