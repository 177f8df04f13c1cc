"""The signatures of audit log format 1, which release 0.1.0 wrote.

Its records and their hash chain are those of format 2. It has no Merkle tree and no ``audit.head``: a head is the
number and the SHA-256 of a line, and a ``checkpoint`` record signs the line before it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final, Protocol

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from hansa.errors import AuditError

FORMAT: Final = "hansa.audit/1"
ARCHIVE: Final = "audit.v1.log"
"""The name under which an upgrade keeps the log."""
_CHECKPOINT_INTERVAL: Final = 1000


class Record(Protocol):
    """A parsed line of a log."""

    @property
    def n(self) -> int:
        """Its number, from 1."""

    @property
    def previous(self) -> str:
        """The SHA-256 of the line before it."""

    @property
    def kind(self) -> str:
        """The event."""

    @property
    def fields(self) -> dict[str, Any]:
        """The event's details."""


def verify_checkpoints[R: Record](
    path: Path, lines: Iterable[tuple[R, bytes]], signer: Ed25519PublicKey | None
) -> Iterator[tuple[R, bytes]]:
    """Yield the records of a verified hash chain, checking each checkpoint and, with ``signer``, its signature.

    Raises:
        AuditError: a checkpoint is invalid, or more than 1,000 consecutive records have none.
    """
    last_signed = 0
    for record, line in lines:
        if record.kind == "checkpoint":
            _verify_checkpoint(path, record, signer)
            last_signed = record.n
        elif signer is not None and record.n - last_signed > _CHECKPOINT_INTERVAL:
            raise AuditError(f"{path}: line {record.n} is more than {_CHECKPOINT_INTERVAL} records after a checkpoint")
        yield record, line


def _verify_checkpoint(path: Path, record: Record, signer: Ed25519PublicKey | None) -> None:
    if (record.fields.get("n"), record.fields.get("hash")) != (record.n - 1, record.previous):
        raise AuditError(f"{path}: the checkpoint in line {record.n} does not sign the line before it")
    if signer is None:
        return

    statement = b"hansa.audit/1 checkpoint\0" + (record.n - 1).to_bytes(8, "little") + bytes.fromhex(record.previous)
    try:
        signer.verify(bytes.fromhex(str(record.fields.get("signature"))), statement)
    except InvalidSignature, ValueError:
        raise AuditError(f"{path}: the checkpoint in line {record.n} has an invalid signature") from None
