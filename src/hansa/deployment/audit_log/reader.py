"""Read and verify an audit log, and summarize what left the party.

Verification has three layers. Each line contains the SHA-256 of the previous one, and this hash chain locates a
modified line. The lines are the leaves of a Merkle tree, whose signed checkpoint is stored next to the log. A tree head
that was recorded elsewhere, or cosigned by another party, also exposes a rewrite by the key's owner. ``specs/audit-log-format.md``
specifies the format.

Error messages call a head that was recorded elsewhere *noted*. A *torn* line is a last line that a crash cut short.

A signed log cannot be converted. One of format 1, whose head is the hash of its last line, therefore stays as an
*archive* next to the new one, whose first record names the archive's head and SHA-256. :func:`verify`, :func:`records`
and :func:`summary` cover both.
"""

from __future__ import annotations

import hashlib
import re
from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from io import BufferedReader
from pathlib import Path
from typing import Any, Final, final

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from hansa.core.file_locks import lock_file, unlock_file
from hansa.core.folder_digests import hash_file
from hansa.core.plurals import format_count
from hansa.crypto.transparency.merkle_tree import MerkleTree
from hansa.crypto.transparency.signed_note import (
    MAX_NOTE,
    Checkpoint,
    open_checkpoint,
    read_checkpoint,
    verify_cosignature,
)
from hansa.deployment.identity.certificates import read_undated
from hansa.deployment.process.disk import is_full, reason
from hansa.deployment.process.formats import require_format
from hansa.errors import AuditError, IdentityError, StoreError
from hansa.migrations import audit_log as format_1

MAX_LINE: Final = 1 << 16
"""Maximum size of a record, in bytes."""
FORMAT: Final = "hansa.audit/2"
"""The format that a log names in its first record."""
LOG_FILE = "audit.log"
"""The log's name in a home."""
HEAD_FILE = "audit.head"
"""The log's signed checkpoint."""
COSIGNED = "cosigned"
"""The folder of checkpoints that members have cosigned."""
ZERO_HASH: Final = "0" * 64
"""The ``previous`` hash of the first record."""


@final
@dataclass(frozen=True, slots=True)
class Head:
    """A tree head: the number of records and their Merkle root. ``str`` gives a form to record out of band.

    >>> Head.parse("2:" + "ab" * 32).n
    2
    """

    n: int
    hash: str

    def __str__(self) -> str:
        return f"{self.n}:{self.hash}"

    @staticmethod
    def of(tree: MerkleTree) -> Head:
        """Return the head of a tree."""
        return Head(len(tree), tree.root().hex())

    @staticmethod
    def parse(text: str) -> Head:
        """Parse a tree head from its string form or from a signed checkpoint.

        Raises:
            AuditError: the text is neither.
        """
        if "\n" in text.strip():
            checkpoint = read_checkpoint(text)
            return Head(checkpoint.size, checkpoint.root.hex())

        if not re.fullmatch(r"[0-9]{1,18}:[0-9a-f]{64}", text.strip()):
            raise AuditError(f"invalid tree head {text[:100]!a}; expected SIZE:HASH with 64 hexadecimal digits")

        n, _, digest = text.strip().partition(":")
        return Head(int(n), digest)


@final
class Record(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One line of a log. ``time`` is UTC by the party's own clock."""

    n: int
    time: str
    previous: str
    kind: str
    fields: dict[str, Any]


@final
@dataclass(frozen=True, slots=True)
class Outflow:
    """Totals for the messages of one type that the party sent to one receiver in one run."""

    run: str
    receiver: str
    tag: str
    discloses: str
    messages: int
    bytes: int


@final
@dataclass(frozen=True, slots=True)
class MemberCosignature:
    """A member's cosignature: the log had this ``head`` at ``time`` (POSIX seconds), and was append-only until then."""

    member: str
    head: Head
    time: int


def verify(path: Path, head: Head | None = None, *, signer: Ed25519PublicKey | None = None) -> int:
    """Verify the log's integrity and return the number of records.

    Without ``head`` or ``signer``, this cannot detect truncation, or a rewrite from some line to the end.

    Args:
        path: the log.
        head: a tree head recorded elsewhere, which the log must be consistent with.
        signer: the log's public key. The log must be consistent with the signed checkpoint stored next to it.

    Raises:
        AuditError: the log was modified; the message names the first bad line.
        StoreError: the log cannot be read.
    """
    if has_format_1(path):
        return _verify_before_upgrade(path, head, signer)

    archived_count = 0
    archive = _find_verified_archive(path)
    if archive is not None:
        archive_head, contains_head = verify_format_1(archive, head, signer, complete_lines_size(archive))
        archived_count = archive_head.n
        if contains_head:  # it was noted before the upgrade, so it says nothing about the current log
            head = None

    return archived_count + _verify_current(path, head, signer)


def _verify_before_upgrade(path: Path, head: Head | None, signer: Ed25519PublicKey | None) -> int:
    """Do the work of :func:`verify` for a log that still has format 1."""
    require_unsigned(path)
    last_head, contains_head = verify_format_1(path, head, signer)

    require_reached(path, last_head.n, head, "noted")
    if head is not None and not contains_head:
        raise AuditError(f"{path}: line {head.n} is not the one that was noted: the log was rewritten")
    return last_head.n


def _verify_current(path: Path, head: Head | None, signer: Ed25519PublicKey | None) -> int:
    """Do the work of :func:`verify` for a log of the current format, without its archive."""
    # Read the checkpoint first: concurrent appends only make the log longer than it.
    checkpoint = None if signer is None else read_signed(path, signer)
    signed_head = get_tree_head(checkpoint)

    tree = MerkleTree()
    origin = ""
    for record, line in read(path):
        tree.append(line)
        origin = get_origin(record) or origin
        require_root(path, tree, head, "noted")
        require_root(path, tree, signed_head, "signed")

    require_reached(path, len(tree), head, "noted")
    require_reached(path, len(tree), signed_head, "signed")
    if checkpoint is not None and checkpoint.origin != origin:
        raise AuditError(f"{path}: its signed checkpoint belongs to another log: {checkpoint.origin!a}")
    return len(tree)


def find_unsigned(path: Path, signer: Ed25519PublicKey) -> list[tuple[int, int]]:
    """Return the first and last number of each range of records that the writer did not sign as it wrote them.

    The hash chain needs no key, so only a checkpoint authenticates a record. These are the records that a writer found
    beyond its checkpoint when it opened the log, and those beyond the current one.

    Raises:
        AuditError, StoreError: as :func:`verify`.
    """
    if has_format_1(path):
        return []

    ranges = []
    size = 0
    for record, _ in read(path):
        size = record.n
        first_unsigned = record.fields.get("unsigned_from")
        if record.kind in ("unsigned", "torn") and isinstance(first_unsigned, int):
            ranges.append((first_unsigned, record.n - 1))  # The range ends just before the record that names it.

    signed_size = read_signed(path, signer).size  # read last, so that a running writer has caught up
    if size > signed_size:
        ranges.append((signed_size + 1, size))
    return ranges


def verify_cosignatures(path: Path, authority_pem: bytes) -> tuple[MemberCosignature, ...]:
    """Verify and return the members' cosignatures on the log.

    Args:
        path: the log. The cosigned checkpoints are stored next to it, each with its member's certificate.
        authority_pem: the CA certificate.

    Raises:
        AuditError: a cosigned checkpoint is inconsistent with the log.
        IdentityError: a certificate is not the member's.
        StoreError: a file cannot be read.
    """
    # Read the checkpoints first, so that the log is at least as long as each of them.
    folder = path.with_name(COSIGNED)
    # A member has two files: its cosigned checkpoint, under its name, and its certificate, with the suffix .pem.
    files = sorted(file for file in folder.glob("[a-z0-9]*") if file.suffix != ".pem")
    notes = {file.name: _read_note(file) for file in files}
    tree = MerkleTree(line for _, line in read(path))

    cosignatures = []
    for member, note in notes.items():
        head, time = _verify_stored_cosignature(folder / member, note, authority_pem)
        require_reached(path, len(tree), head, f"cosigned by {member}")
        if tree.root(head.n).hex() != head.hash:
            raise AuditError(
                f"{path}: {member} cosigned a different tree of {format_count(head.n, 'record')}: the log was rewritten"
            )

        cosignatures.append(MemberCosignature(member, head, time))

    return tuple(cosignatures)


def _verify_stored_cosignature(file: Path, note: str, authority_pem: bytes) -> tuple[Head, int]:
    """Verify the ``note`` of a member's file against the certificate beside it, and return its head and timestamp."""
    certificate_file = file.with_name(f"{file.name}.pem")
    try:
        certificate = _read_note(certificate_file).encode()
    except FileNotFoundError:
        raise AuditError(f"{certificate_file} is missing, so the cosignature in {file} cannot be verified") from None

    try:
        return Head.parse(note), require_cosigned(note, file.name, certificate, authority_pem)
    except (AuditError, IdentityError) as error:
        raise type(error)(f"{file} or {certificate_file} is damaged: {error}") from None


def require_cosigned(note: str, member: str, certificate: bytes, authority_pem: bytes) -> int:
    """Verify a member's cosignature on a checkpoint, and return its timestamp in POSIX seconds.

    Raises:
        AuditError: the cosignature is missing or invalid.
        IdentityError: the certificate is not the member's.
    """
    parsed = read_undated(certificate, authority_pem)
    if parsed.identity.name != member or parsed.sealing is None:
        raise IdentityError(f"the certificate stored with the cosignature of {member!a} belongs to {parsed.identity}")
    return verify_cosignature(note, member, Ed25519PublicKey.from_public_bytes(parsed.sealing.sign))


def records(path: Path) -> Iterator[Record]:
    """Yield the records of a log, each verified against the one before it.

    Raises:
        AuditError: as :func:`verify`, when the iteration comes to it.
        StoreError: the log cannot be read.
    """
    archive = _find_verified_archive(path)
    if archive is not None:
        yield from (record for record, _ in read(archive, complete_lines_size(archive)))
    yield from (record for record, _ in read(path))


def read_head(path: Path) -> Head:
    """Verify the hash chain and return the tree head.

    Raises:
        AuditError: as :func:`verify`.
        StoreError: the log cannot be read.
    """
    if has_format_1(path):
        head, _ = verify_format_1(path)
        return head
    return Head.of(MerkleTree(line for _, line in read(path)))


def summary(path: Path) -> tuple[Outflow, ...]:
    """Return totals of the messages that the party sent, sorted by run, receiver and message type.

    Raises:
        AuditError: the log was modified, or a ``sent`` record lacks a field.
        StoreError: the log cannot be read.
    """
    messages: Counter[tuple[str, str, str, str]] = Counter()
    sizes: Counter[tuple[str, str, str, str]] = Counter()
    for record in records(path):
        if record.kind == "sent":
            require_well_formed(path, record)
            fields = record.fields
            key = (fields["run"], fields["receiver"], fields["tag"], fields["discloses"])
            messages[key] += 1
            sizes[key] += fields["bytes"]

    return tuple(Outflow(*key, messages=messages[key], bytes=sizes[key]) for key in sorted(messages))


def require_well_formed(path: Path, sent: Record) -> None:
    """Check the fields of a ``sent`` record.

    Raises:
        AuditError: one is missing or has the wrong type.
    """
    texts = [sent.fields.get(name) for name in ("run", "receiver", "tag", "discloses")]
    size = sent.fields.get("bytes")
    if not all(isinstance(text, str) for text in texts) or type(size) is not int or size < 0:
        raise AuditError(f"{path}: line {sent.n} is a malformed 'sent' record")


def entries(path: Path, runs: Collection[str]) -> dict[tuple[str, str], list[bytes]]:
    """Return the :class:`~hansa.crypto.transparency.update_log.UpdateLog` entries of some runs, by run and party.

    Args:
        path: the audit log of the parties' node, which is read once in full.
        runs: the run IDs.

    Raises:
        AuditError: the log was modified.
        StoreError: the log cannot be read.
    """
    by_party: dict[tuple[str, str], list[bytes]] = {}
    for record, _ in read(path):
        fields = record.fields
        if record.kind == "sent" and fields["run"] in runs and "entry" in fields:
            by_party.setdefault((fields["run"], fields["sender"]), []).append(bytes.fromhex(fields["entry"]))

    return by_party


def has_format_1(path: Path) -> bool:
    """Return whether a log exists and has format 1."""
    return _read_opening_fields(path).get("format") == format_1.FORMAT


def verify_format_1(
    path: Path, noted: Head | None = None, signer: Ed25519PublicKey | None = None, end: int | None = None
) -> tuple[Head, bool]:
    """Verify a log of format 1 up to byte ``end``; return its head, and whether it contains the ``noted`` one.

    Raises:
        AuditError: the hash chain or a checkpoint is invalid.
        StoreError: the log cannot be read.
    """
    head = Head(0, ZERO_HASH)
    contains_noted = False
    for record, line in format_1.verify_checkpoints(path, read(path, end), signer):
        head = Head(record.n, line_hash(line))
        contains_noted = contains_noted or head == noted

    return head, contains_noted


def require_unsigned(path: Path) -> None:
    """Check that a log of format 1 has not replaced a later one, whose signed head would still be beside it.

    A head of one record is that of an interrupted upgrade or of a failed start, and signs no event.

    Raises:
        AuditError: the signed head of a later log is beside it.
    """
    file = path.with_name(HEAD_FILE)
    note = _read_note(file) if file.exists() else ""
    if not note:
        return

    size = read_checkpoint(note).size
    if size > 1:
        raise AuditError(
            f"{path} is a log of format 1, but {HEAD_FILE} signs a later log of {format_count(size, 'record')}; "
            f"put that log back, or move {HEAD_FILE} away"
        )


def complete_lines_size(path: Path) -> int:
    """Return the log's size in bytes, excluding a torn last line.

    Raises:
        StoreError: the log cannot be read.
    """
    try:
        with path.open("rb") as file:
            start = file.seek(max(0, path.stat().st_size - MAX_LINE))
            return start + file.read().rfind(b"\n") + 1
    except OSError as error:
        raise store_error(path, error) from error


class _Opening(msgspec.Struct):
    """The part of a first record that every format keeps, so that a newer one is recognised."""

    kind: str
    fields: dict[str, Any]


def _read_opening_fields(path: Path) -> dict[str, Any]:
    """Return the fields of a log's first record; none if there is no such record, which :func:`read` reports."""
    try:
        with path.open("rb") as file:
            record = msgspec.json.decode(file.readline(MAX_LINE), type=_Opening)
    except OSError, msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return {}
    return record.fields if record.kind == "opened" else {}


def _find_verified_archive(path: Path) -> Path | None:
    """Return the format 1 log that a log continues, if any, after comparing it with the recorded SHA-256."""
    digest = _read_opening_fields(path).get("continues_sha256")
    archive = path.with_name(format_1.ARCHIVE)
    if digest is None:
        return None

    try:
        if hash_file(archive) != digest:
            raise AuditError(f"{archive} is not the log that {path.name} continues: it was altered or replaced")
    except FileNotFoundError:
        raise AuditError(f"{archive} is missing, and {path.name} continues it; restore it from a backup") from None
    except OSError as error:
        raise store_error(archive, error) from error

    return archive


# The writer also uses the following functions, to verify the log when it opens it.


def read(path: Path, end: int | None = None) -> Iterator[tuple[Record, bytes]]:
    """Yield each record with its line, up to byte ``end``. Reads one line ahead, to tell which of two was modified.

    Raises:
        AuditError: a line was modified.
        StoreError: the log cannot be read.
    """
    require_supported(path)

    n = 0
    previous_hash = ZERO_HASH  # of line n - 1
    earlier_hash = ""  # of line n - 2
    lines = _lines(path, end)
    line = next(lines, None)
    while line is not None:
        n += 1
        next_line = next(lines, None)
        content = line.removesuffix(b"\n")
        record = _parse_record(line, f"{path}: line {n}")
        current_hash = line_hash(content)

        if record.n != n:
            skips_previous_line = n > 1 and record.previous == earlier_hash
            if skips_previous_line:
                raise AuditError(f"{path}: line {n - 1} was inserted: line {n} continues the one before it")
            raise AuditError(f"{path}: line {n} holds record {record.n}: a line was removed, inserted or moved here")
        if record.previous != previous_hash:
            modified = _name_modified_line(n, current_hash, next_line)
            raise AuditError(f"{path}: {modified} is not what was written")
        if not line.endswith(b"\n"):
            raise AuditError(f"{path}: line {n} is unterminated: it was torn in a crash, or altered")

        yield record, content
        earlier_hash = previous_hash
        previous_hash = current_hash
        line = next_line

    if n == 0 and end is None:  # a writer passes `end`, and may be opening a new log
        raise AuditError(f"{path}: line 1 is missing: an audit log begins with a record of its opening")


def require_root(path: Path, tree: MerkleTree, head: Head | None, how: str) -> None:
    """Check the Merkle root against ``head``, if the tree has exactly that size.

    ``how`` says in the error where the head comes from, such as "noted" or "signed".

    Raises:
        AuditError: the log was rewritten.
    """
    if head is not None and head.n == len(tree) and head.hash != tree.root().hex():
        raise AuditError(f"{path}: line {head.n} is not the one that was {how}: it or an earlier line was rewritten")


def require_reached(path: Path, last: int, head: Head | None, how: str) -> None:
    """Check that a log of ``last`` records is at least as long as ``head`` says.

    Raises:
        AuditError: the log was truncated or restarted.
    """
    if head is not None and last < head.n:
        raise AuditError(
            f"{path}: line {last + 1} is missing: the log was {how} with {format_count(head.n, 'record')} and has {last}: it was "
            "truncated or restarted"
        )


def signed_note(path: Path) -> str:
    """Return the signed checkpoint stored next to a log, as unverified text.

    Raises:
        AuditError: there is none.
        StoreError: it cannot be read.
    """
    if has_format_1(path):
        raise AuditError(f"{path} is a log of format 1 and has no signed head; start its hub or node to upgrade it")

    require_supported(path)
    file = path.with_name(HEAD_FILE)
    try:
        return _read_note(file)
    except FileNotFoundError:
        raise AuditError(
            f"{file} is missing: it holds the signed checkpoint of {path.name}; restore both from a backup"
        ) from None


def read_signed(path: Path, signer: Ed25519PublicKey) -> Checkpoint:
    """Verify and return the signed checkpoint stored next to a log.

    Raises:
        AuditError: it is missing, or was signed with another key.
        StoreError: it cannot be read.
    """
    note = signed_note(path)
    try:
        return open_checkpoint(note, signer)
    except AuditError as error:
        raise AuditError(f"{path.with_name(HEAD_FILE)}: {error}") from None


def get_origin(record: Record) -> str:
    """Return the checkpoint origin that this record starts, or an empty string.

    The origin is the log's unique name, with which each of its checkpoints begins. A restored log continues under a new one.
    """
    name = record.fields.get("log") if record.kind in ("opened", "restored") else None
    return f"hansa/audit/{name}" if isinstance(name, str) else ""


def line_hash(line: bytes) -> str:
    """Return the hash by which the next line refers to a line."""
    return hashlib.sha256(line).hexdigest()


def store_error(path: Path, error: OSError) -> StoreError:
    """Convert an OSError on a log into a StoreError with a remedy."""
    if is_full(error):
        return StoreError(f"{path}: {reason(error)}")
    return StoreError(f"{path}: {error.strerror or error}; correct the path, then try again")


def require_supported(path: Path) -> None:
    """Reject a newer format by name. Any other value is an alteration, which the hash chain locates."""
    marker = str(_read_opening_fields(path).get("format"))
    if re.fullmatch(r"hansa\.audit/[0-9]{1,9}", marker):
        try:
            require_format(path, marker, FORMAT)
        except StoreError as error:
            raise AuditError(str(error)) from None


def get_tree_head(checkpoint: Checkpoint | None) -> Head | None:
    """Return a checkpoint's tree head, or None if there is no checkpoint."""
    if checkpoint is None:
        return None
    return Head(checkpoint.size, checkpoint.root.hex())


def _read_note(file: Path) -> str:
    """Read a signed note under a shared lock, because the log's own checkpoint is updated in place.

    Raises:
        FileNotFoundError: there is none.
        StoreError: it cannot be read.
    """
    try:
        with file.open("rb") as opened:
            lock_file(opened, shared=True)
            return opened.read(MAX_NOTE).decode("utf-8", "replace")
    except FileNotFoundError:
        raise
    except OSError as error:
        raise store_error(file, error) from error


def _name_modified_line(n: int, current_hash: str, next_line: bytes | None) -> str:
    """Say whether line n-1 or line n was modified, given that the hash chain breaks between them.

    If line n+1 has the correct hash of line n, then line n-1 was modified.
    """
    if n == 1:
        return "line 1"
    if next_line is None:
        return f"line {n - 1} or line {n}"

    try:
        linked_hash = _parse_record(next_line, "").previous
    except AuditError:
        linked_hash = ""

    return f"line {n - 1}" if linked_hash == current_hash else f"line {n}"


def _lines(path: Path, end: int | None) -> Iterator[bytes]:
    """Yield lines with their terminators, up to byte ``end``. An overlong line is cut at ``MAX_LINE + 1`` bytes."""
    offset = 0
    try:
        with path.open("rb") as file:
            while end is None or offset < end:
                line = file.readline(MAX_LINE + 1)
                if not line:
                    return

                # A line without a terminator is either torn, or still being written by a running writer.
                is_unterminated = len(line) <= MAX_LINE and not line.endswith(b"\n")
                if end is None and is_unterminated:
                    rest = _read_rest(file)
                    if rest is None:
                        return
                    line += rest
                offset += len(line)
                yield line
    except OSError as error:
        raise store_error(path, error) from error


def _read_rest(file: BufferedReader) -> bytes | None:
    """Read the rest of an unterminated line; None if the writer holds its lock and may still be appending."""
    try:
        lock_file(file, shared=True, wait=False)
    except BlockingIOError:
        return None
    try:
        return file.readline(MAX_LINE)
    finally:
        unlock_file(file)


_decoder = msgspec.json.Decoder(Record)


def _parse_record(line: bytes, where: str) -> Record:
    """Decode a line, or raise an :class:`AuditError` that begins with ``where``."""
    try:
        return _decoder.decode(line)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        torn = "" if line.endswith(b"\n") else ", but torn in a crash or altered"
        raise AuditError(f"{where} is not a record{torn}: it is not what was written") from None
