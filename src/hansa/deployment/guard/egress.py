"""A node's egress: seals and audits its programs' outgoing messages, and sends its control messages to the hub.

A message to another node is *sealed*, that is, encrypted end to end. One to a program on the hub is not. It is instead
preceded by a signed *commitment*, which adds it to the party's :class:`~hansa.crypto.transparency.update_log.UpdateLog`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec import structs
from msgspec.structs import replace

from hansa.core.patterns.progress import REPORTS
from hansa.core.protocol import Progress
from hansa.crypto.transparency.update_log import UpdateLog
from hansa.deployment.audit_log.reader import entries
from hansa.deployment.audit_log.result_digests import record_result
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.guard.sealed_channel import SealedChannel
from hansa.deployment.identity.names import HUB
from hansa.deployment.machine.supervisor import RunSpec
from hansa.deployment.process.logs import Log
from hansa.deployment.process.metrics import Metrics
from hansa.deployment.store import Mailbox, NodeRunTable
from hansa.deployment.store.digests import compute_digest
from hansa.deployment.transport.direct_links import DirectLinks
from hansa.deployment.wire import packets
from hansa.deployment.wire.packets import (
    MAX_PROGRESS,
    Answer,
    Committed,
    Cosignature,
    Finished,
    ReadHead,
    Report,
    Trouble,
)
from hansa.deployment.wire.worker_messages import Body, Failed
from hansa.errors import ProgramFailed, SealError, StoreError

_DATA_FREE_ERRORS: Final = frozenset(
    (
        "ConfigError",
        "Damaged",
        "PlanError",
        "MissingExtra",
        "MessageRefused",
        "QuorumNotReached",
        "DeadlineExpired",
        "WorkerLost",
        "OutOfMemory",
        "StoreError",
        "Overdue",
        "DataChanged",
        "OversizedMessage",
    )
)
"""The errors whose messages describe the plan, the machine or a peer."""


@final
@dataclass(frozen=True)
class ActiveRun:
    """A run that has started on this node.

    Args:
        spec: the run's specification.
        addresses: the address of each machine that accepts direct streams.
        discloses: what each of the run's message classes discloses, by tag.
    """

    spec: RunSpec
    addresses: Mapping[str, str]
    discloses: Mapping[str, str]

    def route(self, me: str, host: str) -> str:
        """Return the next hop towards ``host``: that machine itself if there is a direct link, otherwise the hub."""
        if host != HUB and DirectLinks.is_direct(me, host, self.addresses):
            return host
        return HUB


@final
class NodeEgress:
    """The egress of a node's programs; see :class:`hansa.deployment.machine.supervisor.Egress`.

    Args:
        name: the node's name.
        active: the active runs.
        sealed_channel: seals messages to other nodes.
        mailbox, runs: store the state.
        audit: records each message before it is sent.
        log, metrics: receive the events.
        key: signs commitments to the messages sent to the hub's programs.
    """

    def __init__(
        self,
        name: str,
        active: Mapping[str, ActiveRun],
        sealed_channel: SealedChannel,
        mailbox: Mailbox,
        runs: NodeRunTable,
        audit: AuditLog,
        log: Log,
        metrics: Metrics,
        key: Ed25519PrivateKey,
    ) -> None:
        self._name = name
        self._active = active
        self._sealed_channel = sealed_channel
        self._mailbox = mailbox
        self._runs = runs
        self._audit = audit
        self._log = log
        self._metrics = metrics
        self._key = key
        self._updates: dict[tuple[str, str], UpdateLog] = {}  # by run and party

        # The entries that the audit log holds from before a restart, by run and party; None until it has been read.
        self._recovered_entries: dict[tuple[str, str], list[bytes]] | None = None

    def send_to_hub(
        self,
        message: Answer
        | Report
        | Trouble
        | Finished
        | ReadHead
        | Cosignature
        | packets.PlanRequirements
        | packets.StillComputing,
    ) -> None:
        """Send a control message to the hub."""
        self._mailbox.put_control(HUB, packets.control(message))

    def send(self, spec: RunSpec, sender: str, receiver: str, body: Body) -> None:
        """Send a message to a party on another machine, sealed unless that is the hub."""
        host = spec.hosts[receiver]
        active_run = self._active[spec.run]

        is_sealed = host != HUB
        outgoing = body
        entry = None
        if is_sealed:
            try:
                outgoing = self._sealed_channel.seal(spec, sender, receiver, body)
            except SealError as error:
                # The program treats this receiver like one that is offline.
                self._log.warning("message withheld", run=spec.run, party=sender, receiver=receiver, reason=str(error))
                self._audit.append("withheld", run=spec.run, receiver=receiver, reason=str(error))
                return
            self._mailbox.pin(outgoing.blob)  # no row refers to the sealed file until it is queued
        else:
            entry = self._send_commitment(spec, sender, body)

        self._audit.sent(
            run=spec.run,
            receiver=receiver,
            tag=body.tag,
            discloses=active_run.discloses.get(body.tag, ""),
            bytes=outgoing.size,
            sender=sender,
            entry=entry,
        )
        self._metrics.messages.add("out", body.tag)
        self._metrics.bytes.add("out", by=outgoing.size)

        next_hop = active_run.route(self._name, host)
        self._mailbox.put(next_hop, spec.run, sender, receiver, outgoing, sealed=is_sealed)
        if is_sealed:
            self._mailbox.unpin(outgoing.blob)

    def _send_commitment(self, spec: RunSpec, party: str, body: Body) -> str:
        """Send the hub a signed commitment to the next message, and return its entry in the party's update log."""
        key = (spec.run, party)
        if key not in self._updates:
            self._updates[key] = UpdateLog(spec.run, party, self._key, self._recover_entries(spec, party))
        update_log = self._updates[key]

        commitment = update_log.append(self._mailbox.scan(body))
        committed = Committed(commitment.salt, list(commitment.path), commitment.head)
        self._mailbox.put(HUB, spec.run, sender=party, receiver="", body=packets.control(committed))
        return update_log.entries[-1].hex()

    def _recover_entries(self, spec: RunSpec, party: str) -> Sequence[bytes]:
        """Recover from the audit log a party's update log entries from earlier attempts or before a restart."""
        if spec.attempt > 1:
            return entries(self._audit.path, {spec.run}).get((spec.run, party), ())
        if not self._mailbox.has_lane(HUB, spec.run):  # the run has sent nothing yet
            return ()

        if self._recovered_entries is None:  # load all resumed runs at once, since each read scans the whole log
            self._recovered_entries = entries(self._audit.path, self._active)

        return self._recovered_entries.pop((spec.run, party), ())

    def forget(self, run: str) -> None:
        """Discard a finished run's update logs. Their entries remain in the audit log."""
        for logged_run, party in list(self._updates):
            if logged_run == run:
                del self._updates[run, party]

    def report(self, spec: RunSpec, party: str, body: Body) -> None:
        """Send a progress report to the run's owner through the hub."""
        frame = self._mailbox.frame(body)
        if len(frame) > MAX_PROGRESS:  # the hub would reject it, and an oversized packet would close the lane
            reason = f"progress report dropped: {len(frame)} bytes exceed the limit of {MAX_PROGRESS}"
            failed = Failed(kind="OversizedMessage", what=reason, traceback="", time=0.0)
            self.trouble(spec, party, failed, fatal=False)
            return

        kind = next((kind for kind in REPORTS if kind.tag == body.tag), Progress)
        self._audit.sent(run=spec.run, receiver="observer", tag=body.tag, discloses=kind.discloses, bytes=len(frame))
        self.send_to_hub(Report(spec.run, party, frame))

    def finished(self, spec: RunSpec, party: str, result: Body) -> None:
        """Store a party's result, and tell the hub that it has finished."""
        previous = self._runs.results(spec.run).get(party)
        self._mailbox.hold(result)
        self._runs.keep_result(spec.run, party, result)
        if previous is not None:  # from an earlier attempt
            self._mailbox.release(previous.blob)

        record_result(self._audit, spec.run, party, compute_digest(result), result.size)
        self.send_to_hub(Finished(spec.run, spec.attempt, party))

    def warn_owner(self, spec: RunSpec, warnings: Sequence[str]) -> None:
        """Log warnings, and add them to the run's data review. They describe values, so the audit log omits them."""
        review = self._runs.review(spec.run)
        known = () if review is None else review.warnings
        added = [warning for warning in warnings if warning not in known]  # a new worker compares again

        for warning in added:
            self._log.warning("warning about the data", run=spec.run, reason=warning)
        if review is not None and added:
            self._runs.keep_review(spec.run, structs.replace(review, warnings=(*known, *added)))

    def model_seen(self, spec: RunSpec, digest: str) -> None:
        """Remember a run's model, unless the submitter could choose it: by its start, or by code of their own."""
        described = self._runs.described(spec.run)
        if described is not None and not (described.files or described.driver or described.bundle):
            self._runs.keep_evaluated_model(spec.run, digest)

    def computing(self, spec: RunSpec, party: str, seconds: float) -> None:
        """Tell the hub that a party is still computing."""
        self.send_to_hub(packets.StillComputing(spec.run, spec.attempt, party, seconds))

    def trouble(self, spec: RunSpec, party: str, failed: Failed, fatal: bool) -> None:
        """Report a failure to the hub; its traceback, and a message that may quote data, stay in this node's log.

        Under DP a data owner withholds the message of every error outside :data:`_DATA_FREE_ERRORS` too. Submitted code
        chooses the class and the line of its failure, so these also stay here if the owner sees every result first.
        """
        described = self._runs.described(spec.run)
        is_data_owner_under_dp = described is not None and described.dp_unit and described.owns_data(party)
        if is_data_owner_under_dp and failed.kind not in _DATA_FREE_ERRORS:
            failed = replace(failed, what="details are withheld under DP; see the node's log", remedy="", detail=b"")
        elif failed.kind == ProgramFailed.__name__ and self._runs.holds.of(spec.run):
            failed = replace(failed, what='details are withheld, because the node has release = "manual"')
        elif failed.private:
            failed = replace(failed, what=f"see the log of {self._name}: the message may quote its data", detail=b"")

        cause = packets.sentence(failed.what)
        remedy = packets.sentence(failed.remedy)
        if failed.kind != StoreError.__name__:  # a worker waits for disk space, which the record would need too
            self._audit.append(
                "failed",
                run=spec.run,
                party=party,
                round=failed.round,
                error=failed.kind[:64],
                cause=cause,
                remedy=remedy,
            )

        self.send_to_hub(
            Trouble(
                run=spec.run,
                attempt=spec.attempt,
                party=party,
                kind=failed.kind[:64],
                cause=cause,
                round=failed.round,
                remedy=remedy,
                fatal=fatal,
                detail=failed.detail,
            )
        )
