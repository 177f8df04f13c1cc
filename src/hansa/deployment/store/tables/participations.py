"""The hub's list of the runs that have used each node's data. It outlives the runs, as the node's own ledger does."""

from __future__ import annotations

from typing import Final, final

from hansa.deployment.store.database import Database
from hansa.deployment.wire.charges import Charge, Participation, encode_charge

_PAGE_ENTRIES: Final = 200


@final
class ParticipationTable:
    """What each attempt at a run costs each of its nodes."""

    def __init__(self, database: Database) -> None:
        self._db = database

    def add(self, node: str, run: str, attempt: int, charge: Charge) -> None:
        """Append an attempt to a node's list."""
        self._db.write(
            "INSERT INTO participations (node, run, attempt, charge) VALUES (?, ?, ?, ?)",
            node,
            run,
            attempt,
            encode_charge(charge),
        )

    def list_after(self, node: str, number: int) -> list[Participation]:
        """Return the first entries of a node's list that follow the one with this number."""
        rows = self._db.read(
            "SELECT p.number, p.run, p.attempt, p.charge, r.ended FROM participations p LEFT JOIN runs r ON r.run = p.run"
            " WHERE p.node = ? AND p.number > ? ORDER BY p.number LIMIT ?",
            node,
            number,
            _PAGE_ENTRIES,
        )
        return [Participation(*row) for row in rows]
