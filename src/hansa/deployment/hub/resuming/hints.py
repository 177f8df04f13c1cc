"""Fits the hint of a run that ended early to what a resume of this run permits."""

from __future__ import annotations

from collections.abc import Collection

from hansa.deployment.hub.resuming.next_attempt import choose_parties
from hansa.deployment.hub.run_events import RunEvents
from hansa.deployment.store import Record
from hansa.errors import ConfigError


def explain_refused_resume(record: Record, run_events: RunEvents, nodes: Collection[str]) -> str:
    """Return why the hub would refuse to resume a run with these ``nodes``, and what to do; empty if it would not."""
    previous = None if record.anew else run_events.attempts.last(record.run)
    try:
        choose_parties(record, run_events.table.seats(record.run), previous, nodes, parties=(), min_parties=None)
    except ConfigError as refusal:
        return str(refusal)
    return ""
