"""Hourly counts of the rows for which a node's programs answered. The daily limit is shared by all runs."""

from __future__ import annotations

from typing import Final, final

from hansa.deployment.store.database import Database

_WINDOW_HOURS: Final = 24


@final
class ServedRowsTable:
    """A sliding-window count of served rows, over the current hour and the 24 before it."""

    def __init__(self, database: Database) -> None:
        self._db = database

    def of(self, data: str, now: float) -> int:
        """Return the number of rows of ``data`` served in the window at ``now`` (POSIX seconds)."""
        ((total,),) = self._db.read(
            "SELECT coalesce(sum(answered), 0) FROM served_rows WHERE data = ? AND hour >= ?",
            data,
            _hour(now) - _WINDOW_HOURS,
        )
        return int(total)

    def add(self, data: str, now: float, rows: int) -> None:
        """Count an answer for ``rows`` rows."""
        self._db.write("DELETE FROM served_rows WHERE hour < ?", _hour(now) - _WINDOW_HOURS)
        self._db.write(
            "INSERT INTO served_rows (data, hour, answered) VALUES (?, ?, ?)"
            " ON CONFLICT (data, hour) DO UPDATE SET answered = answered + excluded.answered",
            data,
            _hour(now),
            rows,
        )


def _hour(now: float) -> int:
    return int(now // 3600)
