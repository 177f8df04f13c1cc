"""The parties of a run's earlier attempts, as the start of the next one and the run's report need them."""

from __future__ import annotations

from collections.abc import Sequence

from hansa.deployment.hub.run_events import shape_of
from hansa.deployment.store import Record, Seat
from hansa.deployment.store.tables.attempts import Attempt
from hansa.deployment.wire import events
from hansa.deployment.wire.api import Participant, RunView
from hansa.errors import DataError


def describe_attempt(record: Record, seats: Sequence[Seat]) -> Attempt:
    """Return the record of a run's current attempt, which starts with these seats."""
    plan = record.described
    parties = tuple(seat.party for seat in seats if plan.is_one_of_several(seat.party))
    return Attempt(record.attempt, parties, shape_of(plan, seats), after_round=record.round)


def find_change(previous: Attempt | None, current: Attempt) -> events.PartiesChanged | None:
    """Return the event for an attempt that has other parties than the one before; None if it has the same."""
    if previous is None or set(previous.parties) == set(current.parties):
        return None

    before = set(previous.parties)
    now = set(current.parties)
    return events.PartiesChanged(
        left=tuple(party for party in previous.parties if party not in now),
        joined=tuple(party for party in current.parties if party not in before),
        after_round=current.after_round,
    )


def explain_mismatch(previous: Attempt | None, seat: Seat) -> str:
    """Return why a party that is new to a run cannot share its model, or "" if it can.

    The parties of one attempt are compared with each other, where new ones could outvote those that built the model.
    """
    if previous is None or previous.shape is None or seat.shape is None or seat.party in previous.parties:
        return ""

    try:
        seat.shape.without_spelling().require_same(previous.shape)
    except DataError as error:
        return str(error)
    return ""


def add_former_parties(view: RunView, attempts: Sequence[Attempt]) -> tuple[Participant, ...]:
    """Return the participants for a run's report, in which every party of an earlier attempt counts as taking part."""
    contributors = dict.fromkeys(party for attempt in attempts for party in attempt.parties)

    participants = {participant.party: participant for participant in view.participants}
    for party in contributors:
        has_accepted = party in participants and participants[party].answer == "accepted"
        if not has_accepted:
            participants[party] = Participant(party, party, "accepted", "", connected=True)

    return tuple(participants.values())
