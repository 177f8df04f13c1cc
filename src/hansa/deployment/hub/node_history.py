"""What the hub remembers of each node's past, so that a node can tell whether its ledger is complete.

A node does not rely on this: it charges nothing less because of it. See :mod:`hansa.deployment.guard.ledger.recovery`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, final

from hansa.core.message import decode
from hansa.deployment.hub.placement import resolve_dataset
from hansa.deployment.hub.rosters import RosterBuilder
from hansa.deployment.hub.run_events import request_of
from hansa.deployment.identity.names import HUB
from hansa.deployment.store import ACTIVE, Database, Mailbox, MemberTable, Record, RunTable, Seat
from hansa.deployment.store.tables.participations import ParticipationTable
from hansa.deployment.wire import packets
from hansa.deployment.wire.charges import Charge, History, Participation, ReadHistory, make_charge, make_refusal_charge
from hansa.deployment.wire.packets import End, Start

_MAX_PAGE_BYTES: Final = 1 << 20
"""The size after which a page ends. The charge of a query names its parties, and so can be large."""


@final
class NodeHistory:
    """Records the runs that use each node's data, and lists them for that node.

    Args:
        database, mailbox, runs: the hub's state.
    """

    def __init__(self, database: Database, mailbox: Mailbox, runs: RunTable) -> None:
        self._table = ParticipationTable(database)
        self._members = MemberTable(database)
        self._mailbox = mailbox
        self._runs = runs

    def record_start(self, record: Record, seats: Sequence[Seat]) -> None:
        """Record what an attempt that starts with these seats costs each node that has data in it."""
        plan = record.described
        request = request_of(record)
        hosts = {seat.party: seat.host for seat in seats}
        rosters = RosterBuilder(plan, hosts)

        data_owners = {host for party, host in hosts.items() if plan.roles[plan.role_of(party)].owns}
        for node in sorted(data_owners - {HUB}):
            # The node knows the other parties only from its roster, and the two records must be comparable.
            roster = rosters.build(node)
            start = Start(record.run, record.attempt, plan.by_role(roster.parties), others=dict(roster.others))
            charge = make_charge(resolve_dataset(node, plan, request, hosts), plan.summary, start)
            self._table.add(node, record.run, record.attempt, charge)

    def record_survey(self, record: Record, node: str, seats: Sequence[Seat]) -> None:
        """Record that a node was asked for its survey, with which it enters the run in its ledger."""
        hosts = {seat.party: seat.host for seat in seats}
        data = resolve_dataset(node, record.described, request_of(record), hosts)
        self._table.add(node, record.run, record.attempt, Charge(data, record.described.summary.expense))

    def record_refusal(self, record: Record, node: str, data: str) -> None:
        """Record that a node has refused a run because of the rows of ``data``, which it counts as a query."""
        self._table.add(node, record.run, record.attempt, make_refusal_charge(data))

    def read(self, node: str, request: ReadHistory) -> History:
        """Answer a node's request for its history."""
        entries: list[Participation] = []
        size = 0
        for entry in self._table.list_after(node, request.after):
            entries.append(entry)
            size += len(entry.charge)
            if size > _MAX_PAGE_BYTES:
                break

        return History(tuple(entries), self._list_over(node, request.under_way), self._find_last_member_change())

    def _list_over(self, node: str, runs: Sequence[str]) -> tuple[str, ...]:
        """Return those of ``runs`` that are not active, and whose end no longer waits for delivery to the node."""
        if not runs:
            return ()

        queued = self._mailbox.list_next(node, run="", after=0, limit=self._mailbox.count_for(node))
        ends = (parcel.body for parcel in queued if parcel.body.tag == End.tag)
        undelivered = {decode(self._mailbox.frame(body), End, packets.MAX_PACKET).run for body in ends}

        # A run in which the node has no seat gets the same answer as a deleted one, so that nothing is revealed of it.
        def is_active(run: str) -> bool:
            record = self._runs.get(run)
            if record is None or record.status not in ACTIVE:
                return False
            return any(seat.host == node for seat in self._runs.seats(run))

        return tuple(run for run in runs if run not in undelivered and not is_active(run))

    def _find_last_member_change(self) -> float:
        nodes = (member for member in self._members.all() if member.kind == "node")
        return float(max((max(member.since, member.revoked or 0.0) for member in nodes), default=0.0))
