"""Infrastructure shared by all run states: the run table, events and their subscribers, control messages and timers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import final

from hansa.core.message import decode
from hansa.core.protocol import Progress
from hansa.deployment.process.logs import Log
from hansa.deployment.store import BundleTable, Database, Mailbox, Record, RunTable, Seat
from hansa.deployment.store.tables.attempts import AttemptTable
from hansa.deployment.store.tables.data_versions import DataVersionTable
from hansa.deployment.store.tables.result_holds import HoldTable
from hansa.deployment.wire import packets
from hansa.deployment.wire.api import Event, Submit
from hansa.deployment.wire.data_shape import DataShape
from hansa.deployment.wire.events import EventCode, ReasonGiven
from hansa.deployment.wire.packets import Absences, End, Offer, RequestSurvey, Standby, Start
from hansa.deployment.wire.releases import MAX_REASON_CHARS
from hansa.deployment.wire.worker_messages import Described


@final
@dataclass(frozen=True)
class Ending:
    """A run's terminal status ("completed", "failed" or "stopped") and its cause.

    ``party`` and ``round`` locate the cause, if set. Metrics count a failure under its ``kind``, one of
    :data:`~hansa.deployment.process.metrics.FAILURES`.
    """

    status: str
    cause: str = ""
    party: str = ""
    remedy: str = ""
    round: int | None = None
    kind: str = ""


def failed(kind: str, cause: str, party: str = "", remedy: str = "", round: int | None = None) -> Ending:
    """Return an :class:`Ending` with the status "failed"."""
    return Ending("failed", cause, party, remedy, round, kind)


@final
class RunEvents:
    """A hub's runs and their events.

    Args:
        database, mailbox: store the state.
        log: receives the events.
        clock: returns the POSIX time.
    """

    def __init__(self, database: Database, mailbox: Mailbox, log: Log, clock: Callable[[], float]) -> None:
        self.table = RunTable(database, mailbox)
        self.bundles = BundleTable(database)
        self.data_versions = DataVersionTable(database)
        self.attempts = AttemptTable(database)
        self.holds = HoldTable(database)
        self.log = log
        self.clock = clock
        self._db = database
        self._mailbox = mailbox
        self._wakeups: dict[str, asyncio.Event] = {}
        self._timers: dict[str, asyncio.TimerHandle] = {}

    def get(self, run: str) -> Record:
        """Return an existing run."""
        record = self.table.get(run)
        assert record is not None
        return record

    def news(self, run: str) -> asyncio.Event:
        """Return an ``asyncio.Event`` that is set on the run's next event. Waiters then read it from the table."""
        return self._wakeups.setdefault(run, asyncio.Event())

    def record(
        self, run: str, code: EventCode, *, party: str = "", round: int | None = None, time: float | None = None
    ) -> None:
        """Record an event of a run, which happens now unless it has a ``time``, and wake the run's readers."""
        self._publish(self.table.add_event(time or self.clock(), run, code.kind, str(code), party, round, code=code))

    def record_reason(self, run: str, node: str, reason: str) -> None:
        """Record an owner's reason for the submitter, if there is one; see :mod:`.owner_reasons`."""
        if reason:
            self.record(run, ReasonGiven(node, reason[:MAX_REASON_CHARS]))

    def record_round(self, run: str, party: str, progress: Progress, frame: bytes, pace: bytes | None) -> None:
        """Record a party's report on a round, given decoded and as its ``frame``, and wake the run's readers."""
        self._publish(
            self.table.add_event(self.clock(), run, "round", progress.note, party, progress.round, frame, pace)
        )

    def _publish(self, event: Event) -> None:
        news = self._wakeups.pop(event.run, None)
        if news is not None:
            self._db.after_commit(news.set)

        if event.kind != ReasonGiven.kind:
            text = event.text or None
            self.log.info(event.kind, run=event.run, party=event.party or None, round=event.round, text=text)

    def send(
        self,
        machine: str,
        message: Offer
        | Start
        | End
        | Standby
        | RequestSurvey
        | Absences
        | packets.PauseClocks
        | packets.PauseState
        | packets.RoundEnded,
    ) -> None:
        """Send a control message to a node."""
        self._mailbox.put_control(machine, packets.control(message))

    def withdraw(self, machine: str, run: str) -> None:
        """Withdraw the queued ``Offer``, ``RequestSurvey`` and ``Start`` of a run that is over for a machine.

        ``End`` stays queued, because the machine may already have received the earlier messages.
        """
        kinds = (Offer, RequestSurvey, Start)

        def stale(frame: bytes) -> bool:
            message = decode(frame, kinds, packets.MAX_PACKET)
            return isinstance(message, kinds) and message.run == run

        self._mailbox.withdraw(machine, [kind.tag for kind in kinds], stale)

    def forget(self, run: str) -> None:
        """Delete a finished run, and wake its readers."""
        self.unschedule(run)
        self.table.forget(run)
        self.bundles.forget(run)
        self.data_versions.forget(run)
        self.holds.forget(run)
        news = self._wakeups.pop(run, None)
        if news is not None:
            self._db.after_commit(news.set)

    def epoch(self, machine: str) -> str:
        """Return the epoch of a node's last connection, or an empty string if it never connected."""
        return self._mailbox.epoch_of(machine)

    def schedule(self, run: str, seconds: float, action: Callable[[str], None]) -> None:
        """Call ``action(run)`` after ``seconds``, replacing the run's previous timer."""
        self.unschedule(run)
        self._timers[run] = asyncio.get_running_loop().call_later(seconds, action, run)

    def unschedule(self, run: str) -> None:
        """Cancel a run's timer."""
        timer = self._timers.pop(run, None)
        if timer is not None:
            timer.cancel()

    def close(self) -> None:
        """Cancel all timers."""
        for timer in self._timers.values():
            timer.cancel()


def request_of(record: Record) -> Submit:
    """Return the request with which a run was submitted."""
    return decode(record.request, Submit)


def shape_of(plan: Described, seats: Iterable[Seat]) -> DataShape | None:
    """Return the parties' common data shape, or None if several roles own data, each with its own shape."""
    if sum(role.owns for role in plan.roles.values()) > 1:
        return None
    return next((seat.shape.without_spelling() for seat in seats if seat.shape is not None), None)
