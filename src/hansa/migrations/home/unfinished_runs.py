"""Ends the unfinished runs that a release before 0.6.0 began.

Those releases prepared, checked and split a site's rows differently. Such a run would continue on other examples, and could be
tested on rows that it has trained on. It therefore keeps its records and its last checkpoint's model, and never resumes. The
runs of later releases continue from their checkpoints.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Final

import msgspec

from hansa.deployment.identity.names import HUB
from hansa.deployment.store import ACTIVE, Database, Journal, Mailbox, Record, RunTable
from hansa.deployment.store.tables.node_runs import COMPLETED
from hansa.deployment.wire import events, packets
from hansa.errors import MessageError
from hansa.migrations.home.control_messages import is_described_before_0_6

CAUSE: Final = (
    "ended by the upgrade, because a release before Hansa 0.6.0 began it and prepared the sites' rows differently"
)


def list_outdated(database: Database) -> set[str]:
    """Return the runs of a hub or a node that such a release began, and that have not completed."""
    at_hub = "SELECT run, described FROM runs WHERE status != 'completed'"
    at_node = f"SELECT run, described FROM node_runs WHERE described IS NOT NULL AND NOT ({COMPLETED})"  # noqa: S608

    outdated = set()
    for run, frame in (*database.read(at_hub), *database.read(at_node)):
        with suppress(MessageError, TypeError):
            if is_described_before_0_6(frame):
                outdated.add(run)

    # A node describes a plan anew for each attempt, but releases up to 0.8.0 remembered the origin with the data's version.
    versions = f"SELECT run, bound FROM data_versions JOIN node_runs USING (run) WHERE NOT ({COMPLETED})"  # noqa: S608
    for run, encoded in database.read(versions):
        with suppress(msgspec.DecodeError):
            if msgspec.json.decode(encoded, type=dict).get("predates_0_6", True):
                outdated.add(run)

    return outdated


def end_outdated(database: Database, mailbox: Mailbox, runs: Collection[str], now: float) -> None:
    """Make sure that none of these runs continues. The descriptions must have been converted."""
    table = RunTable(database, mailbox)
    for run in sorted(runs):
        # The node's start ends the current attempt, and this entry makes it refuse a later one.
        if database.read("SELECT 1 FROM node_runs WHERE run = ?", run):
            database.write("INSERT INTO forgotten VALUES (?) ON CONFLICT (run) DO NOTHING", run)

        record = table.get(run)
        if record is not None:
            table.set(run, anew=1)  # `hansa resume` then starts a new run of the same plan
            if record.status in ("queued", *ACTIVE):
                _stop_at_hub(database, mailbox, table, record, now)


def _stop_at_hub(database: Database, mailbox: Mailbox, table: RunTable, record: Record, now: float) -> None:
    run = record.run
    Journal(database, mailbox).rewind(run)
    mailbox.end_run(run)

    remedy = f"hansa fetch {run} gives its records and its last model; hansa resume {run} starts it again as a new run"
    table.set(run, status="stopped", cause=CAUSE, party="", remedy=remedy, ended=now)
    ended = events.Ended("stopped", CAUSE)
    table.add_event(now, run, ended.kind, str(ended), code=ended)

    end = packets.control(packets.End(run, record.attempt, "stopped", CAUSE))
    for host in dict.fromkeys(seat.host for seat in table.seats(run) if seat.host != HUB):
        mailbox.put_control(host, end)
