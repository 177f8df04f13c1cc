"""Which parties of the running runs are offline or gone, and telling the programs that would wait for them.

A node is offline once it has announced its shutdown, or has been disconnected for ``[limits] offline_timeout``. A node that
restarts within that grace period therefore misses no round. The list goes to the hub's own programs, and to the nodes
that run a server, an edge or a peer. Each decides for itself whether a round has its quorum without these parties.

An *offline* party may come back; a *gone* one has failed or left the run. A *seat* is the hub's record of one party in
one run, with the machine that hosts it. A disconnection starts three timers. After the first, the run's events report the
node. After the second, rounds stop waiting for it. After the third, a run that needs it may lose its slots.
Such a run is paused from the moment of the disconnection; see :mod:`.pauses`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import Final, NamedTuple, final

from hansa.deployment.hub.lifecycle.causes import explain_shortfall, is_irreplaceable
from hansa.deployment.hub.lifecycle.needs import find_needed_nodes
from hansa.deployment.hub.lifecycle.pauses import Pauses
from hansa.deployment.hub.run_events import RunEvents
from hansa.deployment.identity.names import HUB
from hansa.deployment.machine.supervisor import Supervisor
from hansa.deployment.store import Seat
from hansa.deployment.store.tables.runs import FAILED, LEFT
from hansa.deployment.wire import events
from hansa.deployment.wire.packets import Absences
from hansa.deployment.wire.plan_summary import DRIVER_ROLE
from hansa.deployment.wire.worker_messages import Described

REPORT_OFFLINE_AFTER: Final = 10.0
"""Seconds before a disconnected node is reported in a run's events. Most disconnections are shorter."""


class _Absent(NamedTuple):
    """The parties of a run for which its rounds do not wait."""

    offline: list[str]
    gone: list[str]


@final
class Absentees:
    """The absent parties of all running runs.

    Args:
        run_events: state and events of all runs.
        grace: seconds after which a disconnected node counts as offline.
        connected: returns whether a node is connected.
        get_supervisor: returns the supervisor of the hub's own programs.
        pauses: pauses the runs that need a disconnected node.
    """

    def __init__(
        self,
        run_events: RunEvents,
        grace: float,
        connected: Callable[[str], bool],
        get_supervisor: Callable[[], Supervisor | None],
        pauses: Pauses,
    ) -> None:
        self._run_events = run_events
        self._pauses = pauses
        self._grace = grace
        self._connected = connected
        self._get_supervisor = get_supervisor
        self._hosts: dict[str, set[str]] = {}  # the nodes of each run
        self._announced: dict[str, _Absent] = {}  # by run
        self._timers: dict[str, list[asyncio.TimerHandle]] = {}  # by disconnected node
        self._reported: set[str] = set()  # the nodes whose disconnection has become an event
        self._offline: set[str] = set()  # the nodes whose grace period is over
        self._overdue: set[str] = set()  # those that have been away for all of it, even if they shut down in order

        # Run supervision replaces this callback, which is called with each run whose rounds stop waiting for a node.
        self.on_offline: Callable[[str], None] = lambda _: None
        # The scheduler replaces this one, which is called when `list_paused` may have grown.
        self.on_pause: Callable[[], None] = lambda: None

    def begin(self, run: str) -> None:
        """Track a run that has started, or has been recovered after a restart of the hub."""
        self._hosts[run] = {seat.host for seat in self._list_seats(run)} - {HUB}
        self._announced[run] = _Absent(offline=[], gone=[])
        for node in self._hosts[run]:
            if not self._connected(node) and node not in self._timers:
                self._start_timers(node, shut_down=False)

        self._pauses.begin(run)
        self.announce(run)

    def forget(self, run: str) -> None:
        """Stop tracking a run that has ended."""
        self._hosts.pop(run, None)
        self._announced.pop(run, None)
        self._pauses.forget(run)

    def close(self) -> None:
        """Cancel all timers."""
        self._pauses.close()
        for node in list(self._timers):
            self._cancel_timers(node)

    def connect(self, node: str) -> None:
        """Let rounds wait for a node again, and send it the absences that it may have missed or forgotten."""
        self._cancel_timers(node)
        self._offline.discard(node)
        self._overdue.discard(node)

        for run in self._list_runs(node):
            if node in self._reported:
                self._run_events.record(run, events.NodeReconnected(node), party=node)
            self.announce(run, also_to=node)

        for run, hosts in self._hosts.items():
            if node in hosts:
                self._pauses.notify(run, node)

        self._reported.discard(node)

    def disconnect(self, node: str, *, shut_down: bool = False) -> None:
        """Start a node's grace period, or skip it if the node has ``shut_down`` in order."""
        self._start_timers(node, shut_down=shut_down)
        for run in self._list_runs(node):
            self._update_pause(run)

    def _start_timers(self, node: str, *, shut_down: bool) -> None:
        self._cancel_timers(node)
        loop = asyncio.get_running_loop()
        self._timers[node] = [
            loop.call_later(REPORT_OFFLINE_AFTER, self._report, node),
            loop.call_later(0.0 if shut_down else self._grace, self._mark_offline, node),
            loop.call_later(self._grace, self._mark_overdue, node),
        ]

    def list_paused(self) -> list[str]:
        """Return the runs that need a node which has been away for longer than a restart takes."""
        return [run for run in self._hosts if self._find_needed(run, self._overdue)]

    def _mark_overdue(self, node: str) -> None:
        self._overdue.add(node)
        self.on_pause()

    def _find_needed(self, run: str, nodes: Collection[str]) -> tuple[str, ...]:
        """Return those of the nodes that a run would wait for if just they were offline."""
        if not nodes:
            return ()
        return find_needed_nodes(self._run_events.get(run).described, self._list_seats(run), nodes)

    def _update_pause(self, run: str) -> None:
        """Pause or continue a run, and report a pause that is more than a brief disconnection."""
        disconnected = {node for node in self._hosts[run] if not self._connected(node)}
        self._pauses.wait_for(run, self._find_needed(run, disconnected))

        coordinator = self._find_coordinator(run)  # it has an event of its own
        awaited = self._find_needed(run, disconnected & self._reported)
        self._pauses.report(run, [node for node in awaited if node != coordinator])

    def _find_coordinator(self, run: str) -> str:
        """Return the node that runs a run's driver; empty if it has none."""
        if not self._run_events.get(run).described.driver:
            return ""
        return next(seat.host for seat in self._list_seats(run) if seat.party == DRIVER_ROLE)

    def announce(self, run: str, *, also_to: str = "") -> None:
        """Tell a run's programs who is absent if that has changed, and the node ``also_to`` in any case."""
        self._update_pause(run)

        record = self._run_events.get(run)
        plan = record.described
        seats = self._list_seats(run)
        round = (record.round or 0) + 1

        absent = self._find_absent(plan, seats)
        changed = absent != self._announced[run]
        self._announced[run] = absent

        supervisor = self._get_supervisor()
        assert supervisor is not None
        for party in absent.gone:
            supervisor.excuse(run, party, round=round)
        supervisor.set_offline(run, absent.offline, round)

        for node in _find_waiting_nodes(plan, seats):
            needs_update = changed or node == also_to
            if needs_update and self._connected(node):
                self._run_events.send(node, Absences(run, record.attempt, absent.offline, absent.gone, round))

    def _find_absent(self, plan: Described, seats: list[Seat]) -> _Absent:
        """Return the parties of a run for which its rounds should not wait now."""
        gone = [seat.party for seat in seats if seat.finished in (FAILED, LEFT)]
        offline = [seat.party for seat in seats if seat.host in self._offline and not seat.finished]

        # Without a quorum among the rest, rounds wait as if nothing were known; none is skipped for lack of parties.
        lacks_essential_party = any(is_irreplaceable(plan, party) for party in offline)
        is_paused = bool(find_needed_nodes(plan, seats, self._offline))
        if is_paused or lacks_essential_party or explain_shortfall(plan, seats, {*gone, *offline}):
            offline = []
        return _Absent(offline, gone)

    def get_offline(self, run: str) -> list[str]:
        """Return the parties for which a run's rounds currently do not wait."""
        return self._announced[run].offline

    def _mark_offline(self, node: str) -> None:
        """End a node's grace period, and let its runs continue without it where they can."""
        self._offline.add(node)
        self._report(node)

        for run in self._list_runs(node):
            self.announce(run)
            is_skipped = any(
                seat.host == node and seat.party in self.get_offline(run) for seat in self._list_seats(run)
            )
            if is_skipped:
                self._run_events.record(run, events.NodeSkipped(node), party=node)
                self.on_offline(run)

    def _report(self, node: str) -> None:
        """Record in each affected run that a node is offline, and how long a round may wait for it."""
        if node in self._reported:
            return

        self._reported.add(node)
        for run in self._list_runs(node):
            if node == self._find_coordinator(run):
                self._run_events.record(run, events.CoordinatorOffline(node), party=node)
                continue

            self._update_pause(run)
            if node in self._pauses.get(run).reported:
                continue

            wait = self._run_events.get(run).described.summary.terms.timeout
            self._run_events.record(run, events.NodeOffline(node, wait), party=node)

    def _list_runs(self, node: str) -> list[str]:
        """Return the runs in which a node hosts a party that has neither finished nor left."""
        runs = [run for run, hosts in self._hosts.items() if node in hosts]
        return [run for run in runs if any(seat.host == node and not seat.finished for seat in self._list_seats(run))]

    def _list_seats(self, run: str) -> list[Seat]:
        """Return the seats of the parties that have accepted a run."""
        return [seat for seat in self._run_events.table.seats(run) if seat.answer == "accepted"]

    def _cancel_timers(self, node: str) -> None:
        for timer in self._timers.pop(node, ()):
            timer.cancel()


def _find_waiting_nodes(plan: Described, seats: list[Seat]) -> set[str]:
    """Return the nodes whose programs wait for other parties: those that run a server, an edge or a peer."""
    if plan.driver:  # its clients wait only for the driver, whose absence pauses the run
        return {seat.host for seat in seats if seat.party == DRIVER_ROLE}

    nodes = set()
    for seat in seats:
        role = plan.roles[plan.role_of(seat.party)]
        if seat.host != HUB and (role.starts or not role.many):
            nodes.add(seat.host)
    return nodes
