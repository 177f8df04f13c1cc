"""Checkpoint cosigning for the hub's audit log: nodes fetch a checkpoint, verify its consistency proof and cosign it.

The hub publishes one checkpoint (signed tree head) per hour, so all nodes see the same ones and their owners can
compare them. If external witnesses are configured, it publishes only checkpoints that a quorum of them has cosigned.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final, final

from hansa.crypto.transparency.signed_note import read_checkpoint
from hansa.deployment.audit_log.reader import COSIGNED, require_cosigned
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.files import private_folder, write_private
from hansa.deployment.process.logs import Log
from hansa.deployment.process.rate_limit import Rates
from hansa.deployment.wire.packets import Cosignature, LogHead, ReadHead
from hansa.errors import AuditError

PUBLISH_INTERVAL: Final = 3600.0
"""Seconds for which a published checkpoint stays current."""
MAX_REQUESTS_PER_MINUTE: Final = 6
"""Rate limit on checkpoint requests per node and minute. An honest node sends one per hour."""


@final
class Cosigning:
    """The hub's side of checkpoint cosigning.

    Args:
        home: the hub's home. Cosigned checkpoints are stored in ``cosigned/``, each with the member's certificate.
        audit: the hub's audit log.
        credentials: returns the hub's current credentials.
        certificate_of: returns a member's PEM certificate, or None.
        send: sends a message to a node.
        log: receives warnings.
        clock: returns the POSIX time.
        witnessed: whether checkpoints arrive through :meth:`publish`, cosigned by external witnesses.
    """

    def __init__(
        self,
        home: Path,
        audit: AuditLog,
        credentials: Callable[[], Credentials],
        certificate_of: Callable[[str], bytes | None],
        send: Callable[[str, LogHead], None],
        log: Log,
        clock: Callable[[], float],
        *,
        witnessed: bool = False,
    ) -> None:
        self._folder = home / COSIGNED
        self._audit = audit
        self._credentials = credentials
        self._certificate_of = certificate_of
        self._send = send
        self._log = log
        self._rates = Rates(MAX_REQUESTS_PER_MINUTE, clock, "member")
        self._clock = clock
        self._witnessed = witnessed
        self._published = ""  # The signed checkpoint that is served; empty before the first.
        self._published_at = 0.0
        self._sent_checkpoints: dict[str, str] = {}  # By node, the checkpoint whose cosignature is awaited.

    def receive(self, node: str, message: ReadHead | Cosignature) -> None:
        """Answer a node's checkpoint request, or store its cosignature on the checkpoint that it was sent.

        Raises:
            AuditError: the cosignature is for another checkpoint, or is not the node's.
        """
        if isinstance(message, Cosignature):
            self._store_cosignature(node, message.line)
        elif self._rates.take(node) is not None:
            self._send_checkpoint(node, message.old)

    def publish(self, note: str = "") -> None:
        """Serve the checkpoint ``note`` from now on; by default, a checkpoint of the current log."""
        self._published = note or self._audit.checkpoint()
        self._published_at = self._clock()

    def _send_checkpoint(self, node: str, old_size: int) -> None:
        age = self._clock() - self._published_at
        is_current = 0 <= age < PUBLISH_INTERVAL  # the age is negative if the clock was set back
        if not self._witnessed and not is_current:
            self.publish()

        note = self._published
        if not note:
            self._log.warning("no audit log checkpoint has a witness quorum yet", peer=node)
            return

        size = read_checkpoint(note).size
        if old_size > size:
            self._log.warning("audit log is shorter than a node's checkpoint", peer=node, records=size, seen=old_size)

        proof = self._audit.consistency(old_size, size) if old_size <= size else ()
        self._sent_checkpoints[node] = note
        self._send(node, LogHead(old_size, note, list(proof), self._credentials().certificate.pem.decode()))

    def _store_cosignature(self, node: str, line: str) -> None:
        note = self._sent_checkpoints.pop(node, None)
        certificate = self._certificate_of(node)
        if note is None or certificate is None:
            raise AuditError(f"unexpected cosignature from {node}: it has not requested a checkpoint")

        require_cosigned(note + line, node, certificate, self._credentials().authority_pem)
        folder = private_folder(self._folder)
        write_private(folder / f"{node}.pem", certificate, replace=True)
        write_private(folder / node, (note + line).encode(), replace=True)
