"""Render a federated run's event stream."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, final

import msgspec
from rich.console import Console

from hansa.artifacts.records import RunEnd, RunInfo, Status, Tracker, build_round_record
from hansa.artifacts.strict_json import dumps
from hansa.core.escaping import printable
from hansa.core.patterns.progress import decode_progress
from hansa.core.protocol import Progress
from hansa.monitoring.progress import Lines, Live

if TYPE_CHECKING:
    from hansa.deployment.wire.api import Event, RunView

_MAX_LINE_CHARS = 4000
_NO_QUALITY = (
    "under a privacy budget the parties report no test metrics, since epsilon would not cover them;"
    " to measure quality, bind a test set on the server's machine ([data.NAME] in hub.toml)"
)
_FINAL_STATUSES: dict[str, Status] = {"completed": "completed", "stopped": "stopped", "failed": "failed"}


@final
class WatchView:
    """A view of a run's events: a progress bar on a terminal, plain lines otherwise, or JSON lines.

    Args:
        run: the run's status when the view starts.
        json: whether to print JSON lines.
    """

    def __init__(self, run: RunView, json: bool) -> None:
        self.metrics: dict[str, float] = {}
        self._json = json
        self._console = Console(file=sys.stderr, highlight=False)
        self._tracker: Tracker = Lines(sys.stderr, epsilon=True)  # a bar would count the wait for approval
        self._run = run
        self._info = RunInfo(name=run.name, plan="", digest=run.digest, rounds=run.rounds, parties=0, parameters=0)
        self._start_time = self._last_round_time = run.created
        self._end_status = ""
        self._answers: list[str] = []
        if not json:
            self._tracker.begin(self._info)

    def event(self, event: Event) -> None:
        """Show an event."""
        if event.time < self._last_round_time and self._last_round_time == self._start_time:
            # Resuming resets a run's creation time, but the view also shows its earlier events.
            self._start_time = self._last_round_time = event.time
        if event.kind == "status" and event.text.startswith("runs with "):
            self._start_time = self._last_round_time = event.time

        progress = None if event.progress is None else decode_progress(event.progress)
        is_first_epsilon = progress is not None and "epsilon" in progress.metrics.keys() - self.metrics.keys()
        if progress is not None:
            self.metrics.update(progress.metrics)

        if self._json:
            print(dumps(event_to_json(event, progress)), flush=True)
            return

        if self._end_status:  # an event after an end status means that the run was resumed
            self.show_text(self._end_status)
            self._end_status = ""

        if is_first_epsilon and not any(name.startswith(("test_", "party_")) for name in self.metrics):
            self.show_text(_NO_QUALITY)

        if progress is not None:
            if self._console.is_terminal and not isinstance(self._tracker, Live):
                self._tracker = Live(self._console, epsilon=True)
                self._tracker.begin(self._info)
            elapsed = event.time - self._start_time
            duration = event.time - self._last_round_time
            self._last_round_time = event.time
            record = build_round_record(progress, elapsed, duration)
            self._tracker.round(record)
        elif event.kind == "status" and event.text.partition(":")[0] in _FINAL_STATUSES:
            self._end_status = event.text
        else:
            self.show_text(format_event(event))
            if event.kind == "answer":
                self._answers.append(event.text)
            elif self._run.status == "queued" and event.text.endswith("; queued") and event.time >= self._run.created:
                from hansa.deployment.wire.waiting import describe_wait

                self.show_text(describe_wait(self._run))

    def show_text(self, text: str) -> None:
        """Print a line without disturbing the progress bar."""
        if not self._json:
            self._console.print(printable(text, _MAX_LINE_CHARS), markup=False, soft_wrap=True)

    def end(self, run: RunView) -> None:
        """Show how the run ended and why; reasons that were shown before are not repeated."""
        if self._json:
            return

        end = RunEnd(
            _FINAL_STATUSES.get(run.status, "interrupted"),
            self._format_cause(run),
            (run.ended or self._last_round_time) - self._start_time,
            {},
        )
        self._tracker.end(end)
        if isinstance(self._tracker, Live):  # the progress bar does not show the outcome
            Lines(sys.stderr).end(end)

    def _format_cause(self, run: RunView) -> str:
        from hansa.deployment.wire.waiting import name_party

        status, _, cause = self._end_status.partition(": ")
        if status != run.status:
            cause = ": ".join(filter(None, [name_party(run, run.party) if run.cause else "", run.cause]))

        for participant in run.participants:
            if participant.reason and any(text.endswith(f": {participant.reason}") for text in self._answers):
                cause = cause.replace(f" ({participant.reason})", "")

        return cause

    def leave(self) -> None:
        """Close the view while the run continues."""
        if isinstance(self._tracker, Live):
            self._tracker.end(RunEnd("interrupted", "", 0.0, {}))


def event_to_json(event: Event, progress: Progress | None) -> dict[str, object]:
    """Return an event as JSON-compatible data."""
    data: dict[str, object] = {
        "event": event.kind,
        "number": event.number,
        "time": event.time,
        "run": event.run,
        "party": event.party,
        "round": event.round,
        "text": event.text,
    }
    if progress is None:
        return data

    verdicts = msgspec.to_builtins(progress.verdicts)
    return {**data, "metrics": progress.metrics, "parties": progress.parties, "verdicts": verdicts}


def format_event(event: Event) -> str:
    """Format an event as a human-readable line."""
    location = ", ".join(filter(None, [event.party, "" if event.round is None else f"round {event.round}"]))
    plain = event.kind in ("status", "answer") or not location
    return printable(event.text if plain else f"{event.kind} at {location}: {event.text}", _MAX_LINE_CHARS)
