"""A node's side of a paused run, and its limit on running time, which leaves the pauses out.

A node without a link cannot know whether a run is waiting for it. It therefore treats the run as paused until the hub has
said otherwise. A run that reaches its limit while it is paused loses its workers, and is judged when the pause ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, final

from hansa.deployment.machine.settings import NodeLimits
from hansa.deployment.machine.supervisor import Supervisor
from hansa.deployment.store import NodeRunTable
from hansa.deployment.wire.packets import PauseState
from hansa.deployment.wire.reasons import OnStandby
from hansa.deployment.wire.worker_messages import Described

MAX_PAUSED_SECONDS: Final = 30 * 86_400.0
"""The most by which pauses extend a run's time at a node, which has only the hub's word for their length."""


@dataclass
class _RunClock:
    """An active run's state. The hub says whether it ``is_suspended``, and the node whether it ``has_workers``."""

    plan: Described
    start_time: float
    is_suspended: bool
    is_paused: bool = False
    has_workers: bool = True
    paused_seconds: float = 0.0
    timer: asyncio.TimerHandle | None = None


@final
class RunClocks:
    """Pauses, suspends and times the active runs of one node.

    Args:
        runs: the stored runs.
        supervisor: executes their programs.
        get_limits: returns the node's current limits.
        clock: returns the POSIX time.
        time_out: ends a run that has exceeded ``max_run_time``.
    """

    def __init__(
        self,
        runs: NodeRunTable,
        supervisor: Supervisor,
        get_limits: Callable[[], NodeLimits],
        clock: Callable[[], float],
        time_out: Callable[[str], None],
    ) -> None:
        self._runs = runs
        self._supervisor = supervisor
        self._get_limits = get_limits
        self._clock = clock
        self._time_out = time_out
        self._is_hub_connected = False
        self._states: dict[str, _RunClock] = {}

    def begin(self, run: str, plan: Described) -> None:
        """Time a run that has started, or that continues after a restart of this node."""
        start_time = self._runs.began(run)
        is_suspended = any(other.run == run and other.is_on_standby for other in self._runs.all(("started",)))
        self._states[run] = _RunClock(plan, self._clock() if start_time is None else start_time, is_suspended)

        self._follow_link(run)
        self._set_workers(run, has_workers=not is_suspended and self._measure_time_left(run) > 0)
        self._schedule_limit(run)

    def forget(self, run: str) -> None:
        """Stop timing a run that has ended."""
        state = self._states.pop(run, None)
        if state is not None and state.timer is not None:
            state.timer.cancel()
        self._wake_runs()

    def close(self) -> None:
        """Cancel all timers."""
        for state in self._states.values():
            if state.timer is not None:
                state.timer.cancel()

    def note_hub_link(self, is_connected: bool) -> None:
        """Pause the runs while the hub is unreachable, since replies may be waiting there."""
        self._is_hub_connected = is_connected
        for run in self._states:
            self._follow_link(run)

    def note_pause(self, notice: PauseState) -> None:
        """Pause, suspend or continue a run, as the hub says."""
        run = notice.run
        state = self._states.get(run)
        if state is None or self._runs.attempt(run) != notice.attempt:
            return

        state.is_paused = notice.is_paused
        state.is_suspended = notice.is_suspended
        state.paused_seconds = min(notice.paused_seconds, MAX_PAUSED_SECONDS)
        self._runs.set_state(run, "started", code=OnStandby() if notice.is_suspended else None)

        self._supervisor.set_paused(run, notice.is_paused)
        if notice.is_suspended:
            self._set_workers(run, has_workers=False)
        self._wake_runs()
        self._schedule_limit(run)

    def _follow_link(self, run: str) -> None:
        state = self._states[run]
        if state.plan.can_pause and not self._is_hub_connected:
            state.is_paused = True
            self._supervisor.set_paused(run, True)

    def _wake_runs(self) -> None:
        """Start the workers of the runs that may continue. The node's own limits hold whatever the hub says."""
        for run, state in self._states.items():
            if state.has_workers or state.is_suspended or self._measure_time_left(run) <= 0:
                continue

            competitors = [other for other in self._states.values() if other.plan.slot_kind == state.plan.slot_kind]
            if sum(other.has_workers for other in competitors) < self._get_limits().max_concurrent_runs:
                self._set_workers(run, has_workers=True)

    def _set_workers(self, run: str, *, has_workers: bool) -> None:
        self._states[run].has_workers = has_workers
        self._supervisor.set_suspended(run, not has_workers)

    def _measure_time_left(self, run: str) -> float:
        state = self._states[run]
        elapsed = max(0.0, self._clock() - state.start_time - state.paused_seconds)  # a clock may be set back
        return state.plan.summary.terms.extend_time_limit(self._get_limits().max_run_time) - elapsed

    def _schedule_limit(self, run: str) -> None:
        state = self._states[run]
        if state.timer is not None:
            state.timer.cancel()
        state.timer = asyncio.get_running_loop().call_later(self._measure_time_left(run), self._on_limit, run)

    def _on_limit(self, run: str) -> None:
        state = self._states[run]
        if not state.is_paused:
            self._time_out(run)
            return

        self._set_workers(run, has_workers=False)
        longest_wait = self._measure_time_left(run) + MAX_PAUSED_SECONDS - state.paused_seconds
        state.timer = asyncio.get_running_loop().call_later(longest_wait, self._time_out, run)
