"""When a paused run gives up its slots, and when it gets them back.

A run is suspended only if another one needs its slots, since its workers must then load their data again. It gets all
its slots back at once, so it never holds some while it waits for others. The hub does not know the nodes' limits, but a
node that held n runs has n slots. Once its nodes are back, a suspended run goes before the queued ones.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import final

from hansa.deployment.hub.lifecycle.absences import Absentees
from hansa.deployment.hub.lifecycle.pauses import Pauses
from hansa.deployment.hub.lifecycle.slots import find_held, select_competitors
from hansa.deployment.hub.run_admission import Joining
from hansa.deployment.hub.run_events import RunEvents
from hansa.deployment.identity.names import HUB
from hansa.deployment.store import ACTIVE, Record


@final
@dataclass(frozen=True)
class Suspension:
    """Moves slots between the paused runs and the others. ``hub_slots`` is the size of each pool at the hub."""

    run_events: RunEvents
    absentees: Absentees
    pauses: Pauses
    joining: Joining
    hub_slots: int

    def list_occupying(self) -> list[Record]:
        """Return the runs that hold slots or are about to. One that waits for a person, or is suspended, does not."""
        occupying = []
        for record in self.run_events.table.all(ACTIVE):
            waits_for_person = record.status == "joining" and self.joining.waits_for_person(record)
            if not waits_for_person and not self.pauses.get(record.run).is_suspended:
                occupying.append(record)
        return occupying

    def wake_ready_runs(self) -> None:
        """Continue each suspended run whose nodes are back and have a free slot for it."""
        for record in self._list_ready():
            if not self._find_blockers(record):
                self.pauses.wake(record.run)

    def must_yield(self, queued: Record) -> bool:
        """Return whether a queued run could take a node's slot for which a suspended run is waiting."""
        ready = select_competitors(queued, self._list_ready())
        return any((self._list_machines(queued) & self._list_machines(record)) - {HUB} for record in ready)

    def free_slots(self) -> bool:
        """Take the slots of one paused run that another run needs, and return whether there was one."""
        for run in self.absentees.list_paused():
            paused = self.run_events.get(run)
            if self.pauses.get(run).is_suspended or not self._is_in_the_way(paused):
                continue

            self.pauses.suspend(run, self._count_holders(paused))
            self.joining.reconsider()
            return True

        return False

    def _is_in_the_way(self, paused: Record) -> bool:
        if any(paused.run in self._find_blockers(record) for record in self._list_ready()):
            return True

        queued = [record for record in self.run_events.table.all(("queued",)) if not self.must_yield(record)]
        waiting = [*queued, *self.run_events.table.all(("joining",))]
        return any(self.joining.needs_slot_of(record, paused) for record in waiting)

    def _list_ready(self) -> list[Record]:
        """Return the suspended runs that lack only their slots."""
        return [self.run_events.get(run) for run in self.pauses.list_suspended() if not self.pauses.get(run).awaited]

    def _count_holders(self, record: Record) -> Mapping[str, int]:
        """Return, for each node of a run, how many runs hold a slot of its pool there."""
        table = self.run_events.table
        held_nodes = [find_held(table.seats(other.run)) for other in select_competitors(record, table.all(ACTIVE))]
        return {node: sum(node in nodes for nodes in held_nodes) for node in find_held(table.seats(record.run))}

    def _find_blockers(self, suspended: Record) -> set[str]:
        """Return the runs that occupy the machines which have no free slot for a suspended run."""
        competitors = select_competitors(suspended, self.list_occupying())
        machines = {record.run: self._list_machines(record) for record in competitors}
        capacities = self.pauses.get(suspended.run).capacities | {HUB: self.hub_slots}

        blockers = set[str]()
        for machine, capacity in capacities.items():
            holders = [run for run in machines if machine in machines[run]]
            if len(holders) >= capacity:
                blockers.update(holders)
        return blockers

    def _list_machines(self, record: Record) -> set[str]:
        """Return the machines at which a run uses a slot, or may yet."""
        answers = ("accepted",) if record.status == "running" else ("", "pending", "accepted")
        return {HUB} | {seat.host for seat in self.run_events.table.seats(record.run) if seat.answer in answers}
