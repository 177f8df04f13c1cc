"""The approvals that a node's owner has given to plans' definitions."""

from __future__ import annotations

from typing import Final, final

import msgspec

from hansa.deployment.store.database import Database
from hansa.deployment.store.rows import decode_value
from hansa.deployment.wire.definitions import DefinitionApproval

_ALL_RUNS: Final = ""
"""The value of the column ``run``. Every approval is *standing*: it holds until the owner revokes it."""


@final
class DefinitionTable:
    """The approvals of definitions."""

    def __init__(self, database: Database) -> None:
        self._db = database

    def put(self, approval: DefinitionApproval) -> None:
        """Store a standing approval, in place of any earlier one with the same scope."""
        self._db.write(
            "INSERT INTO approved_definitions VALUES (?, ?, ?, ?) ON CONFLICT (data, digest, run) DO UPDATE SET"
            " approval = excluded.approval",
            approval.data,
            approval.definitions.digest,
            _ALL_RUNS,
            msgspec.msgpack.encode(approval),
        )

    def get_standing(self, data: str, digest: str) -> DefinitionApproval | None:
        """Return the standing approval of some definitions for a dataset, if there is one."""
        statement = "SELECT approval FROM approved_definitions WHERE data = ? AND digest = ? AND run = ?"
        rows = self._db.read(statement, data, digest, _ALL_RUNS)
        return decode_value(rows[0][0], DefinitionApproval, self._db.engine.name) if rows else None

    def list_standing(self) -> list[DefinitionApproval]:
        """Return the standing approvals, by dataset and digest."""
        rows = self._db.read("SELECT approval FROM approved_definitions WHERE run = ? ORDER BY data, digest", _ALL_RUNS)
        return [decode_value(encoded, DefinitionApproval, self._db.engine.name) for (encoded,) in rows]

    def revoke(self, data: str, digest: str) -> None:
        """Delete the approval of some definitions for a dataset."""
        self._db.write("DELETE FROM approved_definitions WHERE data = ? AND digest = ?", data, digest)
