"""A party's append-only audit log: the messages that it sent, and the members and runs that it accepted or rejected.

Each record is one line of ASCII JSON that contains the SHA-256 of the previous line::

    {"n":7,"time":"2026-03-01T09:30:00.000000Z","previous":"<64 hex digits>","kind":"sent","fields":{...}}

It is a transparency log (RFC 9162): the lines are the leaves of a Merkle tree, and after each record the party signs a
new checkpoint (signed tree head) into a file next to the log. An edited, truncated or restarted log no longer matches
the checkpoint. The key holder can sign a different one, and anyone who can write the files can roll both back to an
earlier state; only a checkpoint kept elsewhere, such as a member's cosigned one, detects that.
``reader.py`` reads and verifies the log, and ``specs/audit-log-format.md`` specifies the format.
"""

from __future__ import annotations

import errno
import hashlib
import json
import math
import os
import re
import secrets
import shutil
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from types import TracebackType
from typing import Final, NamedTuple, Protocol, cast, final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from hansa.core.file_locks import lock_file, unlock_file
from hansa.core.platforms import NO_FOLLOW, WINDOWS, fsync, open_private
from hansa.crypto.transparency.merkle_tree import MerkleTree
from hansa.crypto.transparency.signed_note import Checkpoint, sign_checkpoint
from hansa.deployment.audit_log.reader import (
    FORMAT,
    HEAD_FILE,
    MAX_LINE,
    ZERO_HASH,
    Head,
    complete_lines_size,
    get_origin,
    get_tree_head,
    has_format_1,
    line_hash,
    read,
    read_signed,
    require_reached,
    require_root,
    require_supported,
    require_unsigned,
    store_error,
    verify_format_1,
)
from hansa.deployment.identity.files import write_private
from hansa.deployment.process.disk import sync
from hansa.errors import AuditError, StoreError

RESERVED_KINDS: Final = frozenset({"opened", "torn", "restored", "unsigned"})
"""Kinds of records that only the log itself writes."""

_CLOSED: Final = "it is closed"
_REMEDY: Final = (
    f"restore it and {HEAD_FILE} from a backup, or move both away to start a new log (nodes report a hub's new log)"
)
_KIND: Final = re.compile(r"[a-z][a-z0-9-]{0,39}")
_NAME: Final = re.compile(r"[a-z][a-z0-9_]{0,39}")
_MAX_STRING_LENGTH: Final = 1000  # as encoded in JSON, without the quotes
_MAX_ESCAPE_LENGTH: Final = len(r"\u001f")  # of an ASCII character in JSON
_MAX_ITEMS: Final = 200
_MAX_DEPTH: Final = 4


class LogFile(Protocol):
    """The part of an unbuffered file that a log needs; tests pass one whose disk is full."""

    def fileno(self) -> int:
        """Return its descriptor."""
        ...

    def write(self, data: memoryview, /) -> int | None:
        """Append a prefix of ``data``; return the number of bytes written."""
        ...

    def close(self) -> None:
        """Close the file."""
        ...


class _TornLine(NamedTuple):
    """A last line that a crash cut short, and the file to which it was moved."""

    path: Path
    content: bytes


def _open(path: Path) -> LogFile:
    descriptor = open_private(path, os.O_RDWR | os.O_APPEND)
    return cast(LogFile, os.fdopen(descriptor, "a+b", buffering=0))


@final
class AuditLog:
    """An audit log, opened for exclusive writing. Thread-safe.

    *Guarantees*: when :meth:`append` returns, the record is in the file and, with ``durable``, fsynced. When it raises,
    the record is rolled back, as far as the disk allows, and not counted. Opening verifies the whole log and, with
    ``key``, checks it against the last checkpoint. A crash can leave records beyond that checkpoint, but so can someone
    without the key, so they are signed only together with a record that names them. A last line torn by a crash is
    moved to a separate file, and a record notes this.

    Args:
        path: the log; created with owner-only permissions if missing.
        clock: returns POSIX seconds.
        key: signs a checkpoint into ``audit.head`` after each record.
        durable: fsync after each record; otherwise only in :meth:`sync` and :meth:`close`.
        opener: opens the file.
        opening: extra fields for the first record of a new log.

    Raises:
        AuditError: the log was modified, truncated or restarted.
        StoreError: another process is writing it, or it cannot be opened or written.
    """

    def __init__(
        self,
        path: Path,
        clock: Callable[[], float],
        *,
        key: Ed25519PrivateKey | None = None,
        durable: bool = True,
        opener: Callable[[Path], LogFile] = _open,
        opening: Mapping[str, object] | None = None,
    ) -> None:
        if has_format_1(path):
            raise AuditError(f"{path} is a log of format 1; start its hub or node to upgrade it")

        require_supported(path)
        self.path = path
        self._clock = clock
        self._durable = durable
        self._unusable_reason = ""  # why no more records can be written; empty while the log is usable
        self._lock = threading.RLock()

        # `_recover` derives these from the existing records, and `_write` keeps them current.
        self._tree = MerkleTree()
        self._last_hash = ZERO_HASH
        self._origin = ""  # the log's name in its checkpoints
        self._end = 0  # the offset after the last complete record

        is_new = not path.exists()
        try:
            self._file = opener(path)
        except OSError as error:
            raise store_error(path, error) from error

        self._checkpoint_file: _CheckpointFile | None = None
        try:
            self._lock_file()
            if key is not None:
                self._checkpoint_file = _CheckpointFile(path.with_name(HEAD_FILE), key)
            self._recover(is_new, opening or {}, None if key is None else key.public_key())
        except BaseException:
            self._close_files()
            raise

    def append(self, kind: str, **fields: object) -> Head:
        """Append a record and return the new tree head.

        Args:
            kind: the event, in lower-case letters, digits and hyphens: "admitted", "refused", "approved", ...
            fields: None, booleans, finite 64-bit numbers, strings, and lists and mappings of these. A string over 1,000
                characters is truncated and its hash appended, so that no peer input is too long to record.

        Raises:
            AuditError: a field cannot be recorded.
            StoreError: the disk is full or failing, or the log is closed; nothing was recorded.
        """
        if kind in RESERVED_KINDS or not _KIND.fullmatch(kind):
            raise AuditError(
                f"invalid record kind {kind[:100]!a}: use lower-case letters, digits and hyphens, and no reserved kind"
            )
        return self._write(kind, fields)

    def sent(
        self, *, run: str, receiver: str, tag: str, discloses: str, bytes: int, round: int | None = None, **more: object
    ) -> Head:
        """Record an outgoing message; :func:`~hansa.deployment.audit_log.reader.summary` totals these records.

        Args:
            run: the run ID.
            receiver: the receiving party.
            tag, discloses: from the message's class.
            bytes: the frame size.
            round: the round, if known.
            more: extra fields, such as the message's protection.
        """
        fields = {"run": run, "receiver": receiver, "tag": tag, "discloses": discloses, "bytes": bytes, "round": round}
        return self.append("sent", **fields, **more)

    def restored(self, **fields: object) -> Head:
        """Record that the home was restored from a backup.

        The log continues under a new origin: records after the backup are lost, so new checkpoints would be
        inconsistent with those that others have seen.
        """
        return self._write("restored", {"log": secrets.token_hex(16), **fields})

    @property
    def head(self) -> Head:
        """The number of records, and the root of their tree."""
        with self._lock:
            return Head.of(self._tree)

    def checkpoint(self) -> str:
        """Return the signed checkpoint. The log must have been opened with a key."""
        with self._lock:
            assert self._checkpoint_file is not None
            return self._checkpoint_file.note

    def consistency(self, old: int, size: int) -> tuple[bytes, ...]:
        """Return the consistency proof between the trees of ``old`` and ``size`` records.

        Raises:
            AuditError: the log has fewer records.
        """
        with self._lock:
            return self._tree.consistency(old, size)

    def sync(self) -> None:
        """Flush all records to disk.

        Raises:
            StoreError: fsync failed, and the log must be reopened.
        """
        with self._lock:
            self._require_usable()
            try:
                fsync(self._file.fileno())
            except OSError as error:
                # After a failed sync the content of the disk is unknown until it is read again.
                self._unusable_reason = "it could not be synced"
                raise store_error(self.path, error) from error

    def close(self) -> None:
        """Close the log; a second call does nothing."""
        with self._lock:
            if self._unusable_reason == _CLOSED:
                return
            try:
                if not self._unusable_reason:
                    self.sync()
            finally:
                self._close_files()
                self._unusable_reason = _CLOSED

    def __enter__(self) -> AuditLog:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _close_files(self) -> None:
        self._file.close()
        if self._checkpoint_file is not None:
            self._checkpoint_file.close()

    def _lock_file(self) -> None:
        """Take the exclusive lock that makes this the only writer, until the file is closed."""
        # On Windows the lock would keep readers out too. The only writer is a submitter's coordinator, which locks its whole home.
        if WINDOWS:
            return

        try:
            lock_file(self._file.fileno(), wait=False)
        except OSError as error:
            raise StoreError(
                f"{self.path}: another process writes this audit log, which allows only one writer"
            ) from error

    def _recover(self, is_new: bool, opening: Mapping[str, object], signer: Ed25519PublicKey | None) -> None:
        """Verify the log, move a torn last line away, and record what a crash has left."""
        try:
            contents = _read_verified(self.path, signer)
            self._tree = contents.tree
            self._last_hash = contents.last_hash
            self._origin = contents.origin
            self._end = contents.end

            torn_path = self._get_torn_path()
            if contents.tail:
                _set_aside(torn_path, contents.tail)
                os.ftruncate(self._file.fileno(), self._end)
                fsync(self._file.fileno())

            if is_new:
                sync(self.path.parent)

            # The file also exists without its record if the previous open crashed between the two steps.
            torn = _TornLine(torn_path, torn_path.read_bytes()) if torn_path.exists() else None
        except OSError as error:
            raise store_error(self.path, error) from error

        self._record_recovery(opening, contents.unsigned_from, torn)

    def _get_torn_path(self) -> Path:
        """Return the file for a torn line. It is named after the record that will note it, which is never the first."""
        record_number = max(len(self._tree), 1) + 1
        return self.path.with_name(f"{self.path.name}.torn-{record_number}")

    def _record_recovery(
        self, opening: Mapping[str, object], unsigned_from: int | None, torn: _TornLine | None
    ) -> None:
        """Write the records that opening the log calls for, or else sign its current head.

        Args:
            opening: extra fields for the first record, if the log is empty.
            unsigned_from: the number of the first record beyond the last checkpoint, if there is one.
            torn: the torn line that no record notes yet, if there is one.
        """
        # Writing any record signs all earlier ones, so the first new record must name those that were unsigned.
        if len(self._tree) == 0:
            self._write("opened", {"format": FORMAT, "log": secrets.token_hex(16), **opening})
        elif unsigned_from is not None:
            if torn is None:  # otherwise the "torn" record must come next, to match its file's name, and names them
                self._write("unsigned", {"unsigned_from": unsigned_from})
        elif self._checkpoint_file is not None:
            self._checkpoint_file.sign(Checkpoint(self._origin, len(self._tree), self._tree.root()))

        if torn is not None:
            fields = {
                "bytes": len(torn.content),
                "sha256": hashlib.sha256(torn.content).hexdigest(),
                "kept": torn.path.name,
                "unsigned_from": unsigned_from,
            }
            self._write("torn", fields)

    def _write(self, kind: str, fields: Mapping[str, object]) -> Head:
        """Append a record, and then sign the new tree head."""
        with self._lock:
            self._require_usable()
            line = self._encode_record(kind, fields)

            previous_end = self._end
            try:
                self._append_line(line + b"\n")
                if self._durable:
                    self.sync()
            except StoreError:
                self._roll_back(previous_end)
                raise

            self._tree.append(line)
            self._last_hash = line_hash(line)
            if kind in ("opened", "restored"):
                self._origin = f"hansa/audit/{fields['log']}"

            root = self._tree.root()
            if self._checkpoint_file is not None:
                try:
                    self._checkpoint_file.sign(Checkpoint(self._origin, len(self._tree), root))
                except StoreError:
                    self._unusable_reason = "its checkpoint could not be signed"
                    raise

            return Head(len(self._tree), root.hex())

    def _encode_record(self, kind: str, fields: Mapping[str, object]) -> bytes:
        """Return the next record's line, without its terminator. The caller holds the lock."""
        record = {
            "n": len(self._tree) + 1,
            "time": _format_time(self._clock()),
            "previous": self._last_hash,
            "kind": kind,
            "fields": _clean_fields(fields),
        }
        line = json.dumps(record, allow_nan=False, separators=(",", ":")).encode()
        if len(line) >= MAX_LINE:
            raise AuditError(f"record too large: {len(line)} bytes, limit {MAX_LINE}")
        return line

    def _append_line(self, line: bytes) -> None:
        """Write a line to the file, and advance the end offset past it."""
        try:
            _write_all(self._file, line)
        except OSError as error:
            raise store_error(self.path, error) from error

        self._end += len(line)

    def _roll_back(self, end: int) -> None:
        """Truncate the file to ``end`` after a failed write. If that fails too, the log becomes unusable."""
        try:
            os.ftruncate(self._file.fileno(), end)
            self._end = end
        except OSError:
            self._unusable_reason = "a failed record could not be rolled back"

    def _require_usable(self) -> None:
        if self._unusable_reason:
            raise StoreError(f"{self.path}: cannot append to the audit log: {self._unusable_reason}; reopen it")


@dataclass
class _Contents:
    """What opening a log finds in it.

    Args:
        end, tail: the offset after the last complete line, and the torn line that follows it.
        tree, last_hash, origin: the state from which the next record continues.
        unsigned_from: the number of the first record beyond the last checkpoint, if there is one.
    """

    end: int = 0
    tail: bytes = b""
    tree: MerkleTree = field(default_factory=MerkleTree)
    last_hash: str = ZERO_HASH
    origin: str = ""
    unsigned_from: int | None = None


def require_openable(path: Path, signer: Ed25519PublicKey) -> None:
    """Verify a log as a start does, but change nothing. Another process may be writing it.

    Raises:
        AuditError: the log was modified, truncated or restarted.
        StoreError, OSError: it cannot be read.
    """
    if has_format_1(path):
        require_unsigned(path)
        verify_format_1(path, signer=signer, end=complete_lines_size(path))
    else:
        require_supported(path)
        _read_verified(path, signer)


def _read_verified(path: Path, signer: Ed25519PublicKey | None) -> _Contents:
    """Read a log, and verify it against its last checkpoint if it has a ``signer``. A missing file counts as empty."""
    head_file = path.with_name(HEAD_FILE)
    try:
        # The checkpoint is read first, because concurrent appends only make the log longer than it.
        checkpoint = None
        if signer is not None and head_file.exists() and head_file.stat().st_size:
            checkpoint = read_signed(path, signer)

        signed_head = get_tree_head(checkpoint)
        contents = _load_records(path, signed_head) if path.exists() else _Contents()
        require_reached(path, len(contents.tree), signed_head, "signed")
    except AuditError as error:
        raise AuditError(f"{error}; {_REMEDY}") from None

    if checkpoint is None:
        # A crash before the first checkpoint can leave the opening record, but no more.
        if signer is not None and len(contents.tree) > 1:
            raise AuditError(f"{path}: its signed checkpoint, {HEAD_FILE}, is missing; {_REMEDY}")
    elif checkpoint.origin != contents.origin:
        raise AuditError(f"{path}: its signed checkpoint belongs to another log: {checkpoint.origin!a}; {_REMEDY}")
    elif checkpoint.size < len(contents.tree):
        contents.unsigned_from = checkpoint.size + 1
    return contents


def _load_records(path: Path, signed_head: Head | None) -> _Contents:
    """Rebuild the tree, the last hash and the origin from a log's complete lines, which must agree with ``signed_head``."""
    with path.open("rb") as file:
        end, tail = _find_tail(file.fileno(), path)

    contents = _Contents(end, tail)
    for record, line in read(path, end):
        if record.kind == "opened" and record.fields.get("format") != FORMAT:
            raise AuditError(f"{path}: line {record.n} opens a log of an unknown format")
        contents.tree.append(line)
        contents.last_hash = line_hash(line)
        contents.origin = get_origin(record) or contents.origin
        require_root(path, contents.tree, signed_head, "signed")
    return contents


def detach(path: Path, confirm: Callable[[], None]) -> None:
    """Replace a log and its checkpoint with copies, to fence off a former leader.

    A paused hub that has lost the leadership may still have the files open; its writes then go to unlinked files.

    Args:
        path: the log.
        confirm: raises unless this hub is the leader. It is called just before the files are replaced, so that a hub
            that was paused while copying does not detach its successor's log.

    Raises:
        StoreError: the copies cannot be written, or this hub is not the leader.
    """
    copies: dict[Path, Path] = {}
    for file in (path.with_name(HEAD_FILE), path):  # a head must not be newer than its log
        copy = file.with_name(f".{file.name}.copy")
        try:
            if file.exists():
                write_private(copy, b"", replace=True)
                shutil.copyfile(file, copy)
                sync(copy)
                copies[copy] = file
        except OSError as error:
            raise store_error(file, error) from error

    confirm()
    for copy, file in copies.items():
        try:
            copy.replace(file)
        except OSError as error:
            raise store_error(file, error) from error


@final
class _CheckpointFile:
    """A log's signed checkpoint, in a small file that is overwritten after each record."""

    def __init__(self, path: Path, key: Ed25519PrivateKey) -> None:
        self._path = path
        self._key = key
        self.note = ""

        try:
            self._file = open_private(path, os.O_RDWR | NO_FOLLOW)
        except OSError as error:
            raise store_error(path, error) from error

    def sign(self, head: Checkpoint) -> None:
        """Sign ``head`` and overwrite the previous checkpoint.

        Raises:
            StoreError: the write failed.
        """
        old_length = len(self.note.encode())
        self.note = sign_checkpoint(head, self._key)

        data = self.note.encode()
        try:
            lock_file(self._file)  # readers must never see a partial checkpoint
            try:
                os.lseek(self._file, 0, os.SEEK_SET)
                if os.write(self._file, data) != len(data):
                    raise OSError(errno.EIO, "short write")
                if len(data) != old_length:
                    os.ftruncate(self._file, len(data))
                    fsync(self._file)  # or a power failure could leave new content with the old length
            finally:
                unlock_file(self._file)
        except OSError as error:
            raise store_error(self._path, error) from error

    def close(self) -> None:
        """Close the file."""
        os.close(self._file)


def _write_all(file: LogFile, data: bytes) -> None:
    """Write all of ``data`` to an unbuffered file, which may accept only a part at a time."""
    remaining = memoryview(data)
    while remaining:
        written = file.write(remaining)
        if not written:
            raise OSError(errno.EIO, "nothing was written")
        remaining = remaining[written:]


def _format_time(seconds: float) -> str:
    try:
        return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    except ValueError, OverflowError, OSError:
        raise AuditError(f"invalid POSIX timestamp {seconds}") from None


def _clean_fields(fields: Mapping[str, object]) -> dict[str, object]:
    """Validate a record's fields and return them as they are recorded, without those that are None."""
    for name in fields:
        if not _NAME.fullmatch(name):
            raise AuditError(f"invalid field name {name[:100]!r}: use lower-case letters, digits and underscores")
    return {name: _clean(value, name, 1) for name, value in fields.items() if value is not None}


def _clean(value: object, name: str, depth: int) -> object:
    """Return a field's value as it is recorded, or raise :class:`AuditError` if it cannot be."""
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, str):
        return _clean_text(value)
    if isinstance(value, int) and -(2**63) <= value < 2**63:
        return int(value)
    if isinstance(value, float) and math.isfinite(value):
        return float(value)

    if isinstance(value, list | tuple | Mapping) and depth < _MAX_DEPTH and len(value) <= _MAX_ITEMS:
        if isinstance(value, Mapping):
            return {_clean_text(str(key)): _clean(item, name, depth + 1) for key, item in value.items()}
        return [_clean(item, name, depth + 1) for item in value]

    raise AuditError(
        f"the field {name!r} holds a {type(value).__name__} that cannot be recorded: numbers must be finite "
        f"and fit 64 bits; lists and mappings may have at most {_MAX_ITEMS} items and {_MAX_DEPTH} levels"
    )


def _clean_text(text: str) -> str:
    """Return a string that JSON can encode. A long one is truncated, and its length and hash are appended."""
    if text.isascii() and len(text) * _MAX_ESCAPE_LENGTH <= _MAX_STRING_LENGTH:  # it fits, whatever it contains
        return text

    def fits(candidate: str) -> bool:
        return len(json.dumps(candidate)) <= _MAX_STRING_LENGTH + len('""')

    raw = text.encode("utf-8", "replace")  # half a surrogate pair cannot be encoded
    encodable = raw.decode()
    if len(text) <= _MAX_STRING_LENGTH and fits(encodable):
        return encodable

    # Escapes make the JSON longer than the text, so shorten the text until it fits.
    truncated = encodable[:_MAX_STRING_LENGTH]
    while not fits(truncated):
        truncated = truncated[: len(truncated) * 3 // 4]

    return f"{truncated}... [{len(text)} characters, SHA-256 {hashlib.sha256(raw).hexdigest()}]"


def _find_tail(descriptor: int, path: Path) -> tuple[int, bytes]:
    """Return the end offset of the last complete line, and the bytes after it."""
    size = os.fstat(descriptor).st_size
    start = max(0, size - MAX_LINE)
    tail = _read_at(descriptor, size - start, start)
    complete_length = tail.rfind(b"\n") + 1
    if complete_length == 0 and start > 0:
        raise AuditError(f"{path}: its last line is longer than any record: this is not an audit log, or was altered")

    return start + complete_length, tail[complete_length:]


def _read_at(descriptor: int, count: int, start: int) -> bytes:
    """Read ``count`` bytes from offset ``start``, or fewer if the file ends."""
    os.lseek(descriptor, start, os.SEEK_SET)
    data = b""
    while len(data) < count:
        chunk = os.read(descriptor, count - len(data))
        if not chunk:
            break
        data += chunk
    return data


def _set_aside(path: Path, torn: bytes) -> None:
    """Durably append a torn line to the file that keeps it, unless it is there already."""
    descriptor = open_private(path, os.O_RDWR | os.O_APPEND)
    with os.fdopen(descriptor, "a+b", buffering=0) as file:
        # An earlier attempt may have ended after this, or have torn the record that was to note it.
        file.seek(0)
        if not file.read().endswith(torn):
            _write_all(file, torn)
        fsync(file.fileno())

    sync(path.parent)
