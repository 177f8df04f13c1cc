"""Per-round audit log records: plan digest, parties, signed commitments, verdicts, model digest and epsilon.

Before a party sends a message to one of the hub's programs, it signs a commitment to it (see
:mod:`hansa.crypto.transparency.update_log` for the format). A record holds one hash for every party in the run: the
hash of its signed checkpoint if it sent anything, and a random value otherwise. The hashes therefore reveal neither
who participated nor how many did.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Sequence
from typing import Any, Final, final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from hansa.core.message import decode
from hansa.core.patterns.progress import read_coalition
from hansa.core.protocol import Progress
from hansa.crypto.transparency.update_log import Commitment, hash_checkpoint
from hansa.deployment.audit_log.result_digests import record_result
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.store import CommitmentTable, Mailbox, Record
from hansa.deployment.store.digests import compute_digest
from hansa.deployment.wire.packets import MAX_PACKET, Committed
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import AuditError

MAX_PARTIES_PER_RECORD: Final = 100
"""Maximum number of parties per record. Larger rounds are split over several records."""


@final
class RoundRecords:
    """Verifies the parties' commitments and writes them to the audit log.

    Args:
        table, mailbox: store the commitments and the messages that they commit to.
        audit: the hub's audit log.
        key_of: returns a member's signature verification key for a run, or None.
    """

    def __init__(
        self, table: CommitmentTable, mailbox: Mailbox, audit: AuditLog, key_of: Callable[[str, str], bytes | None]
    ) -> None:
        self._table = table
        self._mailbox = mailbox
        self._audit = audit
        self._key_of = key_of

    def announce(self, run: str, party: str, body: Body) -> None:
        """Store a party's commitment to its next message.

        Raises:
            MessageError: the body is not a valid commitment.
        """
        frame = body.inline or b""
        decode(frame, Committed, MAX_PACKET)
        self._table.announce(run, party, frame)

    def check(self, run: str, party: str, host: str, body: Body) -> None:
        """Verify a message against the preceding commitment. A message without a commitment is not recorded.

        Raises:
            AuditError: the party committed to a different message.
        """
        frame = self._table.announced(run, party)
        if frame is None:
            return

        committed = decode(frame, Committed, MAX_PACKET)
        key = self._key_of(run, host)
        if key is None:
            raise AuditError(f"no verification key for party {party!a}")

        commitment = Commitment(committed.salt, tuple(committed.path), committed.head)
        commitment.verify(self._mailbox.scan(body), run, party, Ed25519PublicKey.from_public_bytes(key))
        self._table.keep(run, party, committed.head)

    def write_result(self, run: str, party: str, result: Body) -> None:
        """Append the record of a result that the hub stores."""
        record_result(self._audit, run, party, compute_digest(result), result.size)

    def write(self, record: Record, parties: Sequence[str], progress: Progress, by: str) -> None:
        """Append the records of a finished round.

        Args:
            record: the run.
            parties: all of the run's parties, whether or not they were sampled in this round.
            progress: the round's report.
            by: the party that sent the report, usually the server.
        """
        heads = self._table.take(record.run)
        plan = record.described.summary
        valuation = _describe_valuation(progress)
        parts = max(1, math.ceil(len(parties) / MAX_PARTIES_PER_RECORD))
        for part in range(parts):
            names = parties[part * MAX_PARTIES_PER_RECORD : (part + 1) * MAX_PARTIES_PER_RECORD]
            entries = {name: _party_entry(name, heads.get(name), progress, plan.secret) for name in names}
            self._audit.append(
                "round",
                run=record.run,
                attempt=record.attempt,
                round=progress.round,
                by=by,
                plan=plan.digest,
                part=part + 1,
                parts=parts,
                model=progress.model or None,
                epsilon=_finite_or_none(progress.metrics.get("epsilon")),
                parties=entries,
                **valuation,
            )


def _describe_valuation(progress: Progress) -> dict[str, Any]:
    """Return the fields of a coalition's record: its score and, after the last one, the values and shares of a payout."""
    coalition = read_coalition(progress.metrics, progress.invited)
    if coalition is None:
        return {}

    training, score = coalition
    fields: dict[str, Any] = {"coalition": {"seed": training.seed, "members": list(training.members), "score": score}}
    total = sum(max(credit.value, 0.0) for credit in progress.credits.values())
    if progress.credits:
        fields["values"] = {
            party: {
                "value": _finite_or_none(credit.value),
                "error": _finite_or_none(credit.error),
                "share": _finite_or_none(max(credit.value, 0.0) / total if total else 0.0),
            }
            for party, credit in progress.credits.items()
        }
    return fields


def _party_entry(party: str, head: str | None, progress: Progress, secret: bool) -> dict[str, object]:
    """Return a party's entry in a round record. With secret cohorts, omit its verdict and credit, which reveal sampling."""
    entry: dict[str, object] = {"sent": secrets.token_hex(32) if head is None else hash_checkpoint(head)}
    if secret:
        return entry

    verdict = progress.verdicts.get(party)
    if verdict is not None:
        entry["used"] = verdict.used
        entry["score"] = _finite_or_none(verdict.score)

    credit = progress.credits.get(party)
    if credit is not None:
        entry["credit"] = _finite_or_none(credit.value)
    return entry


def _finite_or_none(value: float | None) -> float | None:
    """Return ``value`` if it is finite, else None: programs may report NaN or infinity, which the log cannot store."""
    return value if value is not None and math.isfinite(value) else None
