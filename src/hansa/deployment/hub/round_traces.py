"""Tells the machines that trace a run where its rounds end; see :mod:`hansa.deployment.machine.tracing`."""

from __future__ import annotations

from typing import final

from hansa.deployment.hub.run_events import RunEvents
from hansa.deployment.machine.tracing import ProgramSpans
from hansa.deployment.store import Record
from hansa.deployment.wire.packets import RoundEnded


@final
class RoundTraces:
    """The traces of one attempt at a run.

    Args:
        record: the run.
        run_events: state and events of all runs.
        spans: the hub's own spans; None if it does not trace.
    """

    def __init__(self, record: Record, run_events: RunEvents, spans: ProgramSpans | None) -> None:
        self._record = record
        self._run_events = run_events
        self._spans = spans
        self._round_start = run_events.clock()
        self._last_round: int | None = None

        reports = run_events.data_versions.list_reports(record.run)
        self._tracing_nodes = {node for node, report in reports.items() if report.traces}

    def end_round(self, round: int) -> None:
        """End a round's trace, unless that has happened. Several peers may report the same round."""
        if self._last_round is not None and round <= self._last_round:
            return

        record = self._record
        now = self._run_events.clock()
        if self._spans is not None:
            start = min(now, self._round_start)  # a clock may be set back
            self._spans.round(record.run, record.attempt, round, start, now)
            self._spans.end_round(record.run, round)

        for node in self._tracing_nodes:
            self._run_events.send(node, RoundEnded(record.run, record.attempt, round))

        self._round_start = now
        self._last_round = round

    def end_attempt(self, *, is_completed: bool) -> None:
        """End the trace of the round in progress, which no party will report."""
        if self._last_round is None:
            self.end_round(0 if self._record.round is None else self._record.round + 1)
        elif not is_completed:
            self.end_round(self._last_round + 1)
