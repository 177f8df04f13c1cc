"""The codes of the answers and events that releases up to 0.3.0 stored, which had only sentences.

A *code* states as typed data what a sentence says in words, such as that a node is busy; see :mod:`hansa.core.codes`.
"""

from __future__ import annotations

from msgspec.structs import replace

from hansa.core.codes import encode_code
from hansa.core.message import encode
from hansa.core.patterns.progress import attach_codes, decode_progress
from hansa.deployment.wire.api import Event
from hansa.deployment.wire.packets import MAX_PROGRESS
from hansa.errors import MessageError
from hansa.migrations.home import sentences


def upgrade_reason(verdict: str, reason: str) -> bytes:
    """Return the encoded code of an answer to an offer, as a hub stored it."""
    return encode_code(sentences.parse_answer(verdict, reason))


def upgrade_node_reason(state: str, reason: str) -> bytes:
    """Return the encoded code of a run's state, as a node stored it."""
    if state in ("offered", "approved"):
        # Such a run is either on standby after an acceptance, or waiting for a slot with a pending answer.
        return upgrade_reason("accepted", reason) or upgrade_reason("pending", reason)
    return upgrade_reason(state, reason)


def upgrade_event(event: Event) -> Event:
    """Return a stored event with its code, and with those of its verdicts."""
    progress = None if event.progress is None else _upgrade_progress(event.progress)
    return replace(event, progress=progress, detail=encode_code(sentences.parse_event(event.kind, event.text)))


def _upgrade_progress(frame: bytes) -> bytes:
    """Return a progress report with the codes that its verdicts' sentences state; one that has codes is unchanged."""
    if not sentences.may_report_quarantine(frame):
        return frame
    try:
        progress = decode_progress(frame, MAX_PROGRESS)
    except MessageError:
        return frame  # its reader rejects it, with the same error
    if progress.details:
        return frame

    parsed = {party: sentences.parse_verdict(verdict.reason) for party, verdict in progress.verdicts.items()}
    codes = {party: code for party, code in parsed.items() if code is not None}
    upgraded = encode(attach_codes(progress, codes))

    # The codes must not make a valid report too large to be accepted.
    return upgraded if len(upgraded) <= MAX_PROGRESS else frame
