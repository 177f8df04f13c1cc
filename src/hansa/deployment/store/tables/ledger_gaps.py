"""The gaps in a node's ledger, the runs that it may have missed in them, and its owner's confirmations."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, TypeAlias, final

import msgspec

from hansa.deployment.store.database import Database
from hansa.deployment.store.tables.data_keys import DataKeyTable
from hansa.deployment.store.tables.privacy_spend import read_stored
from hansa.deployment.wire.charges import Charge, decode_charge, encode_charge

GapCause: TypeAlias = Literal["restored", "lost", "rolled-back", "unknown-run"]
"""The home was restored, its database and log were lost, it is an older copy, or the hub lists a run that it never saw."""
ALL_DATASETS: Final = ""
"""The ``data`` of a gap that concerns every dataset, also those that are bound later."""
_OPEN_QUERY: Final = """
    SELECT gap, data, cause, time FROM ledger_gaps
    WHERE data IN ('', ?) AND gap NOT IN (SELECT gap FROM confirmed_gaps WHERE data = ?) ORDER BY time, gap
"""


class Gap(msgspec.Struct, frozen=True):
    """Evidence that a node has answered runs which its ledger lacks.

    Args:
        gap: an ID that the same evidence gets whenever it is found, so that the owner confirms it only once.
        data: the dataset concerned, or :data:`ALL_DATASETS`.
        cause: the kind of evidence.
        time: when it was found, in POSIX seconds.
    """

    gap: str
    data: str
    cause: GapCause
    time: float

    def to_audit_fields(self) -> dict[str, object]:
        """Return the fields of the gap's audit record, whose kind is ``ledger-gap``."""
        return {"gap": self.gap, "data": self.data, "evidence": self.cause, "found": self.time}


class MissedRun(NamedTuple):
    """An attempt at a run that the hub lists for this node, and that the ledger may not cover."""

    run: str
    attempt: int
    charge: Charge


@final
class GapTable:
    """A node's gaps. One stays open for a dataset until the owner has confirmed that dataset's spend."""

    def __init__(self, database: Database) -> None:
        self._db = database
        self._keys = DataKeyTable(database)

    def add(self, gap: Gap) -> None:
        """Store a gap, unless it is known."""
        self._db.write(
            "INSERT INTO ledger_gaps VALUES (?, ?, ?, ?) ON CONFLICT (gap) DO NOTHING",
            gap.gap,
            gap.data,
            gap.cause,
            gap.time,
        )

    def has(self, gap: str) -> bool:
        """Return whether the gap with this ID is known, confirmed or not."""
        return bool(self._db.read("SELECT 1 FROM ledger_gaps WHERE gap = ?", gap))

    def all(self) -> list[Gap]:
        """Return every gap, confirmed or not."""
        return _to_gaps(self._db.read("SELECT gap, data, cause, time FROM ledger_gaps ORDER BY time, gap"))

    def list_open(self, data: str) -> list[Gap]:
        """Return the gaps that concern a dataset, under any of its names, and are not confirmed for it, oldest first."""
        names = self._keys.list_names(data)
        gaps = {gap for name in names for gap in _to_gaps(self._db.read(_OPEN_QUERY, name, data))}
        return sorted(gaps, key=lambda gap: (gap.time, gap.gap))

    def confirm(self, gap: str, data: str) -> None:
        """Close a gap for one dataset."""
        self._db.write("INSERT INTO confirmed_gaps VALUES (?, ?) ON CONFLICT (gap, data) DO NOTHING", gap, data)

    def list_confirmations(self) -> list[tuple[str, str]]:
        """Return the ID and the dataset of each closed gap."""
        return [(str(gap), str(data)) for gap, data in self._db.read("SELECT gap, data FROM confirmed_gaps")]

    def add_missed(self, missed: MissedRun) -> None:
        """Store a missed run, so that it is charged even if the hub later withholds it."""
        self._db.write(
            "INSERT INTO missed_runs VALUES (?, ?, ?, ?) ON CONFLICT (run, charge) DO NOTHING",
            missed.run,
            missed.attempt,
            missed.charge.data,
            encode_charge(missed.charge),
        )

    def list_missed(self, data: str) -> list[MissedRun]:
        """Return the missed runs on a dataset, in the hub's order."""
        rows = self._db.read("SELECT run, attempt, charge FROM missed_runs WHERE data = ? ORDER BY rowid", data)
        return [MissedRun(run, attempt, decode_charge(charge)) for run, attempt, charge in rows]

    def clear_missed(self, data: str) -> None:
        """Delete the missed runs on a dataset, once they are charged."""
        self._db.write("DELETE FROM missed_runs WHERE data = ?", data)


def list_stored_gaps(file: Path, data: str) -> list[Gap]:
    """Return what :meth:`GapTable.list_open` returns, from the database of a node that may be running.

    Raises:
        StoreError: the file cannot be read.
    """
    return _to_gaps(read_stored(file, "ledger_gaps", _OPEN_QUERY, data, data))


def _to_gaps(rows: Sequence[tuple[Any, ...]]) -> list[Gap]:
    return [Gap(*row) for row in rows]
