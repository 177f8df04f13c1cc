"""The log of analytics queries that a node has answered. It outlives the runs, since a disclosure cannot be undone."""

from __future__ import annotations

from typing import final

import msgspec

from hansa.deployment.store.database import Database
from hansa.deployment.wire.plan_summary import Answered


@final
class QuestionTable:
    """Answered queries: one per run, plus one for each later attempt with a different set of parties."""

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
        return [(str(run), msgspec.msgpack.decode(answered, type=Answered)) for run, answered in rows]
