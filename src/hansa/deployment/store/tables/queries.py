"""The log of analytics queries that a node has answered. It outlives the runs, since a disclosure cannot be undone."""

from __future__ import annotations

from typing import final

import msgspec

from hansa.deployment.store.database import Database
from hansa.deployment.store.rows import decode_value
from hansa.deployment.wire.plan_summary import Answered, Differencing


@final
class QuestionTable:
    """A record without a question for each query that counts, and a full one for each set of parties that answered it."""

    def __init__(self, database: Database) -> None:
        self._db = database

    def add(self, run: str, data: str, answered: Answered) -> None:
        """Record a run's query on ``data``. Idempotent for the same set of parties."""
        self._db.write(
            "INSERT INTO questions (run, data, answered) VALUES (?, ?, ?) ON CONFLICT DO NOTHING",
            run,
            data,
            msgspec.msgpack.encode(answered),
        )

    def about(self, data: str) -> list[tuple[str, Answered]]:
        """Return the (run, query) pairs for ``data``, oldest first."""
        rows = self._db.read("SELECT run, answered FROM questions WHERE data = ? ORDER BY rowid", data)
        return [(str(run), self._decode(answered)) for run, answered in rows]

    def list_after(self, data: str, position: int) -> list[tuple[int, str, Answered]]:
        """Return the number, run and query of the records for ``data`` with a number above ``position``, oldest first."""
        statement = "SELECT rowid, run, answered FROM questions WHERE data = ? AND rowid > ? ORDER BY rowid"
        rows = self._db.read(statement, data, position)
        return [(int(number), str(run), self._decode(answered)) for number, run, answered in rows]

    def all(self) -> list[tuple[str, str, Answered]]:
        """Return the run, the dataset and the query of every record, oldest first."""
        rows = self._db.read("SELECT run, data, answered FROM questions ORDER BY rowid")
        return [(str(run), str(data), self._decode(answered)) for run, data, answered in rows]

    def list_of_run(self, run: str) -> list[Answered]:
        """Return the records of one run."""
        return [
            self._decode(answered) for (answered,) in self._db.read("SELECT answered FROM questions WHERE run = ?", run)
        ]

    def repair(self, run: str, data: str) -> None:
        """Overwrite the dataset of a run's records, one of which is damaged."""
        self._db.write("UPDATE questions SET data = ? WHERE run = ?", data, run)

    def keep_request(self, run: str, attempt: int, finding: Differencing) -> None:
        """Store what an offered query would reveal by differencing, for the owner to decide on."""
        self.clear_request(run)
        encoded = msgspec.msgpack.encode(finding)
        self._db.write("INSERT INTO differencing_requests VALUES (?, ?, ?)", run, attempt, encoded)

    def get_request(self, run: str, attempt: int) -> Differencing | None:
        """Return what :meth:`keep_request` has stored for an attempt at a run."""
        rows = self._db.read("SELECT finding FROM differencing_requests WHERE run = ? AND attempt = ?", run, attempt)
        return decode_value(rows[0][0], Differencing, self._db.engine.name) if rows else None

    def clear_request(self, run: str) -> None:
        """Delete a run's request, if it has one."""
        self._db.write("DELETE FROM differencing_requests WHERE run = ?", run)

    def _decode(self, answered: bytes) -> Answered:
        return decode_value(answered, Answered, self._db.engine.name)
