"""Translation between today's messages and those of protocols 1 and 2, which have sentences but no codes.

Whatever an older peer sends, or an older release stored, is upgraded once, where it enters. The rest of Hansa sees only
today's messages, and never parses a sentence. A message for an older peer is downgraded just before it is sent.

A *code* states as typed data what a sentence says in words, such as that a node is busy; see :mod:`hansa.core.codes`. A
message carries it, encoded, in its field ``detail``. The former class of a message usually has the suffix ``V1``.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final

import msgspec
from msgspec.structs import asdict, replace

from hansa.core.codes import decode_code, encode_code
from hansa.core.message import Message, decode, encode
from hansa.core.patterns.progress import (
    REPORTS_WITH_NOTES,
    AssessedProgress,
    amend_report,
    attach_codes,
    decode_progress,
    has_codes,
    read_codes,
    read_notes,
    remove_codes,
)
from hansa.core.wire_features import Peers, WireFeature
from hansa.deployment.wire import api, packets
from hansa.deployment.wire.catalogue import DatasetEntry, NodeList
from hansa.deployment.wire.reasons import PartiesMissing
from hansa.errors import MessageError
from hansa.migrations import sentences
from hansa.migrations.round_notes import restore_note_wording

FORMER_ANSWERS: Final[dict[type[Message], type[Message]]] = {
    api.RunList: api.RunListV1,
    api.Event: api.EventV1,
    api.ProblemWithCode: api.Problem,
}
"""For each answer of the hub that has gained codes, the class that an older hub sends in its place."""


def upgrade(message: Message) -> Message:
    """Return a received message in today's form; one that already has that form is unchanged."""
    # Today's classes derive from the former ones, so `isinstance` would not tell them apart.
    if type(message) is packets.AnswerV1:
        return packets.Answer(**asdict(message), detail=upgrade_reason(message.verdict, message.reason))
    if type(message) is packets.TroubleV1:
        return packets.Trouble(**asdict(message))  # see `find_missing_parties`
    if type(message) is packets.Report:
        return replace(message, progress=upgrade_progress(message.progress))
    if type(message) is api.EventV1:
        return upgrade_event(message)
    if type(message) is api.RunListV1:
        return api.RunList(tuple(map(_upgrade_view, message.runs)), message.more)
    if type(message) is api.Problem:
        return api.ProblemWithCode(message.kind, message.what, encode_code(sentences.parse_problem(message.what)))
    return message


def upgrade_reason(verdict: str, reason: str) -> bytes:
    """Return the ``detail`` of an answer to an offer that an older release sent or stored."""
    return encode_code(sentences.parse_answer(verdict, reason))


def upgrade_node_reason(state: str, reason: str) -> bytes:
    """Return the ``detail`` of a run's state that an older release stored at a node."""
    if state in ("offered", "approved"):
        # Such a run is either on standby after an acceptance, or waiting for a slot with a pending answer.
        return upgrade_reason("accepted", reason) or upgrade_reason("pending", reason)
    return upgrade_reason(state, reason)


def upgrade_event(event: api.EventV1) -> api.Event:
    """Return an event that an older hub sent or stored, with its code and those of its verdicts."""
    fields = asdict(event)
    if event.progress is not None:
        fields["progress"] = upgrade_progress(event.progress)
    return api.Event(**fields, detail=encode_code(sentences.parse_event(event.kind, event.text)))


def upgrade_progress(frame: bytes) -> bytes:
    """Return a progress report with the codes that its verdicts' sentences state; one that has codes is unchanged.

    An older release reports only the sentences. So does a protocol that builds its own report, as those written for 0.3.0 do.
    """
    if not sentences.may_report_quarantine(frame):
        return frame
    try:
        progress = decode_progress(frame, packets.MAX_PROGRESS)
    except MessageError:
        return frame  # its reader rejects it, with the same error
    if has_codes(progress) and progress.details:
        return frame

    parsed = {party: sentences.parse_verdict(verdict.reason) for party, verdict in progress.verdicts.items()}
    codes = {party: code for party, code in parsed.items() if code is not None}
    upgraded = encode(attach_codes(progress, codes))

    # The codes must not make a valid report too large to be accepted.
    return upgraded if len(upgraded) <= packets.MAX_PROGRESS else frame


def find_missing_parties(trouble: packets.Trouble, parties: Collection[str]) -> PartiesMissing:
    """Return the parties whose messages a failed program lacked, given all ``parties`` of its run.

    An older node names them only in its sentence. So does a protocol that raises its error without ``missing``, as those
    written for 0.3.0 do.
    """
    code = decode_code(trouble.detail, [PartiesMissing])
    if code is None:
        return sentences.parse_missing_parties(trouble.cause, parties)
    return code


def is_unknown_request(problem: api.Problem, request: Message) -> bool:
    """Return whether a node rejected its owner's request because it runs another release, and cannot decode it."""
    return problem.kind == "VersionMismatch" or sentences.rejects_encoding(problem.what, request.tag)


def _upgrade_view(view: api.RunViewV1) -> api.RunView:
    participants = tuple(
        api.Participant(**asdict(participant), detail=upgrade_reason(participant.answer, participant.reason))
        for participant in view.participants
    )
    return _convert(view, api.RunView, participants=participants, holds=())


def downgrade(message: Message, protocol: int) -> Message:
    """Return a message in the form that a peer with this protocol version decodes."""
    lacks_notes = not Peers(protocol).support(WireFeature.NOTE_RECORDS)
    if lacks_notes and isinstance(message, packets.Report | api.Event) and message.progress is not None:
        message = replace(message, progress=_remove_note_records(message.progress))

    lacks_assessments = not Peers(protocol).support(WireFeature.SCORE_TOTALS)
    if lacks_assessments and isinstance(message, packets.Report | api.Event) and message.progress is not None:
        message = replace(message, progress=_remove_assessments(message.progress))

    if Peers(protocol).support(WireFeature.REASON_CODES):
        return message

    if isinstance(message, packets.Answer):
        return _convert(message, packets.AnswerV1, reason=sentences.restore_wording(message.code, message.reason))
    if isinstance(message, packets.Trouble):
        return _convert(message, packets.TroubleV1)
    if isinstance(message, packets.Report):
        return replace(message, progress=_downgrade_progress(message.progress))
    if isinstance(message, api.Event):
        text = sentences.restore_wording(message.code, message.text)
        progress = None if message.progress is None else _downgrade_progress(message.progress)
        return _convert(message, api.EventV1, text=text, progress=progress)
    if isinstance(message, api.RunList):
        return api.RunListV1(tuple(map(_downgrade_view, message.runs)), message.more)
    if isinstance(message, api.ProblemWithCode):
        return _convert(message, api.Problem)
    if isinstance(message, NodeList):
        nodes = [
            replace(node, datasets=tuple(map(DatasetEntry.without_sharing, node.datasets))) for node in message.nodes
        ]
        return replace(message, nodes=tuple(nodes))
    return message


def _downgrade_view(view: api.RunView) -> api.RunViewV1:
    participants = []
    for participant in view.participants:
        reason = sentences.restore_wording(participant.code, participant.reason)
        participants.append(_convert(participant, api.ParticipantV1, reason=reason))
    return _convert(view, api.RunViewV1, participants=tuple(participants))


def _remove_note_records(frame: bytes) -> bytes:
    try:
        progress = decode(frame, REPORTS_WITH_NOTES, packets.MAX_PROGRESS)
    except MessageError:
        return frame  # a report of another kind

    assert isinstance(progress, REPORTS_WITH_NOTES)
    return encode(amend_report(progress, note=restore_note_wording(read_notes(progress)), notes=()))


def _remove_assessments(frame: bytes) -> bytes:
    try:
        progress = decode(frame, AssessedProgress, packets.MAX_PROGRESS)
    except MessageError:
        return frame  # a report of another kind

    return encode(attach_codes(remove_codes(progress), read_codes(progress)))


def _downgrade_progress(frame: bytes) -> bytes:
    try:
        progress = decode_progress(frame, packets.MAX_PROGRESS)
    except MessageError:
        return frame  # the peer rejects it, with the same error

    if not has_codes(progress):
        return frame

    codes = read_codes(progress)
    verdicts = {
        party: replace(verdict, reason=sentences.restore_wording(codes.get(party), verdict.reason))
        for party, verdict in progress.verdicts.items()
    }
    return encode(replace(remove_codes(progress), verdicts=verdicts))


def _convert[S: msgspec.Struct](value: msgspec.Struct, kind: type[S], **changes: Any) -> S:
    """Copy the fields of ``kind`` from another version of the same struct, and apply ``changes``."""
    fields = {name: getattr(value, name) for name in kind.__struct_fields__ if name not in changes}
    return kind(**(fields | changes))
