"""The holds on runs' results. A hub stores those of all nodes, and a node those that its acceptances announced."""

from __future__ import annotations

from typing import final

from hansa.deployment.store.database import Database
from hansa.deployment.wire.releases import Hold


@final
class HoldTable:
    """The holds, by run and node."""

    def __init__(self, database: Database) -> None:
        self._db = database

    def put(self, run: str, hold: Hold) -> None:
        """Store a node's hold on a run, replacing its previous state."""
        self._db.write(
            "INSERT INTO result_holds VALUES (?, ?, ?, ?) ON CONFLICT (run, node) DO UPDATE SET"
            " state = excluded.state, reason = excluded.reason",
            run,
            hold.node,
            hold.state,
            hold.reason,
        )

    def of(self, run: str) -> tuple[Hold, ...]:
        """Return a run's holds, sorted by node."""
        rows = self._db.read("SELECT node, state, reason FROM result_holds WHERE run = ? ORDER BY node", run)
        return tuple(Hold(*row) for row in rows)

    def list_unreleased(self, node: str) -> list[tuple[str, Hold]]:
        """Return the hub's completed runs that a node has not released, each with its hold, the oldest first."""
        rows = self._db.read(
            "SELECT runs.run, state, reason FROM result_holds JOIN runs ON runs.run = result_holds.run"
            " WHERE node = ? AND state != 'released' AND status = 'completed' ORDER BY ended, runs.run",
            node,
        )
        return [(run, Hold(node, state, reason)) for run, state, reason in rows]

    def forget(self, run: str) -> None:
        """Delete a run's holds."""
        self._db.write("DELETE FROM result_holds WHERE run = ?", run)
