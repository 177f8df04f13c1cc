"""The sketches of the rows behind a node's exact queries and models. Those of released answers outlive their runs."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple, final

import msgspec

from hansa.deployment.store.database import Database
from hansa.deployment.store.rows import decode_value
from hansa.deployment.wire.row_sketches import RowSketch, RunSketches, make_digest


class EarlierSketch(NamedTuple):
    """A sketch with the first run that had it, and that run's dataset."""

    run: str
    data: str
    sketch: RowSketch


@final
class SketchTable:
    """The sketches of reviewed runs and of released answers, and the keys of what needs no further comparison."""

    def __init__(self, database: Database) -> None:
        self._db = database

    def keep_reviewed(self, run: str, sketches: RunSketches) -> None:
        """Store the sketches of a run that has released nothing from these rows yet."""
        self.forget(run)
        self._db.write("INSERT INTO reviewed_sketches VALUES (?, ?)", run, msgspec.msgpack.encode(sketches))

    def get_reviewed(self, run: str) -> RunSketches | None:
        """Return what :meth:`keep_reviewed` has stored."""
        rows = self._db.read("SELECT sketches FROM reviewed_sketches WHERE run = ?", run)
        return decode_value(rows[0][0], RunSketches, self._db.engine.name) if rows else None

    def forget(self, run: str) -> None:
        """Delete what :meth:`keep_reviewed` has stored."""
        self._db.write("DELETE FROM reviewed_sketches WHERE run = ?", run)

    def add_released(self, run: str, data: str, sketches: Iterable[RowSketch]) -> None:
        """Store sketches for good, each only once."""
        for sketch in sketches:
            self._db.write(
                "INSERT INTO released_sketches VALUES (?, ?, ?, ?, ?) ON CONFLICT DO NOTHING",
                make_digest(data, sketch),
                sketch.people,
                run,
                data,
                msgspec.msgpack.encode(sketch),
            )

    def list_released(self, people: int) -> list[EarlierSketch]:
        """Return the released sketches of exactly this many people."""
        rows = self._db.read("SELECT run, data, sketch FROM released_sketches WHERE people = ?", people)
        name = self._db.engine.name
        return [EarlierSketch(run, data, decode_value(sketch, RowSketch, name)) for run, data, sketch in rows]

    def settle(self, keys: Iterable[str]) -> None:
        """Record keys for :meth:`is_settled`."""
        for key in keys:
            self._db.write("INSERT INTO settled_comparisons VALUES (?) ON CONFLICT DO NOTHING", key)

    def is_settled(self, key: str) -> bool:
        """Return whether a key is that of a sketched run, an answered request, or a difference that the owner accepted."""
        return bool(self._db.read("SELECT 1 FROM settled_comparisons WHERE name = ?", key))
