"""Converts the rows that releases up to 0.8.0 left in a home's database, once.

SQL cannot do this, because most of these rows hold encoded messages. Migration 31 of the schema therefore only notes in
``pending_conversions`` that it is due. A row that cannot be decoded stays as it is, so that its reader reports the damage.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from hansa.core.message import Message, encode
from hansa.deployment.store import Database, Mailbox
from hansa.deployment.store.tables.privacy_spend import ExpenseTable
from hansa.deployment.wire import packets
from hansa.deployment.wire.api import Event
from hansa.errors import HansaError
from hansa.migrations.home import control_messages, reasons, standing_approvals, unfinished_runs, unrecorded_runs
from hansa.migrations.protocol_messages import upgrade_message

_CONVERSION: Final = "rows"
_MESSAGE_COLUMNS: Final[tuple[tuple[str, str, Callable[[bytes], Message]], ...]] = (
    ("runs", "described", control_messages.read_description),
    ("node_runs", "described", control_messages.read_description),
    ("node_runs", "offer", control_messages.read_offer),
    ("node_runs", "start", control_messages.read_start),
)
_DAMAGE: Final = (HansaError, msgspec.MsgspecError, LookupError, TypeError)


def convert_rows(database: Database, mailbox: Mailbox, now: float, *, machine: str) -> None:
    """Bring the rows of a hub's or a node's database to today's form in one transaction, unless that has been done.

    ``machine`` is the name of the hub or the node.

    Raises:
        StoreError: the database cannot be read or written.
    """
    if not database.read("SELECT 1 FROM pending_conversions WHERE name = ?", _CONVERSION):
        return

    with database.transaction():
        _convert_messages(database)
        _convert_reports(database)
        _add_codes(database)
        _mark_replace_one_expenses(database)
        _delete_approvals_for_one_run(database)
        standing_approvals.convert_standing_approvals(database)
        unrecorded_runs.record_runs(database, mailbox, machine)
        withdraw_retired_messages(database, mailbox)
        unfinished_runs.end_unfinished(database, mailbox, now)
        database.write("DELETE FROM pending_conversions WHERE name = ?", _CONVERSION)


def withdraw_retired_messages(database: Database, mailbox: Mailbox) -> None:
    """Delete the queued control messages whose class is gone, such as offers and answers of a former version.

    They belong to attempts that end with the upgrade, and their receiver would reject them.
    """
    known_tags = {kind.tag for kind in (*packets.TO_NODE, *packets.TO_HUB)}
    for peer, tag in database.read("SELECT DISTINCT peer, tag FROM outbox WHERE run = ''"):
        if tag not in known_tags:
            mailbox.withdraw(peer, [tag], lambda _: True)


def _convert_messages(database: Database) -> None:
    """Encode the description, the offer and the start of each run with today's classes, one run at a time."""
    for table, column, read in _MESSAGE_COLUMNS:
        for (run,) in database.read(f"SELECT run FROM {table} WHERE {column} IS NOT NULL"):  # noqa: S608 - our own names
            ((frame,),) = database.read(f"SELECT {column} FROM {table} WHERE run = ?", run)  # noqa: S608
            try:
                converted = encode(read(bytes(frame)))
            except _DAMAGE:
                continue
            database.write(f"UPDATE {table} SET {column} = ? WHERE run = ?", converted, run)  # noqa: S608


def _convert_reports(database: Database) -> None:
    """Encode the progress reports among each run's events with today's classes."""
    for (run,) in database.read("SELECT DISTINCT run FROM events WHERE data IS NOT NULL"):
        for number, frame in database.read("SELECT number, data FROM events WHERE run = ? AND data IS NOT NULL", run):
            try:
                converted = upgrade_message(frame)
            except _DAMAGE:
                continue
            if converted is not frame:
                database.write("UPDATE events SET data = ? WHERE number = ?", converted, number)


def _add_codes(database: Database) -> None:
    """Give the answers, states and events of releases up to 0.3.0 the codes that their sentences state."""
    for run, party, answer, reason in database.read(
        "SELECT run, party, answer, reason FROM seats WHERE detail IS NULL"
    ):
        detail = reasons.upgrade_reason(answer, reason)
        database.write("UPDATE seats SET detail = ? WHERE run = ? AND party = ?", detail, run, party)

    for run, state, reason in database.read("SELECT run, state, reason FROM node_runs WHERE detail IS NULL"):
        database.write("UPDATE node_runs SET detail = ? WHERE run = ?", reasons.upgrade_node_reason(state, reason), run)

    columns = "number, time, run, kind, party, round, text, data"
    for (run,) in database.read("SELECT DISTINCT run FROM events WHERE detail IS NULL"):
        for row in database.read(f"SELECT {columns} FROM events WHERE run = ? AND detail IS NULL", run):  # noqa: S608
            event = reasons.upgrade_event(Event(*row))
            statement = "UPDATE events SET data = ?, detail = ? WHERE number = ?"
            database.write(statement, event.progress, event.detail, event.number)


def _delete_approvals_for_one_run(database: Database) -> None:
    """Delete the approvals of definitions that 0.4.0 stored for a single run. The upgrade ends those runs."""
    database.write("DELETE FROM approved_definitions WHERE run != ''")


def _mark_replace_one_expenses(database: Database) -> None:
    """Give the ledger's entries of 0.2.0, which stored no adjacency, that of their run's privacy statement."""
    ledger = ExpenseTable(database)
    for run, frame in database.read("SELECT run, described FROM expenses JOIN node_runs USING (run)"):
        try:
            statement = control_messages.read_description(frame).statement
        except _DAMAGE:
            continue

        # Only the claims that were read from the prose of 0.2.0 name no mechanism.
        claims = () if statement is None else statement.dp
        if any(claim.adjacency == "replace-one" and not claim.mechanism for claim in claims):
            ledger.mark_replace_one(run)
