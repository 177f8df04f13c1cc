"""Ends the runs that a release up to 0.8.0 left unfinished in a home.

A run's digest is its identity, and a node accepts an attempt only if it computes the same digest from the plan. Those releases
computed it over another form of the plan, and some also prepared a site's rows differently. Such a run therefore keeps its
records and its last checkpoint's model, and never resumes.
"""

from __future__ import annotations

from typing import Final

from hansa.deployment.identity.names import HUB
from hansa.deployment.store import ACTIVE, Database, Journal, Mailbox, Record, RunTable
from hansa.deployment.wire import events, packets

CAUSE: Final = "ended by the upgrade, because a run of Hansa 0.8.0 or earlier cannot continue under this release"


def end_unfinished(database: Database, mailbox: Mailbox, now: float) -> None:
    """Stop a hub's queued and active runs, and tell their nodes. The descriptions must have been converted.

    A node needs no such step: its start ends all attempts that were offered before the upgrade, and it refuses a run's
    second offer with another plan.
    """
    database.write("UPDATE runs SET anew = 1 WHERE status != 'completed'")  # no later attempt uses their checkpoints

    table = RunTable(database, mailbox)
    for record in table.all(("queued", *ACTIVE)):
        _stop_at_hub(database, mailbox, table, record, now)


def _stop_at_hub(database: Database, mailbox: Mailbox, table: RunTable, record: Record, now: float) -> None:
    run = record.run
    Journal(database, mailbox).rewind(run)
    mailbox.end_run(run)

    remedy = f"hansa fetch {run} gives its records and its last model; submit the plan again to start a new run"
    table.set(run, status="stopped", cause=CAUSE, party="", remedy=remedy, ended=now)
    ended = events.Ended("stopped", CAUSE)
    table.add_event(now, run, ended.kind, str(ended), code=ended)

    end = packets.control(packets.End(run, record.attempt, "stopped", CAUSE))
    for host in dict.fromkeys(seat.host for seat in table.seats(run) if seat.host != HUB):
        mailbox.put_control(host, end)
