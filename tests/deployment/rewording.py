"""Replace the sentences of refusals, events and verdicts, as a later release may."""

import pytest

from hansa.core.protocol import VERDICT_CODES
from hansa.core.round_notes import NOTE_CODES
from hansa.deployment.wire import events, reasons
from hansa.errors import QuorumNotReached, RunError

ALL_CODES = (
    *reasons.ANSWER_CODES,
    *reasons.PROBLEM_CODES,
    *reasons.TROUBLE_CODES,
    *VERDICT_CODES,
    *events.EVENT_CODES,
    *NOTE_CODES,
)
REWORDED = "lorem ipsum"


def reword(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give every code, and every missed quorum, the same sentence, which tells nothing and names no party."""
    for kind in ALL_CODES:
        monkeypatch.setattr(kind, "__str__", lambda _: REWORDED)
    monkeypatch.setattr(
        QuorumNotReached, "__init__", lambda self, _, **fields: RunError.__init__(self, REWORDED, **fields)
    )
