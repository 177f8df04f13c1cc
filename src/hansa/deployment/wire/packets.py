"""Link packets on the persistent stream, and control messages between a hub and its nodes.

A link multiplexes *lanes*: ordered, acknowledged channels, one per run plus a control lane. Every packet is a frame in
Hansa's codec, except the chunks of a large body, which have a fixed binary header (:func:`piece`). A receiver accepts
only the message classes listed for its position in the protocol. ``specs/wire-protocol.md`` specifies the encoding.

A *parcel* is one message on a lane, and is sent as a :class:`Sending`.
"""

from __future__ import annotations

import struct
from importlib.metadata import version
from typing import Annotated, Final

import msgspec

from hansa.core.codes import Code, decode_code, encode_code
from hansa.core.message import Message, encode
from hansa.core.table.run_schema import RunSchema
from hansa.deployment.wire.catalogue import Catalogue
from hansa.deployment.wire.data_shape import DataShape
from hansa.deployment.wire.data_version import VersionText
from hansa.deployment.wire.reasons import ANSWER_CODES
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import MalformedMessage

SOFTWARE: Final = version("hansa")
"""The software version, for display. Compatibility depends on :data:`PROTOCOL`."""
PROTOCOL: Final = 8
"""The version of the wire protocol, which all machines of a federation must share."""
PIECE_BYTES: Final = 1 << 20
"""Chunk size, in bytes, for sending a large body."""
MAX_PACKET: Final = 4 << 20
"""Maximum size, in bytes, of a packet sent or received."""

MAX_BATCH: Final = 16
"""Maximum number of acknowledgements, and of parcels, in a :class:`Batch`."""

MAX_PROGRESS: Final = 1 << 20
"""Maximum size, in bytes, of a program's progress report for one round."""
LARGEST: Final = 1 << 33
"""Maximum body size in bytes. A machine's settings may lower it."""

Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
"""A non-negative integer that fits a signed 64-bit database column."""
Number = Annotated[int, msgspec.Meta(ge=1, le=(1 << 63) - 1)]
"""A message's sequence number on its lane."""
RunName = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{16}\Z")]
"""A run ID: 16 hexadecimal digits."""
LaneName = Annotated[str, msgspec.Meta(pattern=r"\A([0-9a-f]{16})?\Z")]
"""A lane ID: a run ID, or empty for the control lane."""
Epoch = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")]
"""The ID of a home's database, 32 hexadecimal digits. Restoring a backup changes it."""
Known = Annotated[str, msgspec.Meta(pattern=r"\A([0-9a-f]{32})?\Z")]
"""An epoch, or empty if none is known."""
Name = Annotated[str, msgspec.Meta(max_length=64)]
"""The name of a party, machine or role, or another short string."""
Parties = Annotated[int, msgspec.Meta(ge=0, le=1_000_000)]
"""A number of parties."""
Tag = Annotated[str, msgspec.Meta(max_length=255)]
"""A message tag."""
_MAX_SENTENCE: Final = 4000
_TRUNCATED_SENTENCE: Final = 3990
"""The number of characters that are kept of a longer text, before an ellipsis."""
Sentence = Annotated[str, msgspec.Meta(max_length=_MAX_SENTENCE)]
"""A human-readable message; :func:`sentence` truncates any string to fit."""
MAX_DETAIL: Final = 1 << 14
"""Maximum size, in bytes, of the code in a node's control message."""
Detail = Annotated[bytes, msgspec.Meta(max_length=MAX_DETAIL)]
"""A :class:`~hansa.core.codes.Code` as JSON, or empty; see :func:`detail`."""
MAX_LANES: Final = 4096
"""Maximum number of lanes in a handshake packet. For an omitted lane, the peer retransmits all queued messages."""

_PIECE: Final = struct.Struct("<4s4xQQQ")
"""A piece's header: the magic, four reserved zero bytes, the run ID as a number, the sequence number and the offset."""
_PIECE_MAGIC: Final = b"HNSP"


class Lane(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The receiver's position on one lane.

    Args:
        run: the lane's run ID; empty for the control lane.
        received: all messages up to this sequence number have been received.
        partial: the sequence number of a partially received large body; 0 for none.
        offset: the number of bytes of that body received so far.
    """

    run: LaneName
    received: Count
    partial: Count = 0
    offset: Count = 0


class Hello(Message, frozen=True):
    """The first handshake packet, sent by the side that opens the connection.

    Its layout never changes, so that machines of any two versions can tell their users which one to upgrade.

    Args:
        protocol, oldest: the range of protocol versions that the caller speaks. Both are :data:`PROTOCOL`.
        software: the software version, for display.
        instance: a random ID chosen at process start, which distinguishes two processes that share an identity.
        epoch: the epoch of the caller's database.
        known: the peer's epoch to which the caller's lane positions refer; empty before the first connection.
        lanes: the caller's receive position on each lane.
    """

    tag = "hansa.link.hello/1"
    discloses = "the software version, and the receive position on each lane"

    protocol: int
    oldest: int
    software: Sentence
    instance: Name
    epoch: Epoch
    known: Known
    lanes: Annotated[list[Lane], msgspec.Meta(max_length=MAX_LANES)]


class Welcome(Message, frozen=True):
    """The response to :class:`Hello`.

    Args:
        protocol: the responder's protocol version.
        software: the software version, for display.
        federation: the federation's name.
        time: POSIX seconds on the hub's clock, from which a node detects clock skew.
        epoch: the epoch of the responder's database.
        lanes: the responder's receive position on each lane, for the epoch that the caller announced.
    """

    tag = "hansa.link.welcome/1"
    discloses = "the software version, and the receive position on each lane"

    protocol: int
    software: Sentence
    federation: Name
    time: float
    epoch: Epoch
    lanes: Annotated[list[Lane], msgspec.Meta(max_length=MAX_LANES)]


class Sending(Message, frozen=True):
    """A message on a lane. If the body is not inline, its chunks follow on this stream from ``offset``, interleaved with other lanes.

    Args:
        run: the lane's run ID; empty for the control lane.
        seq: the sequence number on the lane, starting at 1.
        sender, receiver: parties of the run; empty on the control lane.
        sealed: whether the body is a sealed envelope.
        kind: the message tag; for an envelope, the tag of the message inside.
        size: the body size in bytes.
        inline: the body, or nil if chunks follow.
        offset: the byte offset of the first chunk, if the body is not inline.
    """

    tag = "hansa.link.sending/1"
    discloses = "a message's run, sender, receiver, class and size"

    run: LaneName
    seq: Number
    sender: Name
    receiver: Name
    sealed: bool
    kind: Tag
    size: Count
    inline: bytes | None
    offset: Count = 0


class Received(Message, frozen=True):
    """Cumulative acknowledgement: the receiver has durably stored a lane's messages up to a sequence number.

    Args:
        run, seq: the lane and the sequence number.
    """

    tag = "hansa.link.received/1"
    discloses = "the receive position on a lane"

    run: LaneName
    seq: Number


class Batch(Message, frozen=True):
    """Acknowledgements and parcels in one packet, equivalent to a packet for each in this order.

    Args:
        received: the acknowledgements, at most 16.
        parcels: the parcels, at most 16.
    """

    tag = "hansa.link.batch/1"
    discloses = "what its acknowledgements and parcels disclose"

    received: Annotated[list[Received], msgspec.Meta(max_length=MAX_BATCH)]
    parcels: Annotated[list[Sending], msgspec.Meta(max_length=MAX_BATCH)]


class Refused(Message, frozen=True):
    """Permanent rejection of a message, which also counts as its acknowledgement.

    Args:
        run, seq: the message's lane and sequence number.
        reason: an error message for the sender's log.
    """

    tag = "hansa.link.refused/1"
    discloses = "that a message was rejected, and why"

    run: LaneName
    seq: Number
    reason: Sentence


class Probe(Message, frozen=True):
    """Keepalive ping. The peer replies with the same message class.

    Args:
        nonce: an arbitrary number, echoed in the reply.
        answer: whether this is the reply.
    """

    tag = "hansa.link.probe/1"
    discloses = "that this side is alive"

    nonce: Count
    answer: bool = False


class Farewell(Message, frozen=True):
    """Graceful shutdown of the link.

    Args:
        reason: why the sender is closing it.
    """

    tag = "hansa.link.farewell/1"
    discloses = "why a link is closed"

    reason: Sentence


LINK: Final[tuple[type[Message], ...]] = (Hello, Welcome, Sending, Received, Batch, Refused, Probe, Farewell)
"""The messages of the link itself."""


class Piece(msgspec.Struct, frozen=True):
    """A chunk of the large body in flight on a lane."""

    run: str
    seq: int
    offset: int
    data: memoryview


def piece(run: str, seq: int, offset: int, data: bytes | memoryview) -> bytes:
    """Encode a :class:`Piece` as a packet: a 32-byte header followed by the data.

    >>> packet = piece("00000000000000ff", 7, 1 << 20, b"abc")
    >>> (chunk := read_piece(packet)).seq, bytes(chunk.data)
    (7, b'abc')
    """
    return b"".join((_PIECE.pack(_PIECE_MAGIC, int(run, 16), seq, offset), data))


def is_piece(packet: bytes) -> bool:
    """Return whether a packet is a :class:`Piece`. Every other packet is a frame."""
    return packet[:4] == _PIECE_MAGIC


def read_piece(packet: bytes) -> Piece:
    """Decode a :class:`Piece` from a packet.

    Raises:
        MalformedMessage: the header is truncated, its reserved bytes are not zero, or there is no data.
    """
    if len(packet) <= _PIECE.size or packet[4:8] != bytes(4):
        raise MalformedMessage("malformed piece: truncated header, non-zero reserved bytes or no data")
    _, run, seq, offset = _PIECE.unpack_from(packet)
    return Piece(f"{run:016x}", seq, offset, memoryview(packet)[_PIECE.size :])


# The control lane, on which the hub and its nodes negotiate runs.


class Offer(Message, frozen=True):
    """The hub's invitation to a node to take part in a run.

    Args:
        run: the run ID, 16 hexadecimal digits.
        attempt: starts at 1 and increases by one each time the run is resumed.
        name: the display name.
        plan, digest: the plan as TOML, and its digest, which the node recomputes.
        submitter: the name of the run's submitter.
        data: the name under which the nodes bind their dataset.
        roles: the invited parties by role, limited to this node's parties and those it would exchange messages with.
        hosts: the machine that runs each of these parties.
        certificates: PEM certificates of the hub and of the machines whose parties this node would exchange messages
            with. The node pins their sealing keys.
        seconds: the timeout for the answer.
        others: the number of additional invited parties, by role.
        inputs: the earlier runs whose states initialize the parties, by input name in the plan.
        lineage: the ancestors that each model file records, as JSON, by input name in the plan.
        bundle: the encoding of the plan's code bundle, whose SHA-256 the plan states as ``code``; empty if this node
            runs none.
    """

    tag = "hansa.control.offer/2"
    discloses = "a plan, its source code, its submitter, its invited parties and the origin of its initial model"

    run: RunName
    attempt: Count
    name: Sentence
    plan: str
    digest: Name
    submitter: Tag
    data: Tag
    roles: dict[str, tuple[str, ...]]
    hosts: dict[str, str]
    certificates: dict[str, str]
    seconds: float
    others: dict[str, Parties] = {}
    inputs: dict[Name, RunName] = {}
    lineage: dict[Name, str] = {}
    bundle: bytes = b""


class Answer(Message, frozen=True):
    """A node's response to an :class:`Offer`.

    Args:
        run, attempt: as in the offer.
        verdict: "accepted", "refused", or "pending": the node awaits its owner's approval, and another answer will follow.
        reason: the policy line that applied, or whom to ask.
        address: the ``host:port`` at which other nodes can connect to this one; empty for none.
        shape: the shape of the party's data, if it takes part with data.
        detail: the code of ``reason``; empty if it has none.
        data_version: with an acceptance, the keyed fingerprint of the node's data and its owner's label for it.
        schema: with an acceptance, the table's columns, levels and classes, as far as the node's owner shares them.
        holds_result: with an acceptance, whether the hub must hold the run's result until this node releases it.
        traces: with an acceptance, whether the node exports traces, and so asks for :class:`RoundEnded`.
    """

    tag = "hansa.control.answer/3"
    discloses = (
        "whether a party joins a run, and the policy line if it refuses; its dataset's numbers of features "
        "and classes, and whether their names and categories match the other parties'; a keyed version of the data; "
        "the order and types of its columns, and those names of columns, categories and classes that its owner shares; "
        "whether the node exports traces"
    )

    run: RunName
    attempt: Count
    verdict: Name
    reason: Sentence = ""
    address: Tag = ""
    shape: DataShape | None = None
    detail: Detail = b""
    data_version: VersionText = ""
    schema: RunSchema | None = None
    holds_result: bool = False
    traces: bool = False

    @property
    def code(self) -> Code | None:
        """Why the node waits or refuses; None if the reason has no code, or an unknown one."""
        return decode_code(self.detail, ANSWER_CODES)


class Start(Message, frozen=True):
    """Notification that the run is starting.

    Args:
        run, attempt: as in the offer.
        roles: the participating parties by role, among those named in the offer.
        addresses: the addresses of this node and its peers, where they have one. Such nodes connect directly.
        shape: the shape of the parties' data, for a node that runs a role without data.
        epochs: the epochs of the nodes whose parties this node would exchange messages with; those messages are bound to them.
        others: the number of additional participating parties, by role.
        schema: how every machine encodes its table, if the parties have agreed on that.
    """

    tag = "hansa.control.start/2"
    discloses = "a run's parties, their addresses, the shape of their data, and the names that they have shared"

    run: RunName
    attempt: Count
    roles: dict[str, tuple[str, ...]]
    addresses: dict[str, str] = {}
    shape: DataShape | None = None
    epochs: dict[str, Epoch] = {}
    others: dict[str, Parties] = {}
    schema: RunSchema | None = None


class End(Message, frozen=True):
    """Notification that the run has ended, with any outcome.

    Args:
        run, attempt: as in the offer.
        status: "completed", "failed", "stopped", or "left out" if the run started without this node.
        cause: why it ended; empty if it completed.
    """

    tag = "hansa.control.end/1"
    discloses = "how a run ended"

    run: RunName
    attempt: Count
    status: Name
    cause: Sentence


class Standby(Message, frozen=True):
    """Instruction to release or renew the reservations for an accepted run that has not started.

    Args:
        run, attempt: as in the offer.
        waiting: if true, the node frees the run's slot and privacy budget reservation. If false, it reserves them again and
            sends a new answer, without asking its owner again.
    """

    tag = "hansa.control.standby/1"
    discloses = "that a run is waiting for another party"

    run: RunName
    attempt: Count
    waiting: bool


class RequestSurvey(Message, frozen=True):
    """Request for a node's survey, once nothing but a private setup keeps an accepted run from starting.

    The node sends a new :class:`Answer`: an acceptance whose schema has the survey, or a refusal.

    Args:
        run, attempt: as in the offer.
        roles, others: the parties with which the run is about to start, as in :class:`Start`.
    """

    tag = "hansa.control.request-survey/1"
    discloses = "that a run's parties have accepted it, and who they are"

    run: RunName
    attempt: Count
    roles: dict[str, tuple[str, ...]]
    others: dict[str, Parties] = {}


MODEL_FILE: Final = "model-file"
"""The ``kind`` of a parcel in which the hub passes an uploaded model to a server on a node. Its ``sender`` is the input's name."""


class Absences(Message, frozen=True):
    """The parties for which a node's aggregator or peer need not wait. It replaces the previous list.

    Args:
        run, attempt: as in the offer.
        offline: parties whose nodes are offline, and may return.
        gone: parties that have left the attempt.
        round: the round in progress, as far as the hub knows.
    """

    tag = "hansa.control.absences/1"
    discloses = "which of a run's parties are offline or have left it"

    run: RunName
    attempt: Count
    offline: list[Name]
    gone: list[Name]
    round: Count


COMPUTING_INTERVAL = 30.0
"""Seconds between two :class:`StillComputing` of a party. A :class:`PauseClocks` lasts for three times as long."""


class StillComputing(Message, frozen=True):
    """Notification that a party has been computing for some time without waiting for a message.

    Args:
        run, attempt, party: identify the program.
        seconds: a lower bound on that time.
    """

    tag = "hansa.control.still-computing/1"
    discloses = "that a party's program is still computing, and roughly for how long"

    run: RunName
    attempt: Count
    party: Name
    seconds: float


class PauseClocks(Message, frozen=True):
    """Request to let no timeout of a run advance for 90 seconds, because a party is still computing.

    Args:
        run, attempt: as in the offer.
    """

    tag = "hansa.control.pause-clocks/1"
    discloses = "that some party of the run is still computing"

    run: RunName
    attempt: Count


class PauseState(Message, frozen=True):
    """Whether a run waits for a node that it needs. It is sent at each change and each connection.

    Args:
        run, attempt: as in the offer.
        is_paused: if true, no timeout of the run advances.
        is_suspended: if true, the node also stops the run's workers and frees its slot, but keeps their journals.
        paused_seconds: how long the attempt has been paused in all.
    """

    tag = "hansa.control.pause-state/1"
    discloses = "that a run is waiting for a node, and for how long it has"

    run: RunName
    attempt: Count
    is_paused: bool
    is_suspended: bool
    paused_seconds: Count


class RoundEnded(Message, frozen=True):
    """Notice to a node that exports traces that a round has ended.

    Args:
        run, attempt: as in the offer.
        round: the round that was reported, or in which the attempt ended.
    """

    tag = "hansa.control.round-ended/1"
    discloses = "when a round ended"

    run: RunName
    attempt: Count
    round: Count


class Report(Message, frozen=True):
    """A program's progress report to the run's owner.

    Args:
        run, party: the run and party of the reporting program.
        progress: an encoded `hansa.progress` or `hansa.pooled-progress` frame, of version 1 or 2, or a
            `hansa.assessed-progress` frame.
    """

    tag = "hansa.control.report/1"
    discloses = "a program's progress report, to the run's owner"

    run: RunName
    party: Name
    progress: bytes


class Trouble(Message, frozen=True):
    """Notification that a party's program or worker failed.

    Args:
        run, attempt, party: identify the program.
        kind: the name of the error class.
        cause: the error message. The traceback stays on the party's machine.
        round: the round, if known.
        remedy: a hint for fixing the error; may be empty.
        fatal: whether the party is unable to continue in this run.
        detail: the code of ``cause``; empty if it has none.
    """

    tag = "hansa.control.trouble/2"
    discloses = "that a party's program failed, and the error message"

    run: RunName
    attempt: Count
    party: Name
    kind: Name
    cause: Sentence
    round: Count | None = None
    remedy: Sentence = ""
    fatal: bool = False
    detail: Detail = b""


class Finished(Message, frozen=True):
    """Notification that a self-starting party's program has finished. The result stays on its machine.

    Args:
        run, attempt, party: identify the program.
    """

    tag = "hansa.control.finished/1"
    discloses = "that a party's program has ended"

    run: RunName
    attempt: Count
    party: Name


class Recall(Message, frozen=True):
    """Notification that members' certificates were revoked.

    In runs offered earlier, the node stops sealing messages for these members and rejects messages from them.

    Args:
        names: the revoked members.
    """

    tag = "hansa.control.recall/1"
    discloses = "whose certificate was revoked"

    names: list[Name]


class ReadHead(Message, frozen=True):
    """Request for the signed tree head of the hub's audit log, which the node will cosign.

    Args:
        old: the log size at the last tree head that this node saw; 0 if it has seen none.
    """

    tag = "hansa.control.read-head/1"
    discloses = "the last checkpoint of the hub's audit log that a node saw"

    old: Count


class LogHead(Message, frozen=True):
    """The signed tree head of the hub's audit log, with a consistency proof that the log is append-only.

    Args:
        old: as in the request.
        checkpoint: the signed tree head, in C2SP `tlog-checkpoint` format.
        proof: the RFC 9162 consistency proof from the old size to the current size, as 32-byte hashes.
        certificate: the hub's PEM certificate, whose Ed25519 key signs the tree head.
    """

    tag = "hansa.control.log-head/1"
    discloses = "the size of the hub's audit log, and hashes of its records"

    old: Count
    checkpoint: Sentence
    proof: Annotated[list[bytes], msgspec.Meta(max_length=64)]
    certificate: str


class Cosignature(Message, frozen=True):
    """A node's cosignature on a :class:`LogHead`.

    Args:
        line: the signature line, in C2SP `tlog-cosignature` format.
    """

    tag = "hansa.control.cosignature/1"
    discloses = "that a node found the hub's audit log consistent, and when"

    line: Sentence


class Committed(Message, frozen=True):
    """A party's signed commitment to its next message on this lane, for the round's record.

    Args:
        salt: 32 bytes. The entry in the party's log is the SHA-256 of the salt and the frame.
        path: the RFC 9162 inclusion proof for the entry as the log's last leaf, as 32-byte hashes.
        head: the signed tree head of that log, in C2SP `tlog-checkpoint` format.
    """

    tag = "hansa.run.committed/1"
    discloses = "how many messages a party has sent in a run, and hashes of them"

    salt: bytes
    path: Annotated[list[bytes], msgspec.Meta(max_length=64)]
    head: Sentence


class PlanRequirements(Message, frozen=True):
    """What a node's policy requires of every plan, so that the hub can adapt those that are submitted.

    It holds until the node's next handshake. A node that sends none requires nothing.

    Args:
        published_only: whether it refuses plans that can use an unpublished construction.
        several_parties: whether it refuses plans in which an aggregate may be one party's contribution.
        refuses_okamoto_uchiyama: whether any of its rules refuses SecureBoost with that scheme.
    """

    tag = "hansa.control.plan-requirements/3"
    discloses = (
        "which constructions this node's policy allows, and whether it allows only aggregates of several parties"
    )

    published_only: bool
    several_parties: bool
    refuses_okamoto_uchiyama: bool


TO_HUB: Final[tuple[type[Message], ...]] = (
    Answer,
    Report,
    Trouble,
    Finished,
    ReadHead,
    Cosignature,
    Catalogue,
    PlanRequirements,
    StillComputing,
)
"""The control messages that a hub accepts from a node."""
TO_NODE: Final[tuple[type[Message], ...]] = (
    Offer,
    Start,
    End,
    Standby,
    RequestSurvey,
    Absences,
    PauseClocks,
    PauseState,
    RoundEnded,
    Recall,
    LogHead,
)
"""The control messages that a node accepts from its hub."""
IN_RUN: Final[tuple[type[Message], ...]] = (Committed,)
"""The messages on a run's lane that are for the hub itself, and not for a party."""


def control(message: Message) -> Body:
    """Encode a control message as an inline body."""
    frame = encode(message)
    return Body(message.tag, len(frame), frame)


def sentence(text: str) -> str:
    """Truncate ``text`` to fit a :data:`Sentence`.

    >>> sentence("no such plan")
    'no such plan'
    """
    return text if len(text) <= _MAX_SENTENCE else text[:_TRUNCATED_SENTENCE] + "..."


def detail(code: Code | None) -> bytes:
    """Encode a code as a :data:`Detail`. One that does not fit is omitted, because the peer would reject the message."""
    encoded = encode_code(code)
    return encoded if len(encoded) <= MAX_DETAIL else b""
