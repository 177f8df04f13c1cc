"""The hub's runs: their plans, their parties, and their events.

:class:`RunTable` covers four tables. ``runs`` has a :class:`Record` for each run. ``seats`` has a :class:`Seat` for each
of its participants, that is, for each party together with the machine that hosts it. ``events`` is the run's log, and
``traffic`` counts its messages by tag.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Final, final

import msgspec

from hansa.core.codes import Code, decode_code, encode_code
from hansa.core.message import decode, encode
from hansa.deployment.store.database import Database
from hansa.deployment.store.digests import compute_digest
from hansa.deployment.store.tables.mailbox import Mailbox
from hansa.deployment.wire.api import Event
from hansa.deployment.wire.data_shape import DataShape
from hansa.deployment.wire.reasons import ANSWER_CODES
from hansa.deployment.wire.worker_messages import Body, Described

ACTIVE: Final = ("joining", "running")
"""The states in which a run occupies machines."""
TERMINAL: Final = ("completed", "stopped", "failed")
"""The terminal states, which only ``resume`` leaves."""
MAX_PAGE_BYTES: Final = 1 << 20
"""Maximum bytes per page of events. A single larger event is still returned."""
_CACHED_RUNS: Final = 16
"""The number of runs whose seats are cached."""
_COLUMNS: Final = (
    "run, name, owner_kind, owner, described, request, status, cause, party, remedy, round, created, started, ended, attempt,"
    " anew, tag, size, inline, blob"
)
"""The columns of ``runs`` that make a :class:`Record`. The last four hold the body of the result."""


@final
@dataclass(frozen=True)
class Record:
    """The hub's record of a run.

    Args:
        run: the run ID, 16 hexadecimal digits.
        name: the display name.
        owner: the submitter's kind and name.
        described: the description of the plan.
        request: the encoded :class:`~hansa.deployment.wire.api.Submit` that created the run.
        status: "queued", one of :data:`ACTIVE`, or one of :data:`TERMINAL`.
        cause, party, remedy: why the run ended, the party concerned, and a hint.
        round: the last reported round.
        queued: when it was submitted or last resumed, in POSIX seconds. Its column is ``created``.
        started, ended: POSIX seconds.
        attempt: starts at 1 and increases with each resume.
        anew: whether the run must restart as a new run, because its saved state is lost or cannot be used.
        result: the server's result, if the hub has it.
    """

    run: str
    name: str
    owner: tuple[str, str]
    described: Described
    request: bytes
    status: str
    cause: str
    party: str
    remedy: str
    round: int | None
    queued: float
    started: float | None
    ended: float | None
    attempt: int
    anew: bool
    result: Body | None


SUCCEEDED: Final = 1
"""The ``Seat.finished`` value of a self-starting party whose program has ended with a result."""
FAILED: Final = 2
"""The ``Seat.finished`` value of a party whose program has failed permanently."""
LEFT: Final = 3
"""The ``Seat.finished`` value of a party that has left the run permanently: it was revoked or lost its state."""


@final
@dataclass(frozen=True)
class Seat:
    """A run's participant, its host machine, and that machine's answer to the offer.

    Args:
        party, host: the party's name in the run, and the name of its machine.
        answer, reason: the machine's answer to the offer, and why; empty until it has answered.
        address: where other nodes can dial the machine, or empty.
        shape: the machine's self-reported data shape.
        finished: :data:`SUCCEEDED`, :data:`FAILED` or :data:`LEFT`; 0 while none of these applies.
        code: the code of ``reason``, if it has one.
    """

    party: str
    host: str
    answer: str
    reason: str
    address: str
    shape: DataShape | None
    finished: int
    code: Code | None = field(default=None, kw_only=True)


@final
class Pause(msgspec.Struct, frozen=True):
    """The pauses of a run's current attempt. Times are POSIX seconds.

    Args:
        since: when the current pause began; None if the run is not paused.
        earlier_seconds: the length of the pauses that are over.
        awaited: the offline nodes that the run needs, each with the time since which it does.
        reported: the nodes that an event of this pause has named.
        capacities: if the run is suspended, how many runs each of its nodes held then, including this one.
    """

    since: float | None = None
    earlier_seconds: float = 0.0
    awaited: dict[str, float] = {}
    reported: tuple[str, ...] = ()
    capacities: dict[str, int] = {}

    @property
    def is_suspended(self) -> bool:
        """Whether the run has given up its slots."""
        return bool(self.capacities)


@final
class RunTable:
    """Runs, their seats and their events."""

    def __init__(self, database: Database, mailbox: Mailbox) -> None:
        self._db = database
        self._mailbox = mailbox
        self._traffic: dict[tuple[str, str], tuple[int, int]] = {}  # unwritten (messages, bytes) by run and tag

        # A cache by run and party. Each answer to an offer needs all seats, so reading them every time would be quadratic.
        self._seats: dict[str, dict[str, Seat]] = {}

    def add(
        self, run: str, name: str, owner: tuple[str, str], described: Described, request: bytes, now: float
    ) -> None:
        """Add a run to the queue."""
        self._db.write(
            "INSERT INTO runs (run, name, owner_kind, owner, described, request, status, created)"
            " VALUES (?, ?, ?, ?, ?, ?, 'queued', ?)",
            run,
            name,
            *owner,
            encode(described),
            request,
            now,
        )

    def get(self, run: str) -> Record | None:
        """Return the run called ``run``."""
        records = self._select("WHERE run = ?", run)
        return records[0] if records else None

    def find_submission_time(self, record: Record) -> float:
        """Return when a run was submitted. That is the time of its first event, which a resume does not change."""
        if record.attempt == 1:
            return record.queued

        rows = self._db.read("SELECT time FROM events WHERE run = ? ORDER BY number LIMIT 1", record.run)
        return float(rows[0][0]) if rows else record.queued

    def all(self, statuses: Sequence[str] = ()) -> list[Record]:
        """Return all runs, or those in one of ``statuses``, the oldest first."""
        if not statuses:
            return self._select("ORDER BY created, run")

        placeholders = ", ".join("?" for _ in statuses)
        return self._select(f"WHERE status IN ({placeholders}) ORDER BY created, run", *statuses)

    def heads(
        self, host: str, before: tuple[float, str] | None = None, begins: str = ""
    ) -> list[tuple[str, tuple[str, str], bool]]:
        """Return (run ID, owner, whether ``host`` participates) for each run, newest first.

        Args:
            host: the machine.
            before: a pagination cursor (:attr:`Record.queued`, run ID); only runs after it in this order are returned.
            begins: a run ID prefix to filter by.
        """
        cursor_time, cursor_run = before if before is not None else (math.inf, "")

        # As a range, a prefix is found in the primary key. A whole list is faster in the index that has its order.
        prefix_filter = " AND run BETWEEN ? AND ?" if begins else ""
        bounds = (begins, f"{begins}~") if begins else ()
        rows = self._db.read(
            "SELECT run, owner_kind, owner, EXISTS (SELECT 1 FROM seats WHERE seats.run = runs.run AND host = ?) FROM runs"  # noqa: S608
            f" WHERE (created < ? OR (created = ? AND run < ?)){prefix_filter} ORDER BY created DESC, run DESC",
            host,
            cursor_time,
            cursor_time,
            cursor_run,
            *bounds,
        )
        return [(run, (kind, owner), bool(takes_part)) for run, kind, owner, takes_part in rows]

    def set(self, run: str, **values: Any) -> None:
        """Set columns of a run."""
        names = ", ".join(f"{name} = ?" for name in values)
        self._db.write(f"UPDATE runs SET {names} WHERE run = ?", *values.values(), run)  # noqa: S608 - our own names

    def get_pause(self, run: str) -> Pause:
        """Return the pauses of a run's current attempt."""
        ((stored,),) = self._db.read("SELECT pause FROM runs WHERE run = ?", run)
        return Pause() if stored is None else msgspec.json.decode(stored, type=Pause)

    def keep_pause(self, run: str, pause: Pause) -> None:
        """Store the pauses of a run's current attempt."""
        self.set(run, pause=msgspec.json.encode(pause))

    def keep_result(self, run: str, body: Body) -> None:
        """Store the server's result, replacing that of an earlier attempt."""
        previous = self.get(run)
        self._mailbox.hold(body)
        if previous is not None and previous.result is not None:  # of an earlier attempt
            self._mailbox.release(previous.result.blob)
        self.set(run, tag=body.tag, size=body.size, inline=body.inline, blob=body.blob, digest=compute_digest(body))

    def ended_before(self, until: float) -> Iterator[Record]:
        """Yield the runs that had ended by ``until``, in order of end time. Each is read only when it is needed."""
        placeholders = ", ".join("?" for _ in TERMINAL)
        statement = f"SELECT run FROM runs WHERE ended <= ? AND status IN ({placeholders}) ORDER BY ended, run"  # noqa: S608
        for (run,) in self._db.read(statement, until, *TERMINAL):
            yield from self._select("WHERE run = ?", run)

    def forget(self, run: str) -> None:
        """Delete a run with its participants, events and result."""
        for (blob,) in self._db.read("SELECT blob FROM runs WHERE run = ?", run):
            self._mailbox.release(blob)

        self._flush_traffic()
        self._seats.pop(run, None)
        for table in ("events", "seats", "attempts", "run_schemas", "traffic", "commitments", "runs"):
            self._db.write(f"DELETE FROM {table} WHERE run = ?", run)  # noqa: S608 - our own names

    def add_seat(self, run: str, party: str, host: str) -> None:
        """Add a party to a run."""
        self._db.write("INSERT INTO seats (run, party, host) VALUES (?, ?, ?)", run, party, host)
        self._seats.pop(run, None)

    def list_hosts_of_incomplete_runs(self) -> frozenset[str]:
        """Return the machines that are invited to a run which is under way or could be resumed."""
        rows = self._db.read(
            "SELECT DISTINCT host FROM seats JOIN runs ON runs.run = seats.run WHERE runs.status != 'completed'"
        )
        return frozenset(host for (host,) in rows)

    def remove_seats(self, run: str) -> None:
        """Remove all parties of a run, before its next attempt invites others."""
        self._db.write("DELETE FROM seats WHERE run = ?", run)
        self._seats.pop(run, None)

    def seats(self, run: str) -> list[Seat]:
        """Return a run's participants, in invitation order."""
        # Removing and reinserting the run keeps the cache in the order of use.
        seats = self._seats.pop(run, None) or self._read_seats("run = ?", run)
        if len(self._seats) >= _CACHED_RUNS:
            del self._seats[next(iter(self._seats))]  # the least recently used
        self._seats[run] = seats
        return list(seats.values())

    def _read_seats(self, condition: str, *values: str) -> dict[str, Seat]:
        """Return the seats that match an SQL condition, by party, in invitation order."""
        columns = "party, host, answer, reason, address, shape, finished, detail"
        rows = self._db.read(f"SELECT {columns} FROM seats WHERE {condition} ORDER BY rowid", *values)  # noqa: S608 - constant SQL
        return {row[0]: _decode_seat(*row) for row in rows}

    def _update_seats(self, run: str, column: str, key: str, **values: Any) -> None:
        """Set columns of the run's seats whose ``column`` equals ``key``."""
        names = ", ".join(f"{name} = ?" for name in values)
        condition = f"run = ? AND {column} = ?"
        self._db.write(f"UPDATE seats SET {names} WHERE {condition}", *values.values(), run, key)  # noqa: S608 - our own names
        if run in self._seats:
            self._seats[run].update(self._read_seats(condition, run, key))

    def set_answer(
        self,
        run: str,
        host: str,
        answer: str,
        reason: str,
        address: str = "",
        shape: DataShape | None = None,
        *,
        code: Code | None = None,
    ) -> None:
        """Store a machine's answer for all its parties; ``code`` is that of the reason."""
        shape_json = None if shape is None else msgspec.json.encode(shape)
        self._update_seats(
            run, "host", host, answer=answer, reason=reason, address=address, shape=shape_json, detail=encode_code(code)
        )

    def set_shape(self, run: str, host: str, shape: DataShape) -> None:
        """Replace the data shape that a machine reported by the one that its data has in the run."""
        self._update_seats(run, "host", host, shape=msgspec.json.encode(shape))

    def set_reason(self, run: str, host: str, reason: str, *, code: Code | None = None) -> None:
        """Replace the reason of a machine's answer, keeping its address and data shape."""
        self._update_seats(run, "host", host, reason=reason, detail=encode_code(code))

    def set_finished(self, run: str, party: str, how: int) -> None:
        """Record how a party finished: :data:`SUCCEEDED`, :data:`FAILED` or :data:`LEFT`."""
        self._update_seats(run, "party", party, finished=how)

    def count_message(self, run: str, tag: str, size: int) -> None:
        """Count a message of a run that passes the hub. The counts are added up in memory, and written at the commit."""
        self._db.before_commit(self._flush_traffic)
        messages, total = self._traffic.get((run, tag), (0, 0))
        self._traffic[run, tag] = messages + 1, total + size

    def _flush_traffic(self) -> None:
        """Add the counts that are held in memory to the ``traffic`` table."""
        while self._traffic:
            key, counts = self._traffic.popitem()
            self._db.write(
                "INSERT INTO traffic VALUES (?, ?, ?, ?) ON CONFLICT (run, tag)"
                " DO UPDATE SET messages = traffic.messages + excluded.messages, bytes = traffic.bytes + excluded.bytes",
                *key,
                *counts,
            )

    def traffic(self, run: str) -> dict[str, tuple[int, int]]:
        """Return the message count and bytes that passed through the hub for a run, by tag."""
        self._flush_traffic()
        rows = self._db.read("SELECT tag, messages, bytes FROM traffic WHERE run = ? ORDER BY tag", run)
        return {tag: (messages, size) for tag, messages, size in rows}

    def clear_answers(self, run: str) -> None:
        """Remove all answers, so that the parties can be asked again."""
        self._db.write("UPDATE seats SET answer = '', reason = '', detail = NULL, finished = 0 WHERE run = ?", run)
        self._seats.pop(run, None)

    def add_event(
        self,
        now: float,
        run: str,
        kind: str,
        text: str,
        party: str = "",
        round: int | None = None,
        progress: bytes | None = None,
        pace: bytes | None = None,
        *,
        code: Code | None = None,
    ) -> Event:
        """Add an event to a run and return it; ``code`` is that of the text."""
        detail = encode_code(code)
        number = self._db.write(
            "INSERT INTO events (time, run, kind, party, round, text, data, pace, detail)"
            " VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
            now,
            run,
            kind,
            party,
            round,
            text,
            progress,
            pace,
            detail,
        )
        return Event(number, now, run, kind, party, round, text, progress, pace, detail)

    def events(self, run: str, after: int = 0, limit: int = 1000, kind: str = "") -> list[Event]:
        """Return one page of a run's events numbered above ``after``, oldest first, capped at :data:`MAX_PAGE_BYTES` bytes."""
        clause = "FROM events WHERE run = ? AND number > ? AND (? = '' OR kind = ?)"  # an empty kind matches all
        clause_values = (run, after, kind, kind)

        # The sizes are read first, so that events beyond the page are never loaded.
        sizes = self._db.read(
            f"SELECT number, LENGTH(text) + COALESCE(LENGTH(data), 0) + COALESCE(LENGTH(detail), 0) {clause}"
            " ORDER BY number LIMIT ?",
            *clause_values,
            limit,
        )

        last = _find_end_of_page(sizes, after)
        rows = self._db.read(
            f"SELECT number, time, run, kind, party, round, text, data, pace, detail {clause}"
            " AND number <= ? ORDER BY number",
            *clause_values,
            last,
        )
        return [Event(*row) for row in rows]

    def sent_since(self, run: str, since: float) -> dict[str, tuple[int, int]]:
        """Return each party's message count and bytes since ``since``, computed from the run's events."""
        rows = self._db.read(
            "SELECT party, COUNT(*), SUM(COALESCE(LENGTH(data), LENGTH(text))) FROM events"
            " WHERE run = ? AND time >= ? AND kind IN ('round', 'trouble', 'refused') GROUP BY party",
            run,
            since,
        )
        return {party: (messages, size) for party, messages, size in rows}

    def count_by_status(self) -> dict[str, int]:
        """Return the number of runs in each state."""
        return dict(self._db.read("SELECT status, COUNT(*) FROM runs GROUP BY status"))

    def count_unfinished(self, owner: tuple[str, str]) -> int:
        """Return how many runs of this owner have not ended."""
        unfinished = ("queued", *ACTIVE)
        placeholders = ", ".join("?" for _ in unfinished)
        statement = f"SELECT COUNT(*) FROM runs WHERE owner_kind = ? AND owner = ? AND status IN ({placeholders})"  # noqa: S608
        return int(self._db.read(statement, *owner, *unfinished)[0][0])

    def _select(self, where: str, *values: Any) -> list[Record]:
        """Return the runs that the SQL after ``FROM runs`` selects."""
        rows = self._db.read(f"SELECT {_COLUMNS} FROM runs {where}", *values)  # noqa: S608 - constant SQL
        return [_decode_record(*row) for row in rows]


def _find_end_of_page(sizes: Sequence[tuple[int, int]], after: int) -> int:
    """Return the number of a page's last event, given each next event's number and size; ``after`` if there is none."""
    last = after
    page_bytes = 0
    for number, size in sizes:
        page_bytes += size
        is_first = last == after
        if page_bytes > MAX_PAGE_BYTES and not is_first:
            break
        last = number
    return last


@lru_cache(maxsize=16)
def decode_description(frame: bytes) -> Described:
    """Decode a plan's description. Cached, because a hub or node reads a run's record several times per round."""
    return decode(frame, Described, own=True)


def _decode_seat(
    party: str,
    host: str,
    answer: str,
    reason: str,
    address: str,
    shape: bytes | None,
    finished: int,
    detail: bytes | None,
) -> Seat:
    decoded = None if shape is None else msgspec.json.decode(shape, type=DataShape)
    code = decode_code(detail or b"", ANSWER_CODES)
    return Seat(party, host, answer, reason, address, decoded, finished, code=code)


def _decode_record(run: str, name: str, kind: str, owner: str, *rest: Any) -> Record:
    """Build a record from a row with the columns ``_COLUMNS``."""
    described, request, status, cause, party, remedy, round, queued, started, ended, attempt, anew, *body = rest
    tag, size, inline, blob = body
    result = Body(tag=tag, size=size, inline=inline, blob=blob) if tag else None

    return Record(
        run=run,
        name=name,
        owner=(kind, owner),
        described=decode_description(bytes(described)),
        request=request,
        status=status,
        cause=cause,
        party=party,
        remedy=remedy,
        round=round,
        queued=queued,
        started=started,
        ended=ended,
        attempt=attempt,
        anew=bool(anew),
        result=result,
    )
