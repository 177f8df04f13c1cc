"""Who may read the reason for which a node's owner rejects a run or withholds its result.

The owner writes it for the run's submitter, and may name a study or an agreement that is no business of other sites. Once
in a signed log, it could never be removed. The hub therefore stores the reason only in a :class:`Rejected` code, in a
:class:`Hold` and in an event of its own, and builds every cause, notice and log record without it. :meth:`Runs.view`
omits it unless it is asked for the submitter, or for the node that wrote it.
"""

from __future__ import annotations

from msgspec.structs import replace

from hansa.core.codes import encode_code
from hansa.deployment.wire import events
from hansa.deployment.wire.api import Participant, RunView
from hansa.deployment.wire.reasons import Rejected
from hansa.deployment.wire.releases import Hold

Member = tuple[str, str]
"""A member's kind and name."""


def restrict_reasons(view: RunView, submitter: Member, reader: Member | None) -> RunView:
    """Return a run's view with only those reasons that ``reader`` may read, which a failed run's cause then quotes."""
    participants = []
    cause = view.cause
    for participant in view.participants:
        code = participant.code
        if not isinstance(code, Rejected) or not code.reason:
            participants.append(participant)
        elif _may_read(reader, submitter, participant.host):
            participants.append(replace(participant, reason=code.reason))
            cause = _quote(cause, participant, code.reason) if view.status == "failed" else cause
        else:
            participants.append(replace(participant, detail=encode_code(Rejected())))

    holds = restrict_hold_reasons(view.holds, submitter, reader)
    return replace(view, cause=cause, participants=tuple(participants), holds=holds)


def restrict_hold_reasons(holds: tuple[Hold, ...], submitter: Member, reader: Member | None) -> tuple[Hold, ...]:
    """Return a run's holds with only those reasons that ``reader`` may read."""
    return tuple(hold if _may_read(reader, submitter, hold.node) else replace(hold, reason="") for hold in holds)


def strip_reasons(view: RunView) -> str:
    """Return a run's cause without the owners' reasons that it quotes, for a place that others read too."""
    cause = view.cause
    for participant in view.participants:
        if isinstance(participant.code, Rejected):
            cause = cause.replace(_format_quotation(participant, participant.code.reason), "")
    return cause


def _format_quotation(participant: Participant, reason: str) -> str:
    return f"; {events.ReasonGiven(participant.host, reason)}"


def _may_read(reader: Member | None, submitter: Member, author: str) -> bool:
    return reader in (submitter, ("node", author))


def _quote(cause: str, participant: Participant, reason: str) -> str:
    """Append an owner's reason to a cause, but only once if the owner's node has several parties."""
    quotation = _format_quotation(participant, reason)
    return cause if quotation in cause else cause + quotation
