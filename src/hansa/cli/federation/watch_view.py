"""Render a federated run's event stream.

The stream begins with the run's first event, so that of a resumed run includes its earlier attempts.
"""

from __future__ import annotations

import sys
from dataclasses import replace
from typing import final

import msgspec
from rich.console import Console

from hansa.artifacts.records import RunEnd, RunInfo, Status, Tracker, build_round_record
from hansa.artifacts.strict_json import dumps
from hansa.cli.output import VERBOSITY
from hansa.core.escaping import printable
from hansa.core.metric_names import has_split
from hansa.core.patterns.progress import decode_progress, list_assessments, read_notes, unpack_sums
from hansa.core.plurals import format_count
from hansa.core.protocol import Progress
from hansa.deployment.wire import events
from hansa.deployment.wire.api import Event, RunView
from hansa.deployment.wire.reasons import AwaitingApproval, format_aside
from hansa.deployment.wire.waiting import describe_wait, name_party, separate_obstacles
from hansa.monitoring.notes import NewNotes, is_routine
from hansa.monitoring.progress import Lines, Live
from hansa.monitoring.shown_rounds import omit_misleading_accuracy

_MAX_LINE_CHARS = 4000
_NO_QUALITY = (
    "under a privacy budget the sites report no test metrics, since epsilon would not cover them. To ask their owners"
    " for exact ones on new rows, outside epsilon, run: hansa evaluate {run} --data NAME --rows all (if the plan has"
    " code, pass --trust-code in place of --rows all)."
    " A plan without code can instead set evaluation_share in [privacy], or use a test set on the server's machine"
    " ([data.NAME] in hub.toml). A language model is scored by each owner's hansa fetch instead"
)
_NO_DEVICE_QUALITY = (
    "the devices' loss and accuracy are left out if metrics_share is 0 or DP noise dominates them; to measure quality, raise"
    " the devices per round (cohort) or metrics_share, or bind a test set on the hub ([data.POPULATION] in hub.toml)"
)
_FINAL_STATUSES: dict[str, Status] = {"completed": "completed", "stopped": "stopped", "failed": "failed"}


@final
class _Stopwatch:
    """The times, on the hub's clock, from which the view measures a run and its current round.

    Args:
        created: when the run was submitted, or last resumed.
    """

    def __init__(self, created: float) -> None:
        self.run_start = created
        self.round_start = created

    def observe(self, event: Event) -> None:
        """Restart when an attempt starts, so that the waits for a slot and for approvals do not count."""
        # Resuming resets a run's creation time, so the events of its earlier attempts are older than that.
        has_timed_round = self.round_start != self.run_start
        is_from_earlier_attempt = event.time < self.run_start and not has_timed_round

        if is_from_earlier_attempt or isinstance(event.code, events.Started):
            self.run_start = event.time
            self.round_start = event.time
        elif isinstance(event.code, events.Continued):  # a pause would distort the estimate of the time left
            self.round_start = min(event.time, self.round_start + event.code.seconds)

    def end_round(self, time: float) -> tuple[float, float]:
        """End the current round; return the seconds since the run's start, and those since the round's."""
        elapsed = time - self.run_start
        duration = time - self.round_start
        self.round_start = time
        return elapsed, duration


@final
class WatchView:
    """A view of a run's events: a progress bar on a terminal, plain lines otherwise, or JSON lines.

    Args:
        run: the run's status when the view starts.
        json: whether to print JSON lines.

    Attributes:
        metrics: the latest value of each metric so far.
    """

    def __init__(self, run: RunView, json: bool) -> None:
        self.metrics: dict[str, float] = {}
        self._run = run
        self._json = json
        self._console = Console(file=sys.stderr, highlight=False)
        self._stopwatch = _Stopwatch(run.created)
        self._shown_reasons: set[str] = set()
        self._has_initial_model = False  # only a run with a model reports a round 0

        # The end of an attempt is held back. If it is the last event, `end` shows it together with the running time.
        self._held_end: Event | None = None

        # The reasons for refusals are held back too, so that `end` can merge them if the run fails because of them.
        self._held_refusals: list[Event] = []

        # In an evaluation of one round, a routine note may explain a missing result.
        shows_routine = VERBOSITY.verbose or run.rounds == 1
        self._notes = NewNotes(None if shows_routine else is_routine)

        # The view begins with plain lines even on a terminal, because a bar would count the wait for approval.
        self._info = RunInfo(name=run.name, plan="", digest=run.digest, rounds=run.rounds, parties=0, parameters=0)
        self._tracker: Tracker = Lines(sys.stderr, epsilon=True, notes=self._notes)
        if not json and not VERBOSITY.quiet:
            self._tracker.begin(replace(self._info, name=f"Following '{run.name}'"))

    def event(self, event: Event) -> None:
        """Show an event."""
        progress = None if event.progress is None else decode_progress(event.progress)
        had_epsilon = "epsilon" in self.metrics
        if progress is not None:
            metrics, _ = unpack_sums(progress.metrics)
            self.metrics.update(metrics)

        if self._json:
            print(dumps(event_to_json(event, progress)), flush=True)
            return

        self._stopwatch.observe(event)
        # Any event but a released log means that the run was resumed after its end.
        if self._held_end is not None and not isinstance(event.code, events.LogReleased):
            self.show_text(self._held_end.text)
            self._held_end = None
            self._held_refusals.clear()

        if progress is not None:
            self._has_initial_model |= progress.round == 0
            if "epsilon" in self.metrics:
                self._explain_missing_quality(progress, is_first=not had_epsilon)
            self._show_round(progress, event.time)
        elif isinstance(event.code, events.Ended):
            self._held_end = event
        else:
            self._show_line(event)

    def _explain_missing_quality(self, progress: Progress, *, is_first: bool) -> None:
        """Explain why a run with a privacy budget shows no test metrics, if it has none."""
        if has_split(self.metrics, "test", "party", "device"):
            return

        is_fleet = "reports_accepted" in self.metrics
        if not is_fleet:
            # Only the last round shows whether the budget had a share for an evaluation.
            if progress.round == self._info.rounds and not list_assessments(progress):
                self.show_text(_NO_QUALITY.format(run=self._run.run))
        elif is_first and self._has_initial_model and "contributors" in self.metrics:
            # A skipped round has its own note.
            self.show_text(_NO_DEVICE_QUALITY)

    def _show_round(self, progress: Progress, time: float) -> None:
        if self._console.is_terminal and not VERBOSITY.quiet and not isinstance(self._tracker, Live):
            self._tracker = Live(self._console, epsilon=True, notes=self._notes)
            self._tracker.begin(self._info)

        elapsed, duration = self._stopwatch.end_round(time)
        if not VERBOSITY.quiet:
            record = build_round_record(progress, elapsed, duration)
            self._tracker.round(omit_misleading_accuracy(record, list_assessments(progress)))
        elif notes := self._notes.select(read_notes(progress)):  # a note may be a warning
            self.show_text(f"round {progress.round}: {notes}")

    def _show_line(self, event: Event) -> None:
        """Show an event that is neither a round nor an end."""
        code = event.code
        if isinstance(code, events.Answered) and code.verdict == "refused":
            self.show_text(f"{code.node} refused")
            self._held_refusals.append(event)
            return

        if isinstance(code, events.Started):
            self._show_held_refusals()

        step = None if VERBOSITY.verbose else _summarize_step(event)
        if step is None:
            self.show_text(format_event(event))
        elif step and not VERBOSITY.quiet:
            self.show_text(step)

        if isinstance(code, events.Answered | events.Excluded):
            self._shown_reasons.add(code.reason)
        elif isinstance(code, events.Queued):
            is_current_attempt = event.time >= self._run.created
            if is_current_attempt and self._run.status == "queued" and not VERBOSITY.quiet:
                self.show_text(describe_wait(self._run).capitalize())

    def _show_held_refusals(self) -> None:
        while self._held_refusals:
            self.show_text(format_event(self._held_refusals.pop(0)))

    def show_text(self, text: str) -> None:
        """Print a line without disturbing the progress bar."""
        if not self._json:
            self._console.print(printable(text, _MAX_LINE_CHARS), markup=False, soft_wrap=True)

    def end(self, run: RunView) -> None:
        """Show how the run ended and why; reasons that were shown before are not repeated."""
        if self._json:
            return

        cause, obstacles = separate_obstacles(run, self._find_cause(run))
        if not obstacles:
            self._show_held_refusals()

        end_time = run.ended or self._stopwatch.round_start
        end = RunEnd(
            status=_FINAL_STATUSES.get(run.status, "interrupted"),
            cause=self._omit_shown_reasons(cause, run),
            seconds=end_time - self._stopwatch.run_start,
            traffic={},
        )
        self._tracker.end(end)
        if isinstance(self._tracker, Live):  # the progress bar does not show the outcome
            Lines(sys.stderr).end(end)
        for obstacle in obstacles:
            self.show_text(f"  {obstacle}")

    def _find_cause(self, run: RunView) -> str:
        """Return why the run ended. Its last event is the better source, because only that has the round."""
        ended = None if self._held_end is None else self._held_end.code
        if not isinstance(ended, events.Ended) or ended.status != run.status:
            ended = events.Ended(run.status, run.cause, name_party(run, run.party))
        return ended.explain()

    def _omit_shown_reasons(self, cause: str, run: RunView) -> str:
        """Remove from a cause the parties' reasons that the view has already shown with their answers."""
        for participant in run.participants:
            if participant.reason and participant.reason in self._shown_reasons:
                cause = cause.replace(format_aside(participant.reason), "")
        return cause

    def leave(self) -> None:
        """Close the view while the run continues."""
        self._show_held_refusals()
        if isinstance(self._tracker, Live):
            self._tracker.end(RunEnd("interrupted", "", 0.0, {}))


def _summarize_step(event: Event) -> str | None:
    """Return the line for a routine step, which is empty if other lines imply the step.

    Returns None for any other event. Such an event may be a warning, so it is shown in full, even with ``--quiet``.
    """
    match event.code:
        case events.Queued(action="submitted") | events.Answered(verdict="accepted", reason=""):
            return ""
        case events.Answered(verdict="pending", reason=reason, occupied=occupied):
            # The hub sums these answers up in a `Waiting` event, but without a warning that a node has added.
            is_routine = occupied or reason == str(AwaitingApproval(event.run))
            return "" if is_routine else None
        case events.Inviting():
            return "Inviting the sites"
        case events.Waiting(reasons=reasons, summary=summary):
            command = f" (hansa approve {event.run[:6]})" if "approval" in reasons else ""
            return f"{summary[:1].upper()}{summary[1:]}{command}"
        case events.Started(parties=sites, gateways=gateways):
            members = format_count(gateways, "gateway") if gateways else format_count(sites, "site")
            return f"Started with {members}"
    return None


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
    if isinstance(code := event.code, events.LogReleased):
        data["log"] = code.text
    if progress is None:
        return data

    verdicts = msgspec.to_builtins(progress.verdicts)
    metrics, _ = unpack_sums(progress.metrics)
    return {**data, "metrics": metrics, "parties": progress.parties, "verdicts": verdicts}


def format_event(event: Event) -> str:
    """Format an event as a human-readable line."""
    location = []
    if event.party:
        location.append(event.party)
    if event.round is not None:
        location.append(f"round {event.round}")

    # The sentence of a status or an answer names its party itself.
    line = event.text
    if location and event.kind not in ("status", "answer"):
        line = f"{event.kind} at {', '.join(location)}: {event.text}"
    return printable(line, _MAX_LINE_CHARS)
