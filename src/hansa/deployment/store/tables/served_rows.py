"""Hourly counts of the rows for which a node's programs answered. The daily limit is shared by all runs."""

from __future__ import annotations

from typing import Final, final

from hansa.deployment.store.database import Database

_WINDOW_HOURS: Final = 24
WINDOW_SECONDS: Final = (_WINDOW_HOURS + 1) * 3600
"""The longest time for which served rows count."""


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

    def get_current_hour(self, data: str, now: float) -> tuple[int, int]:
        """Return the number of the hour at ``now``, and the rows of ``data`` that were served in it."""
        hour = _hour(now)
        rows = self._db.read("SELECT answered FROM served_rows WHERE data = ? AND hour = ?", data, hour)
        return hour, int(rows[0][0]) if rows else 0

    def raise_total(self, data: str, hour: int, rows: int) -> None:
        """Count at least ``rows`` rows of ``data`` in an hour."""
        self._db.write(
            "INSERT INTO served_rows (data, hour, answered) VALUES (?, ?, ?) ON CONFLICT (data, hour)"
            " DO UPDATE SET answered = excluded.answered WHERE excluded.answered > served_rows.answered",
            data,
            hour,
            rows,
        )

    def all(self) -> list[tuple[str, int, int]]:
        """Return the dataset, the hour and the rows of every count."""
        return [
            (data, hour, rows) for data, hour, rows in self._db.read("SELECT data, hour, answered FROM served_rows")
        ]


def _hour(now: float) -> int:
    return int(now // 3600)
