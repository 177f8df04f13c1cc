"""A machine's audit log served as a tiled transparency log, for verification in the browser.

The server verifies only the machine's signature on the tree head. It serves records and hashes as they are on disk, so
a tampered record reaches the page, which detects it. Tiles follow :mod:`hansa.crypto.transparency.tiled_log` and are
generated on demand. Only the tree, an index and the lines' offsets are kept in memory, and an append extends them.
"""

from __future__ import annotations

import hashlib
import re
import threading
from array import array
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any, BinaryIO, Final, final

import msgspec
import numpy as np
import numpy.typing as npt

from hansa.crypto.transparency.merkle_tree import MerkleTree
from hansa.crypto.transparency.signed_note import Checkpoint
from hansa.crypto.transparency.tiled_log import TILE_WIDTH
from hansa.deployment.audit_log.activity import Filter, LogIndex, RunLabel, Transfer
from hansa.deployment.audit_log.reader import LOG_FILE, MAX_LINE, read_signed, store_error
from hansa.deployment.identity.credentials import Credentials
from hansa.errors import AuditError, ConfigError

_TILE: Final = re.compile(
    r"(?P<level>entries|[0-7])/(?P<index>(?:x[0-9]{3}/){0,5}[0-9]{3})(?:\.p/(?P<width>[1-9][0-9]{0,2}))?"
)
"""The path of a tile, such as ``0/x001/234.p/44``. Only a partial tile states its width."""
_MAX_READ_BYTES: Final = 1 << 20


class StoredRecord(msgspec.Struct, frozen=True):
    """An unverified line of the log. All fields are empty if it cannot be parsed."""

    time: str = ""
    kind: str = ""
    fields: dict[str, Any] = {}


def parse_record(line: bytes) -> StoredRecord:
    """Parse a line that may have been tampered with."""
    try:
        return msgspec.json.decode(line, type=StoredRecord)
    except msgspec.MsgspecError, RecursionError, UnicodeError:
        return StoredRecord()


@final
@dataclass(frozen=True)
class LogView:
    """A filtered snapshot of the log.

    Args:
        head: the signed tree head.
        is_intact: whether the records on disk have the signed root.
        missing: the number of signed records that the file lacks.
        continues_archive: whether an archived log precedes this one.
        positions: the zero-based positions of the matching signed records.
        transfers: the totals of the matching sent messages.
        runs, receivers, record_kinds, message_kinds: all that occur in the log.
    """

    head: Checkpoint
    is_intact: bool
    missing: int
    continues_archive: bool
    positions: npt.NDArray[np.intp]
    transfers: list[Transfer]
    runs: Mapping[str, RunLabel]
    receivers: list[str]
    record_kinds: list[str]
    message_kinds: list[str]


@final
class AuditFiles:
    """The audit log in a machine's home.

    Args:
        home: of a hub or a node.
    """

    def __init__(self, home: Path) -> None:
        self._path = home / LOG_FILE
        self._home = home
        self._lock = threading.Lock()
        self._file_state = (-1, -1)  # The log's size and modification time when it was last indexed.
        self._reset()

    def _reset(self) -> None:
        """Forget all indexed lines. The four structures always cover the same prefix of the log."""
        self._offsets = array("Q", [0])  # Line i occupies the bytes from offset i to offset i + 1.
        self._digest = hashlib.sha256()  # It covers the indexed lines, and shows whether any of them has changed.
        self._tree = MerkleTree()
        self._index = LogIndex()

    @property
    def exists(self) -> bool:
        """Whether a hub or a node has run there."""
        return self._path.exists()

    def head(self) -> Checkpoint:
        """Return the log's tree head after verifying its signature.

        Raises:
            AuditError: the signature is not this machine's.
            StoreError: the tree head cannot be read.
        """
        credentials = Credentials.load(self._home, 0.0, even_expired=True)
        return read_signed(self._path, credentials.sealing.sign.public_key())

    def view(self, wanted: Filter) -> LogView:
        """Return the log's current state under a filter.

        Raises:
            AuditError, StoreError: as :meth:`head`, or the log cannot be read.
        """
        # The head is read first, because concurrent appends only make the log longer than its head.
        head = self.head()

        with self._lock:
            self._refresh()
            index = self._index
            missing = max(0, head.size - len(self._tree))
            positions = index.select(wanted)
            first_record = parse_record(b"".join(self._read_lines(0, 1)))
            record_kinds, message_kinds = index.list_kinds()

            return LogView(
                head=head,
                is_intact=not missing and self._tree.root(head.size) == head.root,
                missing=missing,
                continues_archive="continues_sha256" in first_record.fields,
                positions=positions[positions < head.size],
                transfers=index.sum_transfers(wanted),
                runs=dict(index.runs),
                receivers=index.list_receivers(),
                record_kinds=record_kinds,
                message_kinds=message_kinds,
            )

    def records(self, first: int, most: int) -> list[bytes]:
        """Return up to ``most`` raw records of the last :meth:`view`, starting at the zero-based index ``first``."""
        with self._lock:
            return self._read_lines(first, most)

    def tile(self, path: str) -> bytes:
        """Return a hash tile or an entry bundle. ``path`` is relative to ``tile/``.

        Raises:
            ConfigError: the log has no such file.
            StoreError: the log cannot be read.
        """
        match = _TILE.fullmatch(path)
        if match is None:
            raise ConfigError("the audit log has no such file")

        # An entry bundle holds the records themselves, and corresponds to the hash tile of level 0 with its index.
        index = int(re.sub(r"[x/]", "", match["index"]))
        width = int(match["width"] or TILE_WIDTH)
        wants_entries = match["level"] == "entries"
        level = 0 if wants_entries else int(match["level"])

        # Each hash of a tile covers TILE_WIDTH^level records.
        records_needed = (index * TILE_WIDTH + width) * TILE_WIDTH**level

        with self._lock:
            if records_needed > len(self._tree):
                self._refresh()

            if wants_entries:
                entries = self._read_lines(index * TILE_WIDTH, width)
                return b"".join(len(line).to_bytes(2, "big") + line for line in entries)

            try:
                return self._tree.tile(level, index, width)
            except AuditError as error:
                raise ConfigError(str(error)) from None

    def _read_lines(self, first: int, max_lines: int) -> list[bytes]:
        """Read indexed lines from the file, without their newlines. The caller must hold the lock."""
        offsets = self._offsets[first : first + max_lines + 1]
        lines = []
        try:
            with self._path.open("rb") as file:
                for start, end in pairwise(offsets):
                    size_without_newline = min(end - start, MAX_LINE) - 1
                    file.seek(start)
                    lines.append(file.read(size_without_newline))
        except OSError as error:
            raise store_error(self._path, error) from error

        return lines

    def _refresh(self) -> None:
        """Index the lines that were appended, or all lines again if an indexed one has changed. It needs the lock."""
        try:
            state = self._path.stat()
            if (state.st_size, state.st_mtime_ns) == self._file_state:
                return

            with self._path.open("rb") as file:
                # Hashing the indexed part also moves the file's position to the first new line.
                if _hash_prefix(file, self._offsets[-1]) != self._digest.digest():
                    self._reset()
                    file.seek(0)
                for line in file:
                    if not line.endswith(b"\n"):  # The writer is in the middle of this line.
                        break
                    self._index_line(line)

            self._file_state = (state.st_size, state.st_mtime_ns)
        except OSError as error:
            raise store_error(self._path, error) from error

    def _index_line(self, line: bytes) -> None:
        self._digest.update(line)
        self._offsets.append(self._offsets[-1] + len(line))

        # An overlong line must have been tampered with, and truncating it does not hide that.
        entry = line.removesuffix(b"\n")[: MAX_LINE - 1]
        record = parse_record(entry)
        self._tree.append(entry)
        self._index.add(record.kind, record.time, record.fields)


def _hash_prefix(file: BinaryIO, size: int) -> bytes:
    """Return the SHA-256 of the next ``size`` bytes."""
    digest = hashlib.sha256()
    remaining = size
    while remaining:
        chunk = file.read(min(remaining, _MAX_READ_BYTES))
        if not chunk:
            break
        digest.update(chunk)
        remaining -= len(chunk)
    return digest.digest()
