"""Progress output: a live bar on a terminal, plain lines elsewhere, or JSON lines for programs."""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping
from dataclasses import asdict
from datetime import timedelta
from time import monotonic
from typing import IO, Any, TextIO, final

from rich.console import Console
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Task,
    TaskID,
    TextColumn,
    TimeElapsedColumn,
    TimeRemainingColumn,
)
from rich.progress import Progress as Bar
from rich.table import Column
from rich.text import Text

from hansa.artifacts.metric_series import format_figure
from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo, Tracker, plain
from hansa.artifacts.strict_json import dumps
from hansa.core.escaping import printable
from hansa.core.metric_names import read_figures
from hansa.core.plurals import format_count
from hansa.monitoring.notes import NewNotes, is_left_to_summary
from hansa.monitoring.time_left import TimeLeft, is_query

_PRIORITY_METRICS = ("party_roc_auc", "party_r2", "test_accuracy", "test_loss", "train_loss", "test_roc_auc")
_ROW_STEPS = {"common": "Matched", "predicted": "Predicted"}
"""The steps of a vertical run that report as round 0, by the metric that counts their rows."""
_PARTY_COUNTS = ("party_count", "party_unseen_count")
_SECONDS_BETWEEN_BASELINE_LINES = 1.0
_SECONDS_BETWEEN_ROUND_LINES = 10.0
_MAX_ROUND_LINES = 30


def progress(as_json: bool = False, stream: TextIO | None = None, *, notes: NewNotes | None = None) -> Tracker:
    """Return the tracker that suits ``stream`` (standard error by default): live on a terminal, lines elsewhere."""
    if as_json:
        return JsonLines(sys.stdout)
    console = Console(file=stream or sys.stderr)
    return Live(console, notes=notes) if console.is_terminal else Lines(stream or sys.stderr, notes=notes)


@final
class Lines:
    """A tracker that prints one plain line per round.

    Of a long run, it prints each tenth, the rounds with a new note, and a line after ten seconds of silence.

    >>> import sys
    >>> Lines(sys.stdout).round(RoundRecord(12, {"test_accuracy": 0.9123}, {}, "", 0.0, 0.021))
    round 12  test_accuracy 0.9123  0.02 s
    """

    def __init__(self, stream: TextIO, *, epsilon: bool = False, notes: NewNotes | None = None) -> None:
        self.stream = stream
        self._notes = notes or NewNotes()
        self._epsilon = epsilon
        self._rounds: int | None = None
        self._time_left = TimeLeft(None)
        self._round_printed_at = -math.inf
        self._baselines_printed_at = -math.inf

    def begin(self, info: RunInfo) -> None:
        """Print the run's name and size."""
        self._rounds = info.rounds
        self._time_left = TimeLeft(info.rounds)

        line = printable(info.name) or "run"
        if info.parties:  # a client that only watches a run has no count of parties and parameters
            line += f": {info.describe_parties()}"
            if info.parameters:
                line += f", {info.parameters:,} parameters"
        if info.gpu:
            line += f", on {info.gpu}"
        if info.first_round:
            line += f", from round {info.first_round}"
        print(line, file=self.stream, flush=True)

    def round(self, record: RoundRecord) -> None:
        """Print the metrics of a round."""
        self._time_left.observe(record)

        rounds = self._rounds or 0
        step = rounds // 10 if rounds > _MAX_ROUND_LINES else 1
        is_last = record.round == rounds or "best_round" in record.metrics
        is_overdue = monotonic() - self._round_printed_at >= _SECONDS_BETWEEN_ROUND_LINES
        notes = self._notes.select(record.notes)
        if record.round % step and not (is_last or is_overdue or notes):
            return

        self._round_printed_at = monotonic()
        label = f"round {record.round}"
        if self._rounds and not is_query(record):
            label += f"/{self._rounds}"
        for metric, verb in _ROW_STEPS.items():
            if record.round == 0 and metric in record.metrics:
                label = f"{verb} {format_count(record.metrics[metric], 'row')}"

        note = f"  ({printable(notes)})" if notes else ""
        metrics = format_metrics(record.metrics, epsilon=self._epsilon)
        times = f"{record.seconds:.2f} s  {self._time_left.describe()}".rstrip()
        print(f"{label}  {metrics}  {times}{note}", file=self.stream, flush=True)

    def baselines(self, done: int, total: int, activity: str) -> None:
        """Print the progress of the baselines at their start and end, and in between at most once a second."""
        now = monotonic()
        if done == total or now - self._baselines_printed_at >= _SECONDS_BETWEEN_BASELINE_LINES:
            self._baselines_printed_at = now
            print(f"baselines {done:,}/{total:,}  {activity}".rstrip(), file=self.stream, flush=True)

    def begin_report(self) -> None:
        """Print that the report is being written."""
        print("writing the report", file=self.stream, flush=True)

    def end(self, end: RunEnd) -> None:
        """Print the run's status and cause."""
        _print_repeats(self._notes, self.stream)

        line = f"{end.status} in {end.seconds:.1f} s"
        if end.cause:
            line += f"; {printable(end.cause, 4000)}"
        print(line, file=self.stream, flush=True)


def brief_progress(*, quiet: bool, interval: float = _SECONDS_BETWEEN_ROUND_LINES) -> Tracker:
    """Return the tracker for a command that prints the result itself.

    Args:
        quiet: whether to print only the rounds' notes.
        interval: the seconds between lines of progress, if there is no terminal for a bar.
    """
    console = Console(file=sys.stderr)
    if console.is_terminal and not quiet:
        return Live(console, transient=True, notes=NewNotes(is_left_to_summary))
    return Heartbeat(sys.stderr, math.inf if quiet else interval)


@final
class Heartbeat:
    """A tracker that prints the rounds' notes, and otherwise one line of progress every ``interval`` seconds."""

    def __init__(self, stream: TextIO, interval: float) -> None:
        self.stream = stream
        self._interval = interval
        self._notes = NewNotes(is_left_to_summary)
        self._printed_at = monotonic()
        self._total = ""
        self._time_left = TimeLeft(None)

    def begin(self, info: RunInfo) -> None:
        """Remember the number of rounds, and name the run's GPU unless no progress is wanted."""
        if info.gpu and self._interval < math.inf:
            print(f"Training on {info.gpu}", file=self.stream, flush=True)

        self._total = f"/{info.rounds}" if info.rounds else ""
        self._time_left = TimeLeft(info.rounds)

    def round(self, record: RoundRecord) -> None:
        """Print the round's note, and its metrics if a line is due."""
        total = "" if is_query(record) else self._total
        self._time_left.observe(record)
        self._print_if_due(
            f"round {record.round}{total}  {format_metrics(record.metrics)}  {self._time_left.describe()}"
        )
        if notes := self._notes.select(record.notes):
            print(f"round {record.round}: {printable(notes)}", file=self.stream, flush=True)

    def baselines(self, done: int, total: int, activity: str) -> None:
        """Print the progress of the baselines if a line is due."""
        self._print_if_due(f"baselines {done:,}/{total:,}  {activity}")

    def end(self, end: RunEnd) -> None:
        """Print only which notes recurred, since the command states the outcome."""
        _print_repeats(self._notes, self.stream)

    def _print_if_due(self, line: str) -> None:
        if monotonic() - self._printed_at >= self._interval:
            self._printed_at = monotonic()
            print(line.rstrip(), file=self.stream, flush=True)


@final
class JsonLines:
    """A tracker that prints one JSON object per line: ``{"event": "begin" | "round" | "end", ...}``."""

    def __init__(self, stream: TextIO) -> None:
        self.stream = stream

    def begin(self, info: RunInfo) -> None:
        """Write the run's metadata."""
        self._write("begin", asdict(info))

    def round(self, record: RoundRecord) -> None:
        """Write a round."""
        self._write("round", plain(record))

    def end(self, end: RunEnd) -> None:
        """Write the run's end."""
        self._write("end", asdict(end))

    def _write(self, event: str, data: Mapping[str, Any]) -> None:
        print(dumps({"event": event, **data}), file=self.stream, flush=True)


@final
class Live:
    """A terminal progress bar with the estimated time remaining and the latest metrics."""

    def __init__(
        self, console: Console, *, epsilon: bool = False, transient: bool = False, notes: NewNotes | None = None
    ) -> None:
        self._notes = notes or NewNotes()
        self._epsilon = epsilon
        self._time_left = TimeLeft(None)
        self._bar = make_bar(console)
        self._bar.live.transient = transient
        self._task = self._bar.add_task("run", total=None, metrics="")
        self._baseline_task: TaskID | None = None
        self._report_task: TaskID | None = None

    def begin(self, info: RunInfo) -> None:
        """Name the run's GPU, and draw the empty bar."""
        if info.gpu:
            self._bar.console.print(f"Training on {info.gpu}", highlight=False, markup=False)

        self._time_left = TimeLeft(info.rounds)
        self._bar.update(
            self._task, description=printable(info.name) or "run", total=info.rounds, completed=info.first_round
        )
        self._bar.start()

    def round(self, record: RoundRecord) -> None:
        """Advance the bar and print the round's note, if any."""
        if is_query(record):
            self._bar.tasks[0].total = None

        self._time_left.observe(record)
        self._bar.update(
            self._task,
            completed=record.round,
            seconds_left=self._time_left.seconds,
            metrics=format_metrics(record.metrics, epsilon=self._epsilon),
        )
        if notes := self._notes.select(record.notes):
            self._bar.console.print(
                f"round {record.round}: {printable(notes)}", style="yellow", highlight=False, markup=False
            )

    def baselines(self, done: int, total: int, activity: str) -> None:
        """Advance a second bar for the baselines."""
        if self._baseline_task is None:
            self._baseline_task = self._bar.add_task("baselines", total=total, metrics="")
        self._bar.update(self._baseline_task, completed=done, metrics=activity)

    def begin_report(self) -> None:
        """Show a further bar while the report is being written."""
        self._report_task = self._bar.add_task("report", total=1, metrics="")

    def end(self, end: RunEnd) -> None:
        """Stop the bar, which stays on screen unless it is transient."""
        self._bar.update(self._task, seconds_left=0.0)
        if self._report_task is not None:
            self._bar.update(self._report_task, completed=1)
        self.close()
        _print_repeats(self._notes, self._bar.console.file)

    def close(self) -> None:
        """Restore the terminal. Idempotent."""
        self._bar.stop()


class _TimeLeftColumn(TimeRemainingColumn):
    """Shows a task's field ``seconds_left``, if it is known.

    Rich's own estimate covers the last 30 seconds, so it fails for longer rounds, and for rounds that a hub replays.
    """

    def render(self, task: Task) -> Text:
        seconds = task.fields.get("seconds_left")
        if seconds is None:
            return super().render(task)
        return Text(str(timedelta(seconds=round(seconds))), style="progress.remaining")


def _print_repeats(notes: NewNotes, stream: IO[str]) -> None:
    if repeats := notes.describe_repeats():
        print(printable(repeats), file=stream, flush=True)


def make_bar(console: Console) -> Bar:
    """Return a terminal progress bar. Its tasks need the field ``metrics``, the text to the right of the bar."""
    # Rich narrows the columns that may wrap before it cuts any other. On a narrow terminal, the bar therefore shrinks
    # and the metrics wrap, while the count and the times stay whole.
    return Bar(
        TextColumn("{task.description}", style="bold", markup=False),  # a name could hold markup, links too
        BarColumn(bar_width=28),
        MofNCompleteColumn(table_column=Column(no_wrap=True)),
        TimeElapsedColumn(table_column=Column(no_wrap=True)),
        _TimeLeftColumn(table_column=Column(no_wrap=True)),
        TextColumn("{task.fields[metrics]}", markup=False, table_column=Column(no_wrap=False)),
        console=console,
    )


def format_metrics(metrics: Mapping[str, float], limit: int = 3, *, epsilon: bool = False) -> str:
    """Return the most important metrics in one line, and with ``epsilon`` the privacy budget spent so far."""
    # A metric's spread over the parties says little beside the metric itself, so only the report has it.
    figures = read_figures(metrics)
    names = [name for name in _PRIORITY_METRICS if name in figures]
    for name, figure in figures.items():
        is_measured = figure.name.split in ("test", "party", "train", "device")
        if is_measured and name not in names and name not in _PARTY_COUNTS:
            names.append(name)

    parts = [f"{printable(name)} {format_figure(figures[name])}" for name in names[:limit]]
    if "reports_accepted" in metrics:
        parts.append(f"{metrics['reports_accepted']:,.0f} reports")
    if epsilon and "epsilon" in metrics:
        budget = f" of {metrics['epsilon_limit']:g}" if "epsilon_limit" in metrics else ""
        parts.append(f"epsilon {metrics['epsilon']:.3g}{budget}")

    return "  ".join(parts)
