"""The write-ahead journal of a machine's programs, stored in the database.

A program is recovered by replaying it from its last checkpoint, with the logged result of each effect. Four tables hold
what that needs:

- ``states``: each party's last checkpoint.
- ``steps``: the result of each effect since then, such as a received message or a computed value.
- ``deliveries``: the received messages. One is ``taken`` once a step has consumed it, and is deleted at the next checkpoint.
- ``programs``: one row per party, with its progress:

  - ``live``: whether a program is under way, and ``ended``: the number of programs that have ended.
  - ``since`` and ``time``: the party's clock at the last truncation, and after the last step.
  - ``sent`` and ``trail``: the number of messages that it has sent since that truncation, and its running digest.
  - ``secret``: the secret that the program reported when it began.

A row whose body is a spool file *holds* that file through the mailbox, and must *release* it when the row is deleted.

:class:`hansa.deployment.worker.journal.Journal` is the reference for how a worker's messages become the setup of its
replacement. A message is durable before any message that depends on it leaves the machine. Steps and sends
stay in memory until their transaction commits, so those of a program that saves or ends before then are never written.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final, final

from msgspec.structs import astuple

from hansa.core.message import Message
from hansa.deployment.store.database import Database
from hansa.deployment.store.digests import INPUT_PREFIX, IS_PRETRAINED, compute_digest
from hansa.deployment.store.tables.mailbox import Mailbox
from hansa.deployment.wire.worker_messages import (
    Began,
    Body,
    Delivery,
    Dropped,
    Ended,
    Failed,
    Kept,
    Saved,
    Sent,
    Staged,
    Step,
    Stepped,
)

_NO_VALUE: Final = (None, None, None, "")
"""The columns ``tag``, ``size``, ``inline`` and ``blob`` of a step without a value."""


@final
@dataclass(slots=True)
class _Tail:
    """The part of a program's journal that is still in memory; :meth:`Journal._flush` writes it.

    Args:
        steps: the unwritten steps.
        sent: the number of unwritten sends.
        trail: the program's running digest after the last send.
    """

    steps: list[Step] = field(default_factory=list)
    sent: int = 0
    trail: bytes = b""


@final
class Journal:
    """The recovery records of one machine's programs, by run and party."""

    def __init__(self, database: Database, mailbox: Mailbox) -> None:
        self._db = database
        self._mailbox = mailbox
        self._tails: dict[tuple[str, str], _Tail] = {}
        self._stepless: set[tuple[str, str]] = set()  # programs known to have no rows in ``steps``
        self._staged: dict[tuple[str, str], Body] = {}  # in memory, since a replay reports them again

    def enter(self, run: str, party: str, role: str) -> None:
        """Create a party's journal for a run, unless it exists."""
        self._db.write(
            "INSERT INTO programs (run, party, role) VALUES (?, ?, ?) ON CONFLICT (run, party) DO NOTHING",
            run,
            party,
            role,
        )

    def received(self, run: str, party: str, sender: str, body: Body) -> Delivery:
        """Record a message until its program no longer needs it."""
        number = self._db.write(
            "INSERT INTO deliveries (run, party, sender, tag, size, inline, blob) VALUES (?, ?, ?, ?, ?, ?, ?)",
            run,
            party,
            sender,
            body.tag,
            body.size,
            body.inline,
            body.blob,
        )
        self._mailbox.hold(body)
        return Delivery(number, sender, body)

    def delivered(self, run: str, number: int) -> Body | None:
        """Return the body of a message that a program received; None if it is no longer kept."""
        rows = self._db.read("SELECT tag, size, inline, blob FROM deliveries WHERE number = ? AND run = ?", number, run)
        return Body(*rows[0]) if rows else None

    def record(self, run: str, party: str, message: Message) -> None:
        """Record a worker's report. The start of a program, a checkpoint and its end each truncate its journal."""
        if isinstance(message, Stepped):
            self._tail(run, party).steps.append(message.step)
            if message.step.value is not None:
                self._mailbox.hold(message.step.value)
        elif isinstance(message, Sent):
            tail = self._tail(run, party)
            tail.sent += 1
            tail.trail = message.trail
        elif isinstance(message, Kept):
            self._flush()  # the value belongs to the last step, whose row must exist
            self._store_value(run, party, message.value)
            self._db.write("UPDATE programs SET trail = ? WHERE run = ? AND party = ?", message.trail, run, party)
        elif isinstance(message, Dropped):
            self._delete_rows("deliveries", "number = ? AND run = ?", message.number, run)
        elif isinstance(message, Began):
            self._truncate(run, party, message.time, "live = 1, secret = ?", message.secret)
        elif isinstance(message, Saved):
            self._store_state(run, party, message.body)
            self._truncate(run, party, message.time, "live = 1")
        elif isinstance(message, Staged):
            self._unstage(run, party)
            self._mailbox.pin(message.body.blob)
            self._staged[run, party] = message.body
        elif isinstance(message, Ended | Failed):
            if message.saved is not None:
                self._store_state(run, party, message.saved)
            self._unstage(run, party)
            self._truncate(run, party, message.time, "live = 0, ended = ended + 1, secret = x''")

    def standing(self, run: str, party: str) -> dict[str, Any]:
        """Return a party's record as arguments of a :class:`~hansa.deployment.wire.worker_messages.Setup`."""
        self._flush()
        ((live, since, sent, time, secret, trail),) = self._db.read(
            "SELECT live, since, sent, time, secret, trail FROM programs WHERE run = ? AND party = ?", run, party
        )
        steps = self._db.read(
            "SELECT kind, time, delivery, tag, size, inline, blob FROM steps WHERE run = ? AND party = ? ORDER BY number",
            run,
            party,
        )
        deliveries = self._db.read(
            "SELECT number, sender, tag, size, inline, blob FROM deliveries WHERE run = ? AND party = ? ORDER BY number",
            run,
            party,
        )

        return {
            "saved": self._state(run, party),
            "live": bool(live),
            "since": since,
            "steps": [_decode_step(*row) for row in steps],
            "sent": sent,
            "deliveries": [Delivery(number, sender, Body(*body)) for number, sender, *body in deliveries],
            "time": time,
            "secret": secret,
            "trail": trail,
        }

    def last_state(self, run: str, party: str) -> tuple[str, Body] | None:
        """Return a party's role in a run and its last saved state, or None if it has none."""
        rows = self._db.read("SELECT role FROM programs WHERE run = ? AND party = ?", run, party)
        state = self._state(run, party)
        return (rows[0][0], state) if rows and state is not None else None

    def restore_state(self, run: str, party: str, role: str, state: Body) -> None:
        """Store the final state of a party in a completed run, for :meth:`last_state`."""
        self.enter(run, party, role)
        self._store_state(run, party, state)

    def give(self, run: str, name: str, file: Body) -> None:
        """Store an input model file under the plan's name for it, until the run completes or is deleted."""
        self._store_state(run, INPUT_PREFIX + name, file)

    def given(self, run: str, name: str) -> tuple[str, Body] | None:
        """Return an input model file like :meth:`last_state` does, with an empty role; None if it is not stored."""
        file = self._state(run, INPUT_PREFIX + name)
        return None if file is None else ("", file)

    def drop_given(self, run: str, name: str) -> None:
        """Delete one of a run's input files."""
        self._delete_rows("states", "run = ? AND party = ?", run, INPUT_PREFIX + name)

    def list_pretrained(self) -> list[tuple[str, str, Body]]:
        """Return the run, the digest and the archive of each pretrained checkpoint. These inputs outlast their run's end."""
        rows = self._db.read(f"SELECT run, party, tag, size, inline, blob FROM states WHERE {IS_PRETRAINED}")  # noqa: S608 - constant SQL
        return [(run, key.removeprefix(INPUT_PREFIX), Body(*body)) for run, key, *body in rows]

    def progress(self, run: str, party: str) -> tuple[float, int]:
        """Return a party's clock and its number of ended programs. One changes whenever it advances, so crash loops show."""
        self._flush()
        ((time, ended),) = self._db.read("SELECT time, ended FROM programs WHERE run = ? AND party = ?", run, party)
        return time, ended

    def rewind(self, run: str) -> None:
        """Delete a run's journal except for the saved states, from which the next attempt starts."""
        self._flush()
        for party in [party for other_run, party in self._staged if other_run == run]:
            self._store_state(run, party, self._staged[run, party])
            self._unstage(run, party)

        self._stepless = {(other_run, party) for other_run, party in self._stepless if other_run != run}
        self._delete_rows("deliveries", "run = ?", run)
        self._delete_rows("steps", "run = ?", run)
        self._db.write(
            "UPDATE programs SET live = 0, sent = 0, ended = 0, secret = x'', trail = x'' WHERE run = ?", run
        )

    def complete(self, run: str) -> None:
        """Delete a completed run's journal except for the saved states, which later runs may use as inputs."""
        self.rewind(run)
        # Delete the input model files, and then the parties that saved no state.
        is_model_file = f"run = ? AND substr(party, 1, ?) = ? AND NOT {IS_PRETRAINED}"
        self._delete_rows("states", is_model_file, run, len(INPUT_PREFIX), INPUT_PREFIX)
        self._db.write(
            "DELETE FROM programs WHERE run = ? AND party NOT IN (SELECT party FROM states WHERE run = ?)", run, run
        )

    def runs(self) -> list[str]:
        """Return the runs with a record."""
        return [run for (run,) in self._db.read("SELECT DISTINCT run FROM programs")]

    def forget(self, run: str) -> None:
        """Delete a run's journal, including the saved states."""
        self.rewind(run)
        self._delete_rows("states", "run = ?", run)
        self._db.write("DELETE FROM programs WHERE run = ?", run)

    def _unstage(self, run: str, party: str) -> None:
        """Release the state that a running program has staged, if there is one."""
        body = self._staged.pop((run, party), None)
        if body is not None:
            self._mailbox.unpin(body.blob)

    def _tail(self, run: str, party: str) -> _Tail:
        """Return a program's unwritten records, and arrange for them to be written with this transaction."""
        self._db.before_commit(self._flush)
        key = (run, party)
        if key not in self._tails:
            self._tails[key] = _Tail()
        return self._tails[key]

    def _flush(self) -> None:
        """Write the steps and sends that are still in memory."""
        db = self._db
        while self._tails:
            (run, party), tail = self._tails.popitem()
            for step in tail.steps:
                value = _NO_VALUE if step.value is None else astuple(step.value)
                db.write(
                    "INSERT INTO steps (run, party, kind, time, delivery, signature, tag, size, inline, blob)"
                    " VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
                    run,
                    party,
                    step.kind,
                    step.time,
                    step.delivery,
                    b"",  # no step has a signature, but the column requires a value
                    *value,
                )

            if tail.steps:
                self._stepless.discard((run, party))
                self._mark_taken(run, tail.steps)
                db.write("UPDATE programs SET time = ? WHERE run = ? AND party = ?", tail.steps[-1].time, run, party)

            if tail.sent:
                statement = "UPDATE programs SET sent = sent + ?, trail = ? WHERE run = ? AND party = ?"
                db.write(statement, tail.sent, tail.trail, run, party)

    def _mark_taken(self, run: str, steps: list[Step]) -> None:
        """Mark the deliveries that these steps have consumed, so that the next truncation deletes them."""
        for step in steps:
            if step.kind == "took":
                self._db.write("UPDATE deliveries SET taken = 1 WHERE number = ? AND run = ?", step.delivery, run)

    def _truncate(self, run: str, party: str, time: float, assignments: str, *values: Any) -> None:
        """Truncate the party's journal at a checkpoint or program boundary.

        ``assignments`` is SQL that sets further columns of its row in ``programs``, and ``values`` fill its placeholders.
        """
        self._db.write(
            f"UPDATE programs SET {assignments}, since = ?, time = ?, sent = 0, trail = x'' WHERE run = ? AND party = ?",  # noqa: S608 - constant SQL
            *values,
            time,
            time,
            run,
            party,
        )

        # Steps that are still in memory are never written, but they have consumed messages and hold blobs.
        unwritten_steps = self._tails.pop((run, party), _Tail()).steps
        self._mark_taken(run, unwritten_steps)
        for step in unwritten_steps:
            if step.value is not None:
                self._mailbox.release(step.value.blob)

        may_have_written_steps = (run, party) not in self._stepless
        if may_have_written_steps:
            self._delete_rows("steps", "run = ? AND party = ?", run, party)
            self._stepless.add((run, party))

        # Only a step consumes a delivery.
        if may_have_written_steps or unwritten_steps:
            self._delete_rows("deliveries", "run = ? AND party = ? AND taken = 1", run, party)

    def _store_value(self, run: str, party: str, value: Body) -> None:
        """Add a computed value to the row of the party's last step, which was logged without it."""
        self._mailbox.hold(value)
        self._db.write(
            "UPDATE steps SET tag = ?, size = ?, inline = ?, blob = ?"
            " WHERE number = (SELECT max(number) FROM steps WHERE run = ? AND party = ?)",
            value.tag,
            value.size,
            value.inline,
            value.blob,
            run,
            party,
        )

    def _delete_rows(self, table: str, where: str, *values: Any) -> None:
        """Delete the rows of a table that match an SQL condition, and release their spool files."""
        for (blob,) in self._db.read(f"SELECT blob FROM {table} WHERE blob <> '' AND {where}", *values):  # noqa: S608 - constant SQL
            self._mailbox.release(blob)
        self._db.write(f"DELETE FROM {table} WHERE {where}", *values)  # noqa: S608 - constant SQL

    def _state(self, run: str, party: str) -> Body | None:
        rows = self._db.read("SELECT tag, size, inline, blob FROM states WHERE run = ? AND party = ?", run, party)
        return Body(*rows[0]) if rows else None

    def _store_state(self, run: str, party: str, body: Body) -> None:
        """Replace a party's saved state. The new file is held before the old one is released, since they may be the same."""
        previous = self._state(run, party)
        self._mailbox.hold(body)
        self._db.write(
            "INSERT INTO states (run, party, tag, size, inline, blob, digest) VALUES (?, ?, ?, ?, ?, ?, ?)"
            " ON CONFLICT (run, party) DO UPDATE SET"
            " tag = excluded.tag, size = excluded.size, inline = excluded.inline, blob = excluded.blob,"
            " digest = excluded.digest",
            run,
            party,
            body.tag,
            body.size,
            body.inline,
            body.blob,
            compute_digest(body),
        )
        if previous is not None:
            self._mailbox.release(previous.blob)


def _decode_step(kind: Any, time: float, delivery: int, tag: str | None, *body: Any) -> Step:
    """Convert a row of ``steps``, in which the tag is NULL unless the step has a value."""
    value = None if tag is None else Body(tag, *body)
    return Step(kind, time, delivery, value)
