"""The ledger of privacy loss on a node's data. It outlives the runs, since they all share one privacy budget.

An *answer* is the node's response in one round. A row of ``expenses`` has a run's encoded ``expense``, the number of answers
that are reserved (``most``) and given (``answers``), and the ``attempt`` and ``round`` of the last one.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, final

import msgspec

from hansa.deployment.store.database import Database
from hansa.deployment.store.rows import decode_value
from hansa.deployment.store.tables.data_keys import DataKeyTable
from hansa.errors import StoreError
from hansa.privacy.renyi_filter import Expense

_NEVER_STARTED: Final = -1
"""The ``attempt`` of a run that was accepted, but has never started."""
_SPEND_QUERY: Final = """
    SELECT expense, CASE WHEN n.run IS NULL THEN answers ELSE max(answers, most) END
    FROM expenses e LEFT JOIN node_runs n ON n.run = e.run AND n.state IN ('accepted', 'started')
    WHERE data = ? AND e.run != ? AND (attempt >= 0 OR answers > 0 OR n.run IS NOT NULL) ORDER BY e.run
"""
"""Selects each run's spend and the answers to charge: those given, or all that are reserved while the run is active."""
_IS_CHARGED: Final = "(attempt >= 0 OR answers > 0)"
"""Selects the runs that have started, or that a restore has charged because they may have."""
_UNBUDGETED_QUERY: Final = "SELECT count(*) FROM unbudgeted_runs WHERE data = ?"


@final
class ExpenseTable:
    """A node's privacy spend, one row per run. The spend of a dataset includes that under its other names."""

    def __init__(self, database: Database) -> None:
        self._db = database
        self._keys = DataKeyTable(database)

    def reserve(self, run: str, data: str, expense: Expense, *, started: bool = True) -> None:
        """Reserve a run's privacy spend. A later attempt keeps the answer count of the earlier ones.

        Until :meth:`mark_started`, a run that has not ``started`` is charged only while the node holds a slot for it.
        """
        self._db.write(
            "INSERT INTO expenses (run, data, expense, most, attempt) VALUES (?, ?, ?, ?, ?) ON CONFLICT (run) DO NOTHING",
            run,
            data,
            msgspec.msgpack.encode(expense),
            expense.answers,
            0 if started else _NEVER_STARTED,
        )

    def mark_started(self, run: str) -> None:
        """Record that a run has started. With secret cohorts, it now costs its full epsilon even without an answer."""
        self._db.write("UPDATE expenses SET attempt = 0 WHERE run = ? AND attempt = ?", run, _NEVER_STARTED)

    def of(self, data: str, but: str = "") -> list[tuple[Expense, int]]:
        """Return (spend, answers) for each run on ``data`` except ``but``. An active run is charged its full reservation."""
        rows = [row for name in self._keys.list_names(data) for row in self._db.read(_SPEND_QUERY, name, but)]
        return _decode_expenses(rows, self._db.engine.name)

    def set_unit(self, run: str, *, is_per_person: bool) -> None:
        """Record whether a run's spend covers all rows of a person. Once it has been charged per row, it stays so."""
        if not is_per_person:
            self._db.write("DELETE FROM person_charges WHERE run = ?", run)
        elif self.get_started(run) is None:
            self._db.write("INSERT INTO person_charges VALUES (?) ON CONFLICT (run) DO NOTHING", run)

    def count_row_charges(self, data: str) -> int:
        """Return the number of charged runs on ``data`` that are not recorded to cover all rows of a person."""
        query = f"SELECT count(*) FROM expenses WHERE data = ? AND {_IS_CHARGED} AND run NOT IN (SELECT run FROM person_charges)"  # noqa: S608
        return sum(int(self._db.read(query, name)[0][0]) for name in self._keys.list_names(data))

    def is_empty(self) -> bool:
        """Return whether no run has ever reserved a privacy spend."""
        return not self._db.read("SELECT 1 FROM expenses LIMIT 1")

    def get_started(self, run: str) -> Expense | None:
        """Return the privacy loss of a run that is charged for good; None if it has none, or only a reservation."""
        rows = self._db.read(f"SELECT expense FROM expenses WHERE run = ? AND {_IS_CHARGED}", run)  # noqa: S608
        return self._decode(rows[0][0]) if rows else None

    def list_charged(self) -> list[tuple[str, str, Expense, int]]:
        """Return the ID, dataset, privacy loss and number of answers of each run that is charged for good."""
        rows = self._db.read(f"SELECT run, data, expense, answers FROM expenses WHERE {_IS_CHARGED}")  # noqa: S608
        return [(run, data, self._decode(expense), answers) for run, data, expense, answers in rows]

    def raise_answers(self, run: str, answers: int) -> None:
        """Charge a run for at least this many answers."""
        self._db.write("UPDATE expenses SET answers = ? WHERE run = ? AND answers < ?", answers, run, answers)

    def repair(self, run: str, data: str, expense: Expense) -> None:
        """Overwrite the dataset and the privacy loss of a run whose row is damaged, and keep its count of answers."""
        encoded = msgspec.msgpack.encode(expense)
        self._db.write("UPDATE expenses SET data = ?, expense = ? WHERE run = ?", data, encoded, run)

    def is_unbudgeted(self, run: str) -> bool:
        """Return whether a run is recorded as having used data without a privacy budget."""
        return bool(self._db.read("SELECT 1 FROM unbudgeted_runs WHERE run = ?", run))

    def list_unbudgeted(self) -> list[tuple[str, str]]:
        """Return the ID and dataset of each run without a privacy budget."""
        return [(str(run), str(data)) for run, data in self._db.read("SELECT run, data FROM unbudgeted_runs")]

    def add_unbudgeted(self, run: str, data: str) -> None:
        """Record that a run without a privacy budget used ``data``."""
        self._db.write("INSERT INTO unbudgeted_runs VALUES (?, ?) ON CONFLICT (run) DO NOTHING", run, data)

    def count_unbudgeted(self, data: str) -> int:
        """Return the number of runs that used ``data`` without a privacy budget."""
        return sum(int(self._db.read(_UNBUDGETED_QUERY, name)[0][0]) for name in self._keys.list_names(data))

    def mark_replace_one(self, run: str) -> None:
        """Record that a run's privacy spend holds under replace-one adjacency."""
        ((expense,),) = self._db.read("SELECT expense FROM expenses WHERE run = ?", run)
        marked = msgspec.structs.replace(self._decode(expense), adjacency="replace-one")
        self._db.write("UPDATE expenses SET expense = ? WHERE run = ?", msgspec.msgpack.encode(marked), run)

    def data(self, run: str) -> str:
        """Return the dataset name of a run, or an empty string if it has no privacy spend."""
        rows = self._db.read("SELECT data FROM expenses WHERE run = ?", run)
        return str(rows[0][0]) if rows else ""

    def answer(self, run: str, attempt: int, round: int) -> bool:
        """Charge one answer per (attempt, round), however many messages it takes; return False if none are left.

        A final release costs more than a round, so the two must not stand in for each other. The last answer is kept for
        it, and it uses up all that are left. Every copy of the count therefore also shows that it was made.
        """
        ((expense, max_answers, answers, last_attempt, last_round),) = self._db.read(
            "SELECT expense, most, answers, attempt, round FROM expenses WHERE run = ?", run
        )
        loss = self._decode(expense)
        round = loss.find_round(round)
        if (attempt, round) == (last_attempt, last_round):
            return True

        final_round = loss.final_round
        is_final = 0 < final_round == round
        limit = max_answers - 1 if final_round and not is_final else max_answers
        if answers >= limit:
            return False

        used = max_answers if is_final else answers + 1
        self._db.write(
            "UPDATE expenses SET answers = ?, attempt = ?, round = ? WHERE run = ?", used, attempt, round, run
        )
        return True

    def close_last_answer(self, run: str) -> None:
        """Let no further message pass as a part of a run's last answer."""
        self._db.write("UPDATE expenses SET round = -1 WHERE run = ? AND answers > 0", run)

    def answers(self, run: str) -> int:
        """Return the number of answers charged to a run."""
        rows = self._db.read("SELECT answers FROM expenses WHERE run = ?", run)
        return int(rows[0][0]) if rows else 0

    def _decode(self, expense: bytes) -> Expense:
        return decode_value(expense, Expense, self._db.engine.name)


def stored_expenses(file: Path, data: str) -> list[tuple[Expense, int]]:
    """Return what :meth:`ExpenseTable.of` finds under one name, from the database of a node that may be running.

    Raises:
        StoreError: the file cannot be read.
    """
    return _decode_expenses(read_stored(file, "expenses", _SPEND_QUERY, data, ""), file)


def count_stored_unbudgeted(file: Path, data: str) -> int:
    """Return what :meth:`ExpenseTable.count_unbudgeted` finds under one name. Reads and raises as :func:`stored_expenses`."""
    return sum(int(count) for (count,) in read_stored(file, "unbudgeted_runs", _UNBUDGETED_QUERY, data))


def read_stored(file: Path, table: str, query: str, *values: str) -> list[tuple[Any, ...]]:
    """Return the rows of a query on ``table`` from a database that may be in use; none if it lacks the table."""
    try:
        with contextlib.closing(sqlite3.connect(f"{file.absolute().as_uri()}?mode=ro", uri=True)) as connection:
            if not connection.execute("SELECT 1 FROM sqlite_master WHERE name = ?", (table,)).fetchall():
                return []  # the home is not upgraded yet
            return connection.execute(query, values).fetchall()
    except sqlite3.Error as error:
        raise StoreError(f"{file} cannot be read: {error}") from None


def _decode_expenses(rows: Sequence[tuple[Any, ...]], database: str | Path) -> list[tuple[Expense, int]]:
    return [(decode_value(expense, Expense, database), int(answers)) for expense, answers in rows]
