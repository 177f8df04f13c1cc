"""The hub's API: requests from users and nodes, and the responses. A run's events and files are streamed.

A message's ``detail`` is the typed code from which one of its text fields was rendered; see :mod:`hansa.core.codes`.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from hansa.core.codes import Code, decode_code
from hansa.core.message import Message
from hansa.deployment.wire.catalogue import ListNodes, NodeList
from hansa.deployment.wire.charges import History, ReadHistory
from hansa.deployment.wire.events import EVENT_CODES, EventCode
from hansa.deployment.wire.fleet_releases import (
    FindServed,
    FleetModels,
    NextModel,
    ReadModelBlob,
    ReleaseRound,
    ScoredModels,
    SignedModel,
)
from hansa.deployment.wire.health import HealthList, ListHealth, ReportHealth
from hansa.deployment.wire.packets import Count, Name, RunName
from hansa.deployment.wire.reasons import ANSWER_CODES, PROBLEM_CODES
from hansa.deployment.wire.releases import DecideRelease, HeldList, Hold, ListHeld, ReleaseLog
from hansa.deployment.wire.results import ListResults, ResultList
from hansa.deployment.wire.summaries import RunSummaries, SummarizeRuns


class RolePlacement(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The nodes and dataset for one role.

    Args:
        nodes: the nodes that run the role; empty for the request's default.
        data: the name under which these nodes bind their dataset; empty for the request's default.
    """

    nodes: Annotated[tuple[Name, ...], msgspec.Meta(max_length=10_000)] = ()
    data: Annotated[str, msgspec.Meta(max_length=200)] = ""


class Submit(Message, frozen=True):
    """Request to run a plan.

    Args:
        plan: the plan as TOML.
        name: the display name; empty for the plan's name.
        data: the name under which the nodes bind their dataset; empty for the name in the plan.
        parties: the nodes to invite; empty for all.
        least: the minimum number that must accept; 0 for all.
        server: where the role without data runs: "hub", or a node's name.
        seconds: the timeout for nodes to accept; 0 for the hub's default.
        roles: per-role overrides of the nodes and dataset.
    """

    tag = "hansa.api.submit/1"
    discloses = "a plan and its invited parties"

    plan: str
    name: Annotated[str, msgspec.Meta(max_length=200)] = ""
    data: Annotated[str, msgspec.Meta(max_length=200)] = ""
    parties: Annotated[tuple[Name, ...], msgspec.Meta(max_length=10_000)] = ()
    least: int = 0
    server: Name = "hub"
    seconds: float = 0.0
    roles: dict[Name, RolePlacement] = {}


class Submitted(Message, frozen=True):
    """Response with the ID of the new run.

    Args:
        run: the run ID, 16 hexadecimal digits.
    """

    tag = "hansa.api.submitted/1"
    discloses = "a run ID"

    run: str


class Before(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Pagination cursor: the last run of the previous page. The next page starts at the next older run, even if this one has been deleted.

    Args:
        created: when the run was submitted or last resumed, in POSIX seconds on the hub's clock.
        run: the run ID.
    """

    created: float
    run: RunName


class ListRuns(Message, frozen=True):
    """Request for the runs visible to the caller, newest first.

    Args:
        before: the pagination cursor; nil to start at the newest run.
        most: the maximum page size.
        begins: list only runs whose ID has this prefix.
    """

    tag = "hansa.api.list-runs/1"
    discloses = "only the caller's identity"

    before: Before | None = None
    most: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 100
    begins: Name = ""


class Participant(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A party invited to a run.

    Args:
        party, host: the party's name, and the machine that runs it.
        answer: "accepted", "refused", "pending", or empty if it has not answered yet.
        reason: why it refused.
        connected: whether its machine is connected.
        detail: the code of ``reason``; empty if it has none.
    """

    party: str
    host: str
    answer: str
    reason: str
    connected: bool
    detail: bytes = b""

    @property
    def code(self) -> Code | None:
        """Why its node waits or refuses; None if the reason has no code, or an unknown one."""
        return decode_code(self.detail, ANSWER_CODES)


class RunView(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A run's status, as shown to an authorized caller.

    Args:
        run, name: the run ID and its display name.
        owner: the submitter's name.
        status: "queued", "joining", "running", "completed", "failed" or "stopped".
        cause, party, remedy: why the run ended, the party involved, and a hint for fixing it; each may be empty.
        round, rounds: the last reported round, and the number of rounds in the plan.
        created, started, ended: POSIX seconds on the hub's clock. A resume does not change ``created``.
        digest: the plan's digest, 64 hexadecimal digits.
        participants: the invited parties.
        holds: the nodes whose owners must release the result, with their decisions.
    """

    run: str
    name: str
    owner: str
    status: str
    cause: str
    party: str
    remedy: str
    round: int | None
    rounds: int | None
    created: float
    started: float | None
    ended: float | None
    digest: str
    participants: tuple[Participant, ...]
    holds: tuple[Hold, ...] = ()


class RunList(Message, frozen=True):
    """One page of the runs visible to the caller.

    Args:
        runs: those that were last submitted or resumed first; fewer than requested if more would not fit in a packet.
        more: the number of remaining runs, all of them older.
        cursor: where the next page starts, if there is one.
    """

    tag = "hansa.api.run-list/2"
    discloses = "the names, submitters and statuses of runs"

    runs: tuple[RunView, ...]
    more: Count = 0
    cursor: Before | msgspec.UnsetType = msgspec.UNSET


class StopRun(Message, frozen=True):
    """Request to stop a run.

    Args:
        run: the run ID.
    """

    tag = "hansa.api.stop-run/1"
    discloses = "only the caller's identity"

    run: str


class ReleaseParty(Message, frozen=True):
    """Request to release one of a run's parties from quarantine.

    Args:
        run: the run ID.
        party: the party's name.
    """

    tag = "hansa.api.release-party/1"
    discloses = "only the caller's identity"

    run: str
    party: str


class ResumeRun(Message, frozen=True):
    """Request to resume a stopped or failed run from its last checkpoint; the response holds the run ID.

    If a machine was restored from a backup and has lost its state for the run, a new run starts from scratch instead.

    Args:
        run: the run ID.
    """

    tag = "hansa.api.resume-run/1"
    discloses = "only the caller's identity"

    run: str


class ResumeWithParties(ResumeRun, frozen=True):
    """Request to resume a run with other parties, or with another minimum of them.

    Args:
        parties: the nodes to invite; empty for those invited last, without the revoked ones.
        min_parties: the number that must accept, or 0 for all; nil keeps the run's.
    """

    tag = "hansa.api.resume-run/2"
    discloses = "a run's invited parties"

    parties: Annotated[tuple[Name, ...], msgspec.Meta(max_length=10_000)] = ()
    min_parties: int | None = None


class ForgetRun(Message, frozen=True):
    """Request to delete a finished run: its result, checkpoints, events and files.

    Args:
        run: the run ID.
    """

    tag = "hansa.api.forget-run/1"
    discloses = "only the caller's identity"

    run: str


class Done(Message, frozen=True):
    """Empty response to a request that succeeded."""

    tag = "hansa.api.done/1"
    discloses = "only the caller's identity"


class ReadEvents(Message, frozen=True):
    """Request for a stream of a run's events.

    Args:
        run: the run ID.
        after: return only events with a higher number; 0 for all.
        follow: whether to keep streaming new events until the run ends.
    """

    tag = "hansa.api.read-events/1"
    discloses = "only the caller's identity"

    run: str
    after: Count = 0
    follow: bool = False


class Event(Message, frozen=True):
    """An event in a run.

    Args:
        number: a sequence number that increases across all of the hub's events.
        time: POSIX seconds on the hub's clock.
        run: the run ID.
        kind: "status", "answer", "reason", "round", "trouble", "refused" or "note".
        party, round: the party and round that the event concerns, if any.
        text: a human-readable message.
        progress: for a round, an encoded :class:`~hansa.core.protocol.Progress` frame.
        pace: the round's timing breakdown, a :class:`~hansa.artifacts.round_timing.RoundTiming` as JSON.
        detail: the code of ``text``; empty if it has none, as for a round.
    """

    tag = "hansa.api.event/2"
    discloses = "a run's events, its averaged metrics, and the stragglers of each round"

    number: int
    time: float
    run: str
    kind: str
    party: str
    round: int | None
    text: str
    progress: bytes | None = None
    pace: bytes | None = None
    detail: bytes = b""

    @property
    def code(self) -> EventCode | None:
        """What happened; None if the event has no code, or an unknown one."""
        return decode_code(self.detail, EVENT_CODES)


class Fetch(Message, frozen=True):
    """Request to download a run's files: the model, the metrics and the report.

    Args:
        run: the run ID.
        model: whether to include the model, provided the caller is authorized to have it.
    """

    tag = "hansa.api.fetch/1"
    discloses = "only the caller's identity"

    run: str
    model: bool = True


class ReadCheckpoint(Message, frozen=True):
    """A node's request for a part of a pretrained checkpoint's archive.

    Args:
        run: the ID of a run that pins the checkpoint.
        digest: the checkpoint's digest.
        offset: the position of the part's first byte. A part has at most 2^20 bytes.
    """

    tag = "hansa.api.read-checkpoint/1"
    discloses = "that the run is approved at this node, and whether the node has its pretrained model already"

    run: str
    digest: str
    offset: Annotated[int, msgspec.Meta(ge=0)]


class FilePart(Message, frozen=True):
    """A chunk of a file. Chunks arrive in order, one file after another.

    Args:
        name: the file name.
        data: the chunk, at most 2^20 bytes.
        last: whether this is the file's final chunk.
    """

    tag = "hansa.api.file-part/1"
    discloses = "the final model and the metrics of a run"

    name: str
    data: bytes
    last: bool


class Invite(Message, frozen=True):
    """Request for a single-use invitation token for one new member.

    Args:
        name: the new member's name.
        kind: "node", "submitter", "operator" or "observer".
        seconds: the token's lifetime; 0 for the hub's default.
    """

    tag = "hansa.api.invite/1"
    discloses = "only the caller's identity"

    name: str
    kind: str = "node"
    seconds: float = 0.0


class Invited(Message, frozen=True):
    """Response with an invitation token, which must be passed on over a confidential channel.

    Args:
        token: the invitation token.
        expires: the expiry time, in POSIX seconds on the hub's clock.
    """

    tag = "hansa.api.invited/1"
    discloses = "a single-use invitation token, to the operator"

    token: str
    expires: float


class Revoke(Message, frozen=True):
    """Request to revoke a member's certificates and unused invitations.

    Args:
        name: the member's name.
    """

    tag = "hansa.api.revoke/1"
    discloses = "only the caller's identity"

    name: str


class CancelInvitation(Message, frozen=True):
    """Request to cancel unused invitations. A member of the same name stays a member.

    Args:
        name: the invited name.
        expires: the expiry time of the one invitation to cancel, as it is listed; nil for all of that name.
    """

    tag = "hansa.api.cancel-invitation/1"
    discloses = "only the caller's identity"

    name: str
    expires: float | None = None


class RecordBackup(Message, frozen=True):
    """Notification, for the audit log, that the machine's home is being backed up."""

    tag = "hansa.api.record-backup/1"
    discloses = "only the caller's identity"


class ListMembers(Message, frozen=True):
    """Request for the federation's members."""

    tag = "hansa.api.list-members/1"
    discloses = "only the caller's identity"


class MemberView(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A member's status.

    Args:
        name, kind: the member's name and kind.
        state: "connected" or "away" (offline) for a node, "member" for a user, or "revoked".
        fingerprint: the fingerprint of its sealing keys, for out-of-band verification.
        since, expires, seen: when it joined, when its newest certificate expires, and when a node was last connected or a user last made a request, in POSIX seconds.
        software: the software version of a connected node; empty for other members.
        waiting: the number of messages queued for it at the hub.
    """

    name: str
    kind: str
    state: str
    fingerprint: str
    since: float
    expires: float
    seen: float | None
    software: str = ""
    waiting: Count = 0


class MemberList(Message, frozen=True):
    """Response with the federation's members.

    Args:
        members: sorted by name.
    """

    tag = "hansa.api.member-list/1"
    discloses = "the federation's members and their connection status"

    members: tuple[MemberView, ...]


class ListCredentials(Message, frozen=True):
    """Request for the renewal times of the members' certificates, and the open invitations."""

    tag = "hansa.api.list-credentials/1"
    discloses = "only the caller's identity"


class OpenInvitation(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An invitation that is unused, unexpired and not revoked.

    Args:
        name, kind: the invited member's name and kind.
        expires: its expiry time, in POSIX seconds.
    """

    name: str
    kind: str
    expires: float


class CredentialList(Message, frozen=True):
    """Response to :class:`ListCredentials`.

    Args:
        renewals: by member name, the POSIX time from which its newest certificate is due for renewal.
        invitations: sorted by name.
    """

    tag = "hansa.api.credential-list/1"
    discloses = "the federation's members and open invitations"

    renewals: dict[str, float]
    invitations: tuple[OpenInvitation, ...]


class Enrol(Message, frozen=True):
    """Request to join the federation with an invitation.

    Args:
        request: an enrolment request.
    """

    tag = "hansa.api.enrol/1"
    discloses = "public keys"

    request: bytes


class Renew(Message, frozen=True):
    """Request for a new certificate for the same member and sealing keys.

    Args:
        request: an enrolment request.
    """

    tag = "hansa.api.renew/1"
    discloses = "public keys"

    request: bytes


class EnrolCoordinator(Message, frozen=True):
    """A submitter's request for a certificate for the node on its own machine that runs a driver.

    Args:
        request: an enrolment request with the submitter's sealing keys, for a name `SUBMITTER--coordinator-` and 8
            hexadecimal digits.
    """

    tag = "hansa.api.enrol-coordinator/1"
    discloses = "public keys"

    request: bytes


class Certified(Message, frozen=True):
    """Response with the issued certificate.

    Args:
        certificate: the certificate in PEM format.
    """

    tag = "hansa.api.certified/1"
    discloses = "a certificate"

    certificate: bytes


class Greet(Message, frozen=True):
    """Request for the hub's versions and current time.

    Args:
        software, protocol: the caller's software version (for display) and protocol version.
    """

    tag = "hansa.api.greet/1"
    discloses = "the software version"

    software: str
    protocol: int


class Greeting(Message, frozen=True):
    """Response with the hub's versions and current time, and the caller's authenticated identity.

    Its layout and that of :class:`Greet` never change, so that a caller of any version learns the hub's.

    Args:
        federation: the federation's name.
        software: the hub's software version, for display.
        protocol, oldest: the range of protocol versions that the hub speaks, which has one member.
        time: POSIX seconds on the hub's clock.
        name, kind: the caller's member name and kind.
    """

    tag = "hansa.api.greeting/1"
    discloses = "the software version and the hub's clock"

    federation: str
    software: str
    protocol: int
    oldest: int
    time: float
    name: str
    kind: str


class Attest(Message, frozen=True):
    """Request for remote attestation evidence of the software on the hub's machine.

    Args:
        nonce: 32 fresh random bytes chosen by the caller.
        run: the run whose plan the evidence must be bound to; empty for none.
    """

    tag = "hansa.api.attest/1"
    discloses = "that a node requires remote attestation"

    nonce: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    run: str = ""


class Evidence(Message, frozen=True):
    """Remote attestation evidence, bound to the nonce, the machine's TLS key and the digest of the run's plan.

    Args:
        platform: "sev-snp", "tdx", "sgx", "aws-nitro" or "test-issuer".
        report: the attestation report, signed by the CPU or by the AWS host.
        certificates: for "sev-snp", the DER certificate chain from the signing key to the vendor's root; other reports embed their chains.
        collateral: for "tdx" and "sgx", Intel's collateral as one JSON object.
        gpu, gpu_certificates: an NVIDIA GPU's report over the SHA-256 of the same 64 bytes of report data, and its key's certificates; empty without a GPU.
    """

    tag = "hansa.api.evidence/1"
    discloses = "the measurements of the hub's software, and its CPU's identity"

    platform: Name
    report: Annotated[bytes, msgspec.Meta(max_length=1 << 14)]
    certificates: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=8)] = ()
    collateral: Annotated[str, msgspec.Meta(max_length=1 << 18)] = ""
    gpu: Annotated[bytes, msgspec.Meta(max_length=1 << 14)] = b""
    gpu_certificates: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=8)] = ()


class Problem(Message, frozen=True):
    """Error response to a rejected request.

    Args:
        kind: the error class, as named in the table of errors.
        what: the error message.
        detail: the code of ``what``; empty if it has none.
    """

    tag = "hansa.api.problem/2"
    discloses = "why a request was rejected"

    kind: str
    what: str
    detail: bytes = b""

    @property
    def code(self) -> Code | None:
        """Why the request was rejected; None if the error has no code, or an unknown one."""
        return decode_code(self.detail, PROBLEM_CODES)


REQUESTS: Final[tuple[type[Message], ...]] = (
    Submit,
    ListRuns,
    StopRun,
    ReleaseParty,
    ResumeRun,
    ResumeWithParties,
    ForgetRun,
    ReadEvents,
    Invite,
    Revoke,
    CancelInvitation,
    RecordBackup,
    ListMembers,
    Enrol,
    Renew,
    Greet,
    Attest,
    ReportHealth,
    ListNodes,
    ListCredentials,
    ListHealth,
    ListResults,
    SummarizeRuns,
    ReadHistory,
    ListHeld,
    DecideRelease,
    ReleaseLog,
    EnrolCoordinator,
    ReleaseRound,
    FindServed,
    NextModel,
    ReadModelBlob,
    ReadCheckpoint,
)
DELEGABLE: Final = (
    Greet,
    ListRuns,
    ListResults,
    ListMembers,
    ListNodes,
    ListCredentials,
    ListHealth,
    StopRun,
    ResumeRun,
    ResumeWithParties,
    Invite,
    Revoke,
    CancelInvitation,
    SummarizeRuns,
)
"""Requests that an operator's console may make on a member's behalf. It may also watch runs and fetch their files."""
ANSWERS: Final[tuple[type[Message], ...]] = (
    Submitted,
    RunList,
    Done,
    Event,
    FilePart,
    Invited,
    MemberList,
    Certified,
    Greeting,
    Evidence,
    Problem,
    NodeList,
    CredentialList,
    HealthList,
    ResultList,
    RunSummaries,
    History,
    HeldList,
    FleetModels,
    ScoredModels,
    SignedModel,
)
