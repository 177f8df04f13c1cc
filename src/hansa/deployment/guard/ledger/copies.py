"""The two copies of a node's ledger: the tables of its database, and records in its audit log.

Every change is appended to the log before the database commits it, and so before the answer that it pays for can leave.
A change only ever adds an entry or raises a count, and its record states the new value and not the increment. The copies
can therefore be merged in any order, any number of times. The node merges them at each start, which rebuilds either one
exactly from the other. Where they contradict each other the log is right, because it is signed and the rows have no checksum.

These records make up the ledger::

    charged         a run has started, or its refusal counts as a query
    counted         the number of answers that a run has given
    served          the number of rows of a dataset that were served in one hour
    ledger-gap      the ledger may lack runs
    gap-confirmed   the owner has confirmed a dataset's spend after a gap
    data-bound      a key of the data that a name is bound to; see ``accounts.py``

An empty file beside them marks that the ledger has had an entry. It tells a node that has lost both copies from a new one.
"""

from __future__ import annotations

import base64
import re
import textwrap
import zlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, final

import msgspec

from hansa.deployment.audit_log.reader import Record, store_error, summary
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.identity.files import write_private
from hansa.deployment.store import Database, ExpenseTable, QuestionTable, ServedRowsTable
from hansa.deployment.store.tables.data_keys import DataKeyTable
from hansa.deployment.store.tables.ledger_gaps import Gap, GapTable
from hansa.deployment.wire.charges import Charge, decode_charge, encode_charge
from hansa.privacy.renyi_filter import Expense

MARKER_FILE: Final = "ledger.used"
CONTENT_KEY: Final = "content:"
"""Starts a key that stays out of the audit log, whose readers could test a guess about the rows against it."""
_LEDGER_LINE: Final = re.compile(rb'"kind":"(?:charged|counted|served|ledger-gap|gap-confirmed|data-bound)"')
"""Finds the ledger's records without parsing the others. A quote inside a field is escaped, so no field can match."""
_CHARS_PER_STRING: Final = 1000
_STRINGS_PER_RECORD: Final = 50
"""With :data:`_CHARS_PER_STRING`, what the audit log accepts. A longer charge continues in the next record."""


@final
@dataclass
class _LoggedLedger:
    """The ledger as the audit log has it."""

    charges: list[tuple[str, Charge]] = field(default_factory=list)  # each with its run
    answers: dict[str, int] = field(default_factory=dict)  # by run
    served_rows: dict[tuple[str, int], int] = field(default_factory=dict)  # by dataset and hour
    gaps: list[Gap] = field(default_factory=list)
    confirmations: set[tuple[str, str]] = field(default_factory=set)  # each a gap's ID and a dataset
    data_keys: set[tuple[str, str]] = field(default_factory=set)  # each a dataset and a key


@final
class Ledger:
    """Writes each change of a node's ledger to both copies.

    Args:
        database, audit: hold the copies.

    Attributes:
        expenses, queries, served_rows, gaps, data_keys: the database's tables, from which the ledger is read.
    """

    def __init__(self, database: Database, audit: AuditLog) -> None:
        self.expenses = ExpenseTable(database)
        self.queries = QuestionTable(database)
        self.served_rows = ServedRowsTable(database)
        self.gaps = GapTable(database)
        self.data_keys = DataKeyTable(database)
        self._audit = audit
        self._marker = audit.path.with_name(MARKER_FILE)

    def charge(self, run: str, charge: Charge) -> None:
        """Enter a run that starts. Its answers and its rows are counted as it gives them."""
        if not self.has(run, charge):  # a run begins again after each restart of the node
            self._log_charge(run, charge)
            self._store_charge(run, charge)
            self._mark_used()

    def charge_in_full(self, run: str, charge: Charge) -> None:
        """Enter a run as if it had given every answer that its plan allows."""
        self.charge(run, charge)

        # The ledger's own entry decides, since `charge` may come from the hub.
        expense = self.expenses.get_started(run)
        if expense is not None and self.expenses.answers(run) < expense.answers:
            self._audit.append("counted", run=run, data=self.expenses.data(run), answers=expense.answers)
            self.expenses.raise_answers(run, expense.answers)

    def has(self, run: str, charge: Charge) -> bool:
        """Return whether every part of a charge is entered for a run."""
        lacks_expense = charge.expense is not None and self.expenses.get_started(run) is None
        lacks_query = any(query not in self.queries.list_of_run(run) for query in charge.queries)
        lacks_use = charge.unbudgeted and not self.expenses.is_unbudgeted(run)
        return not (lacks_expense or lacks_query or lacks_use)

    def add_served_rows(self, data: str, now: float, rows: int) -> None:
        """Count an answer for ``rows`` rows of a dataset."""
        self.served_rows.add(data, now, rows)
        hour, total = self.served_rows.get_current_hour(data, now)
        self._audit.append("served", data=data, hour=hour, rows=total)

    def add_keys(self, pairs: set[tuple[str, str]]) -> None:
        """Enter pairs of a dataset's name and a key, unless they are known."""
        for data, key in sorted(pairs - self.data_keys.all()):
            self._log_key(data, key)
            self.data_keys.add(data, key)

    def add_gap(self, gap: Gap) -> None:
        """Enter a gap, unless it is known."""
        if not self.gaps.has(gap.gap):
            self._log_gap(gap)
            self.gaps.add(gap)

    def confirm(self, data: str, by: str) -> None:
        """Close a dataset's open gaps in the name of ``by``, after its missed runs are charged."""
        for gap in self.gaps.list_open(data):
            self._audit.append("gap-confirmed", gap=gap.gap, data=data, by=by)
            self.gaps.confirm(gap.gap, data)
        self.gaps.clear_missed(data)

    def merge_copies(self, running: frozenset[str]) -> list[str]:
        """Add to each copy what only the other has, and return the runs that the audit log had charged.

        Args:
            running: the runs that continue after this start. A crash may have left one of their answers in the log
                alone. That answer has not left and will be counted again, so their counts are merged at a later start.
        """
        logged = _read_ledger(self._audit.path)
        self._repair_database(logged)
        self._complete_log(logged)
        self._complete_database(logged, running)

        if not self.is_empty():
            self._mark_used()
        return [run for run, _ in logged.charges]

    def is_empty(self) -> bool:
        """Return whether no run is charged."""
        return next(self._list_stored_parts(), None) is None

    def was_used(self) -> bool:
        """Return whether a run has ever been charged in this home, whatever has become of the two copies."""
        return self._marker.exists()

    def has_sent_messages(self) -> bool:
        """Return whether the audit log records a message of any run. This reads the whole log."""
        return bool(summary(self._audit.path))

    def _mark_used(self) -> None:
        if not self.was_used():
            write_private(self._marker, b"")

    def _repair_database(self, logged: _LoggedLedger) -> None:
        """Reset each row that matches none of its run's records in the log, since a flipped bit could refund a budget.

        The first record is used, as when the database is rebuilt. A later one may repeat a figure of the hub.
        """
        expenses: dict[str, list[tuple[str, Expense]]] = {}  # by run, each with its dataset
        queried_data: dict[str, list[str]] = {}  # by run
        for run, charge in logged.charges:
            if charge.expense is not None:
                expenses.setdefault(run, []).append((charge.data, charge.expense))
            if charge.query is not None:
                queried_data.setdefault(run, []).append(charge.data)

        for run, data, expense, _ in self.expenses.list_charged():
            if run in expenses and (data, expense) not in expenses[run]:
                self.expenses.repair(run, *expenses[run][0])
                self._audit.append("ledger-repaired", run=run)

        for run, data, _ in self.queries.all():
            if run in queried_data and data not in queried_data[run]:
                self.queries.repair(run, queried_data[run][0])
                self._audit.append("ledger-repaired", run=run)

    def _complete_database(self, logged: _LoggedLedger, running: frozenset[str]) -> None:
        for run, charge in logged.charges:
            if not self.has(run, charge):
                self._store_charge(run, charge)

        for run, answers in logged.answers.items():
            if run not in running:
                self.expenses.raise_answers(run, answers)

        for (data, hour), rows in logged.served_rows.items():
            self.served_rows.raise_total(data, hour, rows)

        for data, key in logged.data_keys:
            self.data_keys.add(data, key)

        for gap in logged.gaps:
            self.gaps.add(gap)
        for gap_id, data in logged.confirmations:
            self.gaps.confirm(gap_id, data)

    def _complete_log(self, logged: _LoggedLedger) -> None:
        """Append the part of the ledger that the log lacks."""
        # The gaps come first, so that no log ever looks more complete than it is.
        for gap in self.gaps.all():
            if gap not in logged.gaps:
                self._log_gap(gap)

        for data, key in sorted(self.data_keys.all() - logged.data_keys):
            self._log_key(data, key)

        logged_parts = {(run, part) for run, charge in logged.charges for part in _split(charge)}
        for run, part in self._list_stored_parts():
            if (run, part) not in logged_parts:
                self._log_charge(run, part)

        for run, data, _, answers in self.expenses.list_charged():
            if answers > logged.answers.get(run, 0):
                self._audit.append("counted", run=run, data=data, answers=answers)

        for data, hour, rows in self.served_rows.all():
            if rows > logged.served_rows.get((data, hour), 0):
                self._audit.append("served", data=data, hour=hour, rows=rows)

        for gap_id, data in self.gaps.list_confirmations():
            if (gap_id, data) not in logged.confirmations:
                self._audit.append("gap-confirmed", gap=gap_id, data=data)

    def _list_stored_parts(self) -> Iterator[tuple[str, Charge]]:
        """Yield the database's charges with their runs, in the parts that :func:`_split` yields."""
        for run, data, expense, _ in self.expenses.list_charged():
            yield run, Charge(data, expense=expense)
        for run, data, query in self.queries.all():
            yield run, Charge(data, query=query)
        for run, data in self.expenses.list_unbudgeted():
            yield run, Charge(data, unbudgeted=True)

    def _store_charge(self, run: str, charge: Charge) -> None:
        if charge.expense is not None:
            self.expenses.reserve(run, charge.data, charge.expense)
            self.expenses.mark_started(run)
        for query in charge.queries:
            self.queries.add(run, charge.data, query)
        if charge.unbudgeted:
            self.expenses.add_unbudgeted(run, charge.data)

    def _log_charge(self, run: str, charge: Charge) -> None:
        text = base64.b64encode(zlib.compress(encode_charge(charge))).decode()
        strings = textwrap.wrap(text, _CHARS_PER_STRING)
        for first in range(0, len(strings), _STRINGS_PER_RECORD):
            part = strings[first : first + _STRINGS_PER_RECORD]
            self._audit.append("charged", run=run, data=charge.data, first=first, strings=len(strings), charge=part)

    def _log_key(self, data: str, key: str) -> None:
        if not key.startswith(CONTENT_KEY):
            self._audit.append("data-bound", data=data, key=key)

    def _log_gap(self, gap: Gap) -> None:
        self._audit.append("ledger-gap", **gap.to_audit_fields())


def _split(charge: Charge) -> Iterator[Charge]:
    """Yield a charge in one part for each row of the database that holds some of it."""
    if charge.expense is not None:
        yield Charge(charge.data, expense=charge.expense)
    for query in charge.queries:
        yield Charge(charge.data, query=query)
    if charge.unbudgeted:
        yield Charge(charge.data, unbudgeted=True)


def _read_ledger(path: Path) -> _LoggedLedger:
    """Collect the ledger's records from an audit log that was verified when it was opened."""
    logged = _LoggedLedger()
    strings: list[str] = []  # of the charge that is being read; one that a crash cut short is never completed
    for record in _read_records(path):
        fields = record.fields
        if record.kind == "charged":
            strings = [*strings[: fields["first"]], *fields["charge"]]
            if len(strings) == fields["strings"]:
                charge = decode_charge(zlib.decompress(base64.b64decode("".join(strings))))
                logged.charges.append((fields["run"], charge))
        elif record.kind == "counted":
            logged.answers[fields["run"]] = max(fields["answers"], logged.answers.get(fields["run"], 0))
        elif record.kind == "served":
            key = (fields["data"], fields["hour"])
            logged.served_rows[key] = max(fields["rows"], logged.served_rows.get(key, 0))
        elif record.kind == "data-bound":
            logged.data_keys.add((fields["data"], fields["key"]))
        elif record.kind == "ledger-gap":
            logged.gaps.append(Gap(fields["gap"], fields["data"], fields["evidence"], fields["found"]))
        elif record.kind == "gap-confirmed":
            logged.confirmations.add((fields["gap"], fields["data"]))

    return logged


def _read_records(path: Path) -> Iterator[Record]:
    try:
        with path.open("rb") as file:
            for line in file:
                if _LEDGER_LINE.search(line):
                    yield msgspec.json.decode(line, type=Record)
    except OSError as error:
        raise store_error(path, error) from error
