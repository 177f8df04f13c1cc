"""Which of the parties that a call invited have replied."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from hansa.core.party import Party
from hansa.core.round_notes import RoundNote, join_notes, make_notes
from hansa.errors import QuorumNotReached

TIMED_OUT: Final = "no answer in time"
_MAX_NAMED: Final = 8


def list_failures(invited: Sequence[str], answered: Collection[str], reasons: Mapping[str, str]) -> dict[str, str]:
    """Return the reason for each invited party that has not answered. One that gave none has timed out."""
    present = set(answered)
    return {name: reasons.get(name) or TIMED_OUT for name in invited if name not in present}


def note_failures(failures: Mapping[str, str]) -> list[RoundNote]:
    """Name the first few missing parties with their reasons."""
    notes = list(make_notes(failures)[:_MAX_NAMED])
    if len(failures) > _MAX_NAMED:
        notes.append(RoundNote("", f"and {len(failures) - _MAX_NAMED} more"))
    return notes


def require_quorum(me: Party, invited: Sequence[str], failures: Mapping[str, str], quorum: int) -> None:
    """Raise ``QuorumNotReached`` if fewer than ``quorum`` of the invited parties have answered."""
    answered = len(invited) - len(failures)
    if answered < quorum:
        raise QuorumNotReached(
            f"{answered} of {len(invited)} parties answered, but the quorum is {quorum} ({join_notes(note_failures(failures))})",
            party=me.name,
            remedy='lower quorum, raise deadline, or set missed_quorum = "skip"',
            missing={name: "" if reason == TIMED_OUT else reason for name, reason in failures.items()},
        )
