"""Whether a run that failed or was stopped may hand out the model of its last checkpoint.

The owners agreed to release the run's result, so the model leaves only while that agreement stands. Differential privacy
and the output checks need no rule here: the accounting covers every round's model, and the checks act before a round is
saved.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, final

from hansa.core.disclosure.checker import DisclosureRefusal
from hansa.deployment.hub.run_events import RunEvents
from hansa.deployment.machine.data_guard import DATA_CHANGED
from hansa.deployment.store import MemberTable, Record
from hansa.deployment.wire import events
from hansa.errors import ConfigError, DataError, PolicyRefused

_WITHDRAWALS: Final = (
    PolicyRefused.__name__,
    DisclosureRefusal.__name__,
    DATA_CHANGED,
    ConfigError.__name__,
    DataError.__name__,
    "Unusable",
)
"""The errors with which a site leaves a run: its owner's rules forbid it, or its data has changed or is gone."""


@final
@dataclass(frozen=True)
class UnfinishedRelease:
    """Either why a run's unfinished model is ``withheld``, or the ``hosts`` whose checkpoints may be handed out."""

    withheld: str = ""
    hosts: tuple[str, ...] = ()


def decide_release(record: Record, run_events: RunEvents, members: MemberTable) -> UnfinishedRelease | None:
    """Decide on the unfinished model of a run; None if it cannot have one."""
    if record.status not in ("failed", "stopped") or not record.round:
        return None

    plan = record.described
    seats = run_events.table.seats(record.run)
    hosts = tuple(seat.host for seat in seats if plan.roles[plan.role_of(seat.party)].saves_model)
    if not hosts:
        return None

    # A node may have asked for a hold in an attempt that never started.
    reviewers = {hold.node for hold in run_events.holds.of(record.run)}
    reviewers |= {
        node for node, report in run_events.data_versions.list_reports(record.run).items() if report.holds_result
    }
    if reviewers:
        names = events.join_names(sorted(reviewers))
        return UnfinishedRelease(f"{names} must release the result, and only a completed run can be released")

    contributors = {party for attempt in run_events.attempts.of(record.run) for party in attempt.parties}
    departed = set(_list_withdrawals(record.run, run_events))
    departed |= {seat.party for seat in seats if seat.answer == "refused"}
    departed |= {member.name for member in members.all() if member.revoked is not None}
    departed &= contributors
    if departed:
        names = events.join_names(sorted(departed))
        return UnfinishedRelease(f"it has learned from {names}, whose participation was withdrawn or revoked")

    return UnfinishedRelease(hosts=hosts)


def _list_withdrawals(run: str, run_events: RunEvents) -> Iterator[str]:
    """Yield the parties that have withdrawn from any attempt at a run."""
    after = 0
    while page := run_events.table.events(run, after, kind=events.ProgramRaised.kind):
        for event in page:
            if isinstance(event.code, events.ProgramRaised) and event.code.error in _WITHDRAWALS:
                yield event.party
        after = page[-1].number
