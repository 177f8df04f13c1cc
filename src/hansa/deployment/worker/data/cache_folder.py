"""The folder in which a node keeps its parsed tables: its encrypted files, their total size, and their deletion.

The files hold rows, so each is encrypted and authenticated with AES-256-GCM. The key of an entry derives from

- a secret that exists only in the memory of the node's process, so that nothing can be decrypted after the node has ended;
- the data set's source, so that the worker of one data set can neither read nor forge the entries of another; and
- the content of the source's files, so that changing or deleting them also makes their entries unreadable.

A file is a sequence of parts, each with its length and its nonce. The folder is only a cache: an entry that is missing or
damaged is computed again, and one that cannot be written is skipped.

:mod:`hansa.data.embedding.cache` keeps the features of images and texts in the same folder, under the same rules.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import os
import secrets
import struct
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple, final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from hansa.core.cache_files import choose_evictions, list_files
from hansa.core.platforms import replacing
from hansa.deployment.process.background import reporting
from hansa.deployment.process.disk import remove_folder
from hansa.deployment.worker.packages import digest_packages

FOLDER: Final = "table-cache"
"""The folder's name in a node's home."""
TABLE_CACHE: Final = "@table_cache"
"""The entry of a serialized binding that holds the arguments of its :class:`DatasetCache`."""
MAX_IDLE_SECONDS: Final = 24 * 3600.0
"""An entry that no run has used for this long is deleted."""
_SWEEP_SECONDS: Final = 3600.0
_PART_HEADER: Final = struct.Struct("<Q12s")
"""The length of a part's ciphertext, and its nonce."""
_TAG_BYTES: Final = 16


class EntryId(NamedTuple):
    """What identifies an entry: the paths of its files, the digest of their content, and how they were read."""

    paths: str
    content: str
    settings: str


class DamagedEntry(Exception):
    """An entry is incomplete, or was not written with its key."""


@final
class CacheFolder:
    """The node's own view of the folder. It hands out keys and deletes entries, but reads none.

    Args:
        home: the node's home.
        capacity: the limit for the size of all entries, in bytes; 0 disables the cache.
    """

    def __init__(self, home: Path, capacity: int) -> None:
        self._folder = home.absolute() / FOLDER
        self._capacity = capacity
        self._secret = secrets.token_bytes(32)

    def grant_access(self, binding: Mapping[str, Any]) -> dict[str, Any]:
        """Return a serialized binding with the entry through which its worker uses the cache."""
        source = binding.get("source")
        if not self._capacity or not isinstance(source, str):
            return dict(binding)

        # After an upgrade, a reader may return another table for the same file.
        scope = ascii((source, digest_packages()))
        key = hmac.digest(self._secret, scope.encode(), "sha256").hex()
        return {**binding, TABLE_CACHE: {"folder": str(self._folder), "key": key, "capacity": self._capacity}}

    def clear(self) -> None:
        """Delete all entries."""
        remove_folder(self._folder)

    def delete_idle(self, now: float) -> None:
        """Delete the entries that have not been used for :data:`MAX_IDLE_SECONDS`."""
        for path, status in list_files(self._folder):
            if now - status.st_mtime > MAX_IDLE_SECONDS:
                _delete(path)

    async def delete_idle_periodically(self) -> None:
        """Call :meth:`delete_idle` every hour, until this task is cancelled."""
        while True:
            await asyncio.sleep(_SWEEP_SECONDS)
            self.delete_idle(time.time())


@final
class DatasetCache:
    """A worker's view of the folder: the entries of one data set. :meth:`CacheFolder.grant_access` gives the arguments."""

    def __init__(self, folder: str, key: str, capacity: int) -> None:
        self._folder = Path(folder)
        self._key = bytes.fromhex(key)
        self._capacity = capacity

    def read(self, entry: EntryId) -> Iterator[bytes]:
        """Yield the parts of an entry. The caller knows from the first how many must follow.

        Raises:
            OSError: there is no such entry, or it cannot be read.
            DamagedEntry: a part is invalid.
        """
        path = self._locate(entry)
        cipher = self._make_cipher(entry)
        os.utime(path)  # the modification time is that of the last use

        with path.open("rb") as file:
            file_size = os.fstat(file.fileno()).st_size
            index = 0
            while header := file.read(_PART_HEADER.size):
                try:
                    length, nonce = _PART_HEADER.unpack(header)
                    yield cipher.decrypt(nonce, file.read(min(length, file_size)), b"%d" % index)
                except struct.error, InvalidTag:
                    raise DamagedEntry from None
                index += 1

    def write(self, entry: EntryId, parts: Iterable[bytes], sizes: Sequence[int]) -> None:
        """Store an entry whose parts have these sizes, if there is room."""
        size = sum(sizes) + len(sizes) * (_PART_HEADER.size + _TAG_BYTES)
        cipher = self._make_cipher(entry)

        # The cipher rejects a part of 2 GiB or more with an OverflowError.
        with contextlib.suppress(OSError, OverflowError):
            self._folder.mkdir(mode=0o700, exist_ok=True)
            if not self._make_room(entry, size):
                return

            # An entry appears only when it is complete. It is not synced, because no entry outlives the node's process.
            with replacing(self._locate(entry), unique=True) as draft:
                draft.touch(0o600, exist_ok=False)
                with open(draft, "wb") as file:
                    for index, part in enumerate(parts):
                        nonce = secrets.token_bytes(12)
                        ciphertext = cipher.encrypt(nonce, part, b"%d" % index)
                        file.write(_PART_HEADER.pack(len(ciphertext), nonce))
                        file.write(ciphertext)

    def _make_room(self, entry: EntryId, size: int) -> bool:
        """Delete the entries of the files' earlier content, then the least recently used; return whether ``size`` fits."""
        paths_name, content_name, _ = self._locate(entry).name.split("-")
        for path in self._folder.glob(f"{paths_name}-*"):
            if not path.name.startswith(f"{paths_name}-{content_name}-"):
                _delete(path)

        evictions = choose_evictions(self._folder, self._capacity, size)
        if evictions is None:
            return False

        for path in evictions:
            _delete(path)
        return True

    def _locate(self, entry: EntryId) -> Path:
        """Return an entry's file, whose name reveals nothing without the key."""
        names = [self._derive("name", field)[:16].hex() for field in entry]
        return self._folder / "-".join(names)

    def _make_cipher(self, entry: EntryId) -> AESGCM:
        return AESGCM(self._derive("key", *entry))

    def _derive(self, *labels: str) -> bytes:
        return hmac.digest(self._key, ascii(labels).encode(), "sha256")


def _delete(path: Path) -> None:
    with reporting("cleanup", "cached table not deleted"):
        path.unlink(missing_ok=True)
