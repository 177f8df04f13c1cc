"""Checkpoints of 0.1.0 (version 1): a checksum, an 8-byte length and a hash of the metrics log, then one snapshot frame."""

from __future__ import annotations

from typing import Final

from hansa._compat.frames import upgrade_frame
from hansa._compat.messages import EventV1, SnapshotV1, StandingV1
from hansa.core.message import Frame, decode, encode
from hansa.core.replay import Kind
from hansa.simulation.engine.checkpoint import LENGTH_PREFIX_BYTES, Event, Snapshot, Standing, StoredStep
from hansa.simulation.engine.journal import UNKNOWN_SEND
from hansa.simulation.engine.runtime import TIMER

_KINDS: Final[dict[str, Kind]] = {"letter": "took", "woken": "woke", "expired": "expired", "computed": "computed"}


def upgrade_snapshot(frame: Frame) -> bytes:
    """Return a ``hansa.snapshot/1`` frame in the form that :func:`hansa.simulation.engine.checkpoint.take` gives.

    Raises:
        MessageError: the frame is invalid.
    """
    old = decode(upgrade_frame(bytes(frame)), SnapshotV1)
    running = {party.name for party in old.standing}

    # 0.1.0 also stored the timers of programs that had ended.
    ready, later = ([e for e in events if e.code != TIMER or e.party in running] for events in (old.ready, old.later))
    timers = {event.party: event.sequence for event in (*ready, *later) if event.code == TIMER}
    snapshot = Snapshot(
        digest=old.digest,
        clock=old.clock,
        sequence=old.sequence,
        order=old.sequence,  # 0.1.0 broke ties by the counter that also keys the faults
        begun=len(old.standing) + 1,
        stale=0,
        refused=[],
        starter=old.starter,
        number=1,
        unread=old.unread,
        sizes=[len(letter) for letter in old.letters],
        states=old.states,
        standing=[
            _standing(one, number, old.states.get(one.name, -1), timers.get(one.name, 0))
            for number, one in enumerate(old.standing, 2)
        ],
        ready=[_event(event) for event in ready],
        results=[],
        later=[_event(event) for event in later],
        finished=old.finished,
        down=old.down,
        traffic=old.traffic,
    )
    head = encode(snapshot)

    return b"".join([len(head).to_bytes(LENGTH_PREFIX_BYTES, "little"), head, *old.letters])


def _standing(old: StandingV1, number: int, saved: int, order: int) -> Standing:
    return Standing(
        name=old.name,
        number=number,
        since=old.since,
        saved=saved,
        steps=[StoredStep(step.time, _KINDS[step.kind], step.sender, step.letter) for step in old.history],
        sent=[UNKNOWN_SEND] * old.sent,
        first=False,
        unread=old.inbox,
        waits="",
        order=order,
        timer=None if old.timer is None else (old.timer, order),
        outcome=old.outcome,
    )


def _event(old: EventV1) -> Event:
    return Event(old.time, old.sequence, old.code, old.party, old.sender, old.letter, old.restart)
