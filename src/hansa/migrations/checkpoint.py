"""Checkpoints of 0.1.0 (version 1): a checksum, an 8-byte length and a hash of the metrics log, then one snapshot frame.

A snapshot refers to messages by their index in a table. 0.1.0 called them ``letters`` and stored them inside the
snapshot; today they follow it. The ``standing`` programs are those that were running, apart from the one that saved.
"""

from __future__ import annotations

from typing import Final

from hansa.core.message import Frame, decode, encode
from hansa.core.replay import Kind
from hansa.migrations.frames import upgrade_frame
from hansa.migrations.messages import EventV1, SnapshotV1, StandingV1
from hansa.simulation.engine.checkpoint import LENGTH_PREFIX_BYTES, Event, Snapshot, Standing, StoredStep
from hansa.simulation.engine.journal import UNKNOWN_SEND
from hansa.simulation.engine.runtime import TIMER

_STEP_KINDS: Final[dict[str, Kind]] = {"letter": "took", "woken": "woke", "expired": "expired", "computed": "computed"}
"""Today's name for each kind of recorded step of a program."""
_STARTER_NUMBER: Final = 1
"""The id of the program that saved the checkpoint. 0.1.0 had no such ids, so the others are numbered after it."""


def upgrade_snapshot(frame: Frame) -> bytes:
    """Return a ``hansa.snapshot/1`` frame in the form that :func:`hansa.simulation.engine.checkpoint.take` gives.

    Raises:
        MessageError: the frame is invalid.
    """
    old = decode(upgrade_frame(bytes(frame)), SnapshotV1)
    running = {party.name for party in old.standing}
    ready = _drop_stale_timers(old.ready, running)
    later = _drop_stale_timers(old.later, running)

    timer_orders = {event.party: event.sequence for event in (*ready, *later) if event.code == TIMER}
    standing = []
    for number, program in enumerate(old.standing, _STARTER_NUMBER + 1):
        saved = old.states.get(program.name, -1)
        order = timer_orders.get(program.name, 0)
        standing.append(_upgrade_standing(program, number=number, saved=saved, order=order))

    snapshot = Snapshot(
        digest=old.digest,
        clock=old.clock,
        sequence=old.sequence,
        order=old.sequence,  # 0.1.0 broke ties by the counter that also keys the faults
        begun=len(old.standing) + 1,
        stale=0,
        refused=[],
        starter=old.starter,
        number=_STARTER_NUMBER,
        unread=old.unread,
        sizes=[len(message) for message in old.letters],
        states=old.states,
        standing=standing,
        ready=[_upgrade_event(event) for event in ready],
        results=[],
        later=[_upgrade_event(event) for event in later],
        finished=old.finished,
        down=old.down,
        traffic=old.traffic,
    )

    head = encode(snapshot)
    return b"".join([len(head).to_bytes(LENGTH_PREFIX_BYTES, "little"), head, *old.letters])


def _drop_stale_timers(events: list[EventV1], running: set[str]) -> list[EventV1]:
    """Return the events without the timers of programs that had ended, which 0.1.0 also stored."""
    return [event for event in events if event.code != TIMER or event.party in running]


def _upgrade_standing(old: StandingV1, *, number: int, saved: int, order: int) -> Standing:
    """Convert one running program.

    Args:
        old: the program as 0.1.0 stored it.
        number: its id.
        saved: the index of its last saved state in the message table; -1 if it has none.
        order: the tie-breaking counter of its pending timer; 0 if it has none.
    """
    return Standing(
        name=old.name,
        number=number,
        since=old.since,
        saved=saved,
        steps=[StoredStep(step.time, _STEP_KINDS[step.kind], step.sender, step.letter) for step in old.history],
        sent=[UNKNOWN_SEND] * old.sent,
        first=False,
        unread=old.inbox,
        waits="",
        order=order,
        timer=None if old.timer is None else (old.timer, order),
        outcome=old.outcome,
    )


def _upgrade_event(old: EventV1) -> Event:
    return Event(
        time=old.time,
        order=old.sequence,
        code=old.code,
        party=old.party,
        sender=old.sender,
        message=old.letter,
        restart=old.restart,
    )
