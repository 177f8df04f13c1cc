"""Adds the runs that a home still holds to two records that early releases lacked.

A node's ledger lists the runs without a privacy budget since 0.3.0, and a hub lists each node's runs since 0.4.0.
"""

from __future__ import annotations

from hansa.deployment.identity.names import HUB
from hansa.deployment.store import Database, Mailbox, RunTable
from hansa.deployment.store.tables.privacy_spend import ExpenseTable
from hansa.migrations.home.control_messages import read_offer


def record_runs(database: Database, mailbox: Mailbox, machine: str) -> None:
    """Complete the records of the hub, or of the node named ``machine``.

    It reads the runs' stored plan descriptions, so those must already be in today's form.
    """
    if machine == HUB:
        _record_participations(database, mailbox)
    else:
        _record_unbudgeted_runs(database, machine)


def _record_participations(database: Database, mailbox: Mailbox) -> None:
    """Add each started run that is in no node's list to the lists of its nodes."""
    from hansa.deployment.hub.node_history import NodeHistory  # a node needs none of the hub's modules

    runs = RunTable(database, mailbox)
    history = NodeHistory(database, mailbox, runs)

    # The column `started` is already set while a run waits for its parties, so the query looks for signs of work instead.
    rows = database.read(
        "SELECT run FROM runs WHERE run NOT IN (SELECT run FROM participations)"
        " AND (status IN ('running', 'completed') OR round IS NOT NULL OR run IN (SELECT run FROM traffic))"
        " ORDER BY created, run"
    )
    for (run,) in rows:
        record = runs.get(run)
        assert record is not None
        history.record_start(record, [seat for seat in runs.seats(run) if seat.answer == "accepted"])


def _record_unbudgeted_runs(database: Database, node: str) -> None:
    """Add each started run that used the node's data and is not in its ledger as one without a budget."""
    ledger = ExpenseTable(database)
    rows = database.read(
        "SELECT run, offer FROM node_runs WHERE began IS NOT NULL"
        " AND run NOT IN (SELECT run FROM expenses) AND run NOT IN (SELECT run FROM unbudgeted_runs)"
    )
    for run, frame in rows:
        offer = read_offer(frame)

        # `hosts` maps each party to its machine, and only a party that owns data has its node's name.
        if offer.hosts.get(node) == node:
            ledger.add_unbudgeted(run, offer.data)
