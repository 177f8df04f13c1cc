"""Runs that are paused because a node that they need is offline.

A *paused* run keeps the status ``running``, and the clocks of all its parties stand still. If another run needs its slots,
it is also *suspended*: every machine stops its workers and keeps their journals. The run later continues by replay, as
after a restart of those machines. It is still the same attempt, so nobody approves it again and nothing is charged twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from typing import final

from msgspec.structs import replace

from hansa.deployment.hub.lifecycle.causes import is_irreplaceable
from hansa.deployment.hub.run_events import Ending, RunEvents, failed
from hansa.deployment.identity.names import HUB
from hansa.deployment.machine.settings import HubLimits
from hansa.deployment.machine.supervisor import Supervisor
from hansa.deployment.store.tables.runs import Pause
from hansa.deployment.wire import events, packets
from hansa.deployment.wire.plan_summary import DRIVER_ROLE
from hansa.deployment.wire.reasons import OnStandby


@final
class Pauses:
    """The pauses of all running runs.

    Args:
        run_events: state and events of all runs.
        get_limits: returns the hub's current limits.
        connected: returns whether a node is connected.
        get_supervisor: returns the supervisor of the hub's own programs.
        end: ends a run.
    """

    def __init__(
        self,
        run_events: RunEvents,
        get_limits: Callable[[], HubLimits],
        connected: Callable[[str], bool],
        get_supervisor: Callable[[], Supervisor | None],
        end: Callable[[str, Ending], None],
    ) -> None:
        self._run_events = run_events
        self._table = run_events.table
        self._get_limits = get_limits
        self._connected = connected
        self._get_supervisor = get_supervisor
        self._end = end
        self._pauses: dict[str, Pause] = {}
        self._limit_timers: dict[str, asyncio.TimerHandle] = {}

    def begin(self, run: str) -> None:
        """Track a run that has started, or restore its pause after a restart of the hub."""
        pause = self._pauses[run] = self._table.get_pause(run)
        if pause.since is not None:
            self._apply(run)
            self._schedule_limit(run, at_least=self._get_limits().offline_timeout)  # the nodes must reconnect first

    def forget(self, run: str) -> None:
        """Stop tracking a run that has ended."""
        self._pauses.pop(run, None)
        _cancel(self._limit_timers, run)

    def close(self) -> None:
        """Cancel all timers."""
        for timer in self._limit_timers.values():
            timer.cancel()

    def get(self, run: str) -> Pause:
        """Return the state of a run's pauses."""
        return self._pauses.get(run, Pause())

    def list_suspended(self) -> list[str]:
        """Return the runs that have given up their slots, in the order in which they began."""
        return [run for run, pause in self._pauses.items() if pause.is_suspended]

    def measure_paused_time(self, run: str) -> float:
        """Return the seconds for which a run's attempt has been paused in all."""
        pause = self.get(run)
        if pause.since is None:
            return pause.earlier_seconds
        return pause.earlier_seconds + max(0.0, self._run_events.clock() - pause.since)

    def wait_for(self, run: str, nodes: Collection[str]) -> None:
        """Name the offline nodes that a run needs. With none, it continues unless it is suspended."""
        pause = self._pauses[run]
        if set(nodes) == set(pause.awaited):
            return

        now = self._run_events.clock()
        self._update(run, replace(pause, awaited={node: pause.awaited.get(node, now) for node in nodes}))
        self._schedule_limit(run, at_least=self._get_limits().offline_timeout if pause.awaited else 0.0)

    def report(self, run: str, nodes: Collection[str]) -> None:
        """Tell the submitter that a run waits for these nodes, unless that is known already."""
        pause = self._pauses[run]
        if set(nodes) <= set(pause.reported):
            return

        self._update(run, replace(pause, reported=tuple(nodes)))
        until = min(pause.awaited[node] for node in nodes) + self._get_limits().pause_timeout
        self._run_events.record(run, events.Paused(tuple(nodes), until))

    def suspend(self, run: str, capacities: Mapping[str, int]) -> None:
        """Stop a paused run's workers and free its slots; see :class:`Pause` for ``capacities``."""
        for node in self._list_nodes(run):
            self._table.set_reason(run, node, str(OnStandby()), code=OnStandby())

        self._update(run, replace(self._pauses[run], capacities=dict(capacities)))
        self._run_events.record(run, events.Suspended())

    def wake(self, run: str) -> None:
        """Give a suspended run its slots back."""
        for node in self._list_nodes(run):
            self._table.set_reason(run, node, "")
        self._update(run, replace(self._pauses[run], capacities={}))

    def notify(self, run: str, node: str) -> None:
        """Tell a connected node whether a run is paused."""
        record = self._run_events.get(run)
        if not record.described.can_pause:
            return

        pause = self._pauses[run]
        is_paused = pause.since is not None
        seconds = round(self.measure_paused_time(run))
        self._run_events.send(node, packets.PauseState(run, record.attempt, is_paused, pause.is_suspended, seconds))

    def _update(self, run: str, pause: Pause) -> None:
        """Store a run's new state, and begin or end its pause accordingly."""
        previous = self._pauses[run]
        must_pause = bool(pause.awaited) or pause.is_suspended
        if must_pause and previous.since is None:
            pause = replace(pause, since=self._run_events.clock())
        elif not must_pause:
            pause = Pause(earlier_seconds=self.measure_paused_time(run))
            if previous.reported or previous.is_suspended:
                self._run_events.record(run, events.Continued(pause.earlier_seconds - previous.earlier_seconds))

        self._pauses[run] = pause
        self._table.keep_pause(run, pause)
        if (pause.since, pause.is_suspended) != (previous.since, previous.is_suspended):
            self._apply(run)

    def _apply(self, run: str) -> None:
        """Put a run's state in force on every machine."""
        pause = self._pauses[run]
        supervisor = self._get_supervisor()
        assert supervisor is not None
        supervisor.set_paused(run, pause.since is not None)
        supervisor.set_suspended(run, pause.is_suspended)

        for node in filter(self._connected, self._list_nodes(run)):
            self.notify(run, node)

    def _schedule_limit(self, run: str, *, at_least: float) -> None:
        """End the run once it has waited ``pause_timeout`` for any one node. A coordinator has a limit of its own."""
        _cancel(self._limit_timers, run)
        has_driver = bool(self._run_events.get(run).described.driver)
        awaited = self._pauses[run].awaited
        sites = [node for node in awaited if not (has_driver and self._hosts_party(run, node, DRIVER_ROLE))]
        if not sites:
            return

        node = min(sites, key=awaited.__getitem__)
        limit = self._get_limits().pause_timeout
        waited = max(0.0, self._run_events.clock() - awaited[node])  # a clock may be set back
        remaining = min(limit, max(at_least, limit - waited))
        self._limit_timers[run] = asyncio.get_running_loop().call_later(remaining, self._give_up, run, node, limit)

    def _give_up(self, run: str, node: str, limit: float) -> None:
        plan = self._run_events.get(run).described
        hosted = [seat.party for seat in self._table.seats(run) if seat.host == node]
        party = next((party for party in hosted if is_irreplaceable(plan, party)), hosted[0])

        duration = f"{limit / 3600:g} hours" if limit > 3600 else f"{limit:g} s"
        cause = f"{node} has been offline for {duration}, and the run cannot continue without it"
        nodes = events.join_names(list(self._pauses[run].awaited))
        self._end(run, failed("away", cause, party, f"reconnect {nodes}, then: hansa resume {run}"))

    def _list_nodes(self, run: str) -> set[str]:
        return {seat.host for seat in self._table.seats(run) if seat.answer == "accepted"} - {HUB}

    def _hosts_party(self, run: str, node: str, party: str) -> bool:
        return any(seat.party == party and seat.host == node for seat in self._table.seats(run))


def _cancel(timers: dict[str, asyncio.TimerHandle], run: str) -> None:
    timer = timers.pop(run, None)
    if timer is not None:
        timer.cancel()
