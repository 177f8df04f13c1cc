"""The node as a witness of the hub's audit log: it verifies each checkpoint's consistency with the last, and cosigns it.

A hub that rewrites, truncates or restarts its log, or shows this node a fork, cannot produce the consistency proof.
It can claim a restore from backup instead, which a node cannot verify: the node keeps the last checkpoint from before
each restore, and tells its owner.
A split view between two nodes is detected when their owners compare the output of ``hansa audit head --hub``, or immediately
if both require the same external witnesses.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final, final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from hansa.crypto.transparency.merkle_tree import verify_consistency
from hansa.crypto.transparency.signed_note import (
    Checkpoint,
    cosign,
    open_checkpoint,
    read_checkpoint,
    verify_cosignature,
)
from hansa.deployment.audit_log.reader import Head
from hansa.deployment.audit_log.witness_quorum import RequiredWitnesses
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.files import read_private, write_private
from hansa.deployment.identity.keys import SealingPublic
from hansa.deployment.process.logs import Log
from hansa.deployment.wire.packets import Cosignature, LogHead, ReadHead
from hansa.errors import AuditError

MAX_INITIAL_DELAY = 60.0
"""Maximum delay before the first checkpoint request, in seconds."""
REQUEST_INTERVAL = 3600.0
"""Interval between checkpoint requests, in seconds."""
SEEN = "hub.head"
"""File of the last checkpoint that this node cosigned."""
OTHER = "hub.head.other"
"""File of a checkpoint that conflicts with that one."""
BEFORE = "hub.head.before"
"""File of the last cosigned checkpoint before the hub was restored."""
HEADS: Final = "hub.heads"
"""File of the checkpoints that this node has cosigned since the last restore, one per line."""
MAX_HISTORY: Final = 1000
"""Number of checkpoints retained in that file, about 40 days' worth."""
_DAMAGE_REMEDY: Final = "restore it from a backup, or remove it to start again from the hub's next checkpoint"


@final
class Witness:
    """The node's side of checkpoint cosigning.

    Args:
        home: the node's home.
        credentials: returns the node's current credentials.
        hub_keys: returns the hub's pinned keys, after checking them against its PEM certificate.
        send: sends a message to the hub.
        audit, log: record any equivocation by the hub.
        clock: returns the POSIX time.
        required: returns the external witnesses that must cosign a checkpoint before this node does.
    """

    def __init__(
        self,
        home: Path,
        credentials: Callable[[], Credentials],
        hub_keys: Callable[[str], SealingPublic],
        send: Callable[[ReadHead | Cosignature], None],
        audit: AuditLog,
        log: Log,
        clock: Callable[[], float],
        required: Callable[[], RequiredWitnesses] = RequiredWitnesses,
    ) -> None:
        self._home = home
        self._credentials = credentials
        self._hub_keys = hub_keys
        self._send = send
        self._audit = audit
        self._log = log
        self._clock = clock
        self._required = required
        self._requested_size: int | None = None  # The old size in the unanswered request, if there is one.

    def ask(self) -> None:
        """Request the current checkpoint of the hub's log."""
        if self._requested_size is not None:
            self._log.warning("the hub did not send its audit log checkpoint", seen=self._requested_size)
        seen = self.seen()
        self._requested_size = 0 if seen is None else seen.size
        self._send(ReadHead(self._requested_size))

    def seen(self) -> Checkpoint | None:
        """Return the last checkpoint that this node cosigned; see :func:`read_seen`."""
        return read_seen(self._home, self._credentials())

    def receive(self, message: LogHead) -> None:
        """Cosign the requested checkpoint if it is consistent with the last one.

        Raises:
            AuditError: the checkpoint lacks the hub's signature or the required cosignatures, or is inconsistent.
            IdentityError: the hub's keys differ from the pinned ones.
        """
        if self._requested_size != message.old:
            return  # unsolicited; an unanswered request is logged when the next one is sent

        self._requested_size = None
        if (self._home / OTHER).exists():  # a later checkpoint would overwrite the evidence
            raise AuditError("this node cosigns nothing until its owner has resolved the fork in the hub's audit log")

        key = Ed25519PublicKey.from_public_bytes(self._hub_keys(message.certificate).sign)
        shown = open_checkpoint(message.checkpoint, key)
        seen = self.seen()
        try:
            _require_consistent(seen, shown, message.proof)
        except AuditError as error:
            assert seen is not None
            self._record_fork(seen, shown, message.checkpoint, reason=str(error))
            raise

        self._required().require(message.checkpoint)
        credentials = self._credentials()
        line = cosign(message.checkpoint, credentials.identity.name, credentials.sealing.sign, int(self._clock()))

        # Persist before sending, so that a crash cannot lead this witness to cosign two inconsistent checkpoints.
        write_private(self._home / SEEN, (message.checkpoint + line).encode(), replace=True)
        if seen != shown:
            self._append_to_history(shown)

        self._send(Cosignature(line))

    def _record_fork(self, seen: Checkpoint, shown: Checkpoint, signed_note: str, reason: str) -> None:
        """Keep the hub's signed note of a conflicting checkpoint as evidence, and tell the node's owner."""
        write_private(self._home / OTHER, signed_note.encode(), replace=True)

        seen_text = _format_checkpoint(seen)
        shown_text = _format_checkpoint(shown)
        self._audit.append("two-logs", reason=reason, seen=seen_text, shown=shown_text)
        self._log.error("the hub's audit log has forked", seen=seen_text, shown=shown_text, reason=reason)

    def _append_to_history(self, checkpoint: Checkpoint) -> None:
        file = self._home / HEADS
        lines = read_private(file).splitlines(keepends=True) if file.exists() else []
        lines.append(f"{_format_checkpoint(checkpoint)}\n".encode())
        write_private(file, b"".join(lines[-MAX_HISTORY:]), replace=True)

    def archive_checkpoint(self) -> str:
        """Archive the last checkpoint after the hub was restored from a backup, and return it as a string."""
        seen = self.seen()
        self._requested_size = None
        if seen is None:
            return ""
        if (self._home / OTHER).exists():  # the two checkpoints are the evidence of a fork
            return _format_checkpoint(seen)

        before = self._home / BEFORE
        if before.exists():  # from an earlier restore, which the owner has not acknowledged
            number = 1
            while (self._home / f"{BEFORE}.{number}").exists():
                number += 1
            before.replace(self._home / f"{BEFORE}.{number}")

        (self._home / SEEN).replace(before)
        (self._home / HEADS).unlink(missing_ok=True)
        return _format_checkpoint(seen)


def read_seen(home: Path, credentials: Credentials) -> Checkpoint | None:
    """Return the last checkpoint that a node cosigned, if there is one.

    The node's own cosignature is verified, because a damaged checkpoint would make an honest hub's log look forked.

    Raises:
        AuditError: the file is damaged.
    """
    file = home / SEEN
    if not file.exists():
        return None

    note = read_private(file).decode("utf-8", "replace")
    try:
        verify_cosignature(note, credentials.identity.name, credentials.sealing.sign.public_key())
        return read_checkpoint(note)
    except AuditError as error:
        raise AuditError(f"{file} is damaged ({error}); {_DAMAGE_REMEDY}") from None


def read_history(home: Path) -> list[Head]:
    """Return the checkpoints that a node has cosigned since the hub's last restore, oldest first.

    Raises:
        AuditError: the file is damaged.
    """
    file = home / HEADS
    if not file.exists():
        return []

    try:
        return [Head.parse(line) for line in read_private(file).decode("ascii", "replace").splitlines()]
    except AuditError as error:
        raise AuditError(f"{file} is damaged ({error}); {_DAMAGE_REMEDY}") from None


def explain_restores(home: Path) -> str:
    """Return a warning if the hub's log has restarted after a restore that the node's owner has not acknowledged."""
    names = sorted(file.name for file in home.glob(f"{BEFORE}*"))
    if not names:
        return ""

    return (
        "the hub reported a restore from backup, so its log may lack records that this node cosigned. Once its operator "
        f"has confirmed that, remove {', '.join(names)} from {home}"
    )


def _require_consistent(seen: Checkpoint | None, shown: Checkpoint, proof: list[bytes]) -> None:
    if seen is None:
        return
    if seen.origin != shown.origin:
        raise AuditError("the hub started a new audit log, but was not restored from a backup")
    verify_consistency(seen.size, seen.root, shown.size, shown.root, proof)


def _format_checkpoint(head: Checkpoint) -> str:
    return f"{head.size}:{head.root.hex()}"
