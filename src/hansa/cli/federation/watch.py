"""``hansa watch`` and ``hansa logs``: the live progress and the event log of a federated run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hansa.artifacts.metric_series import format_value, is_counter
from hansa.artifacts.strict_json import dumps
from hansa.cli.federation.next_command import suggest
from hansa.cli.federation.runs import Run, fetch, show_next_steps
from hansa.cli.home import Home, date, hint, home_of, same_home
from hansa.cli.output import Json, Quiet, Verbose, emit, show
from hansa.core.escaping import printable
from hansa.core.patterns.progress import decode_progress, unpack_sums
from hansa.errors import Unreachable

if TYPE_CHECKING:
    from hansa.core.protocol import Progress
    from hansa.deployment.identity import Credentials
    from hansa.deployment.wire.api import Event, RunView

_LOGGED_METRICS = 3
_MAX_TEXT_LENGTH = 4000
_INTERRUPTED = 130
"""The exit code by which a shell reports Ctrl-C."""
Trackers = Annotated[
    list[str] | None,
    typer.Option("--tracker", metavar="NAME", help="Also log the rounds to tensorboard, mlflow or wandb. Repeatable."),
]


def watch(
    run: Run,
    home: Home = None,
    json: Json = False,
    *,
    tracker: Trackers = None,
    quiet: Quiet = False,
    verbose: Verbose = False,
) -> None:
    """Follow a run's progress until it ends.

    If the result must be released by the sites' owners, the command waits for that too. It exits with 0 if the run has
    completed and no owner has withheld its result.
    """
    home_dir = home_of(home, "hansa watch")
    from hansa.deployment import client
    from hansa.deployment.outputs.driver_results import find_home

    credentials = client.credentials_at(home_dir)
    view = client.find_run(credentials, run)

    coordinator_home = find_home(credentials, view)
    offline = {participant.host for participant in view.participants if not participant.connected}
    if coordinator_home is not None and coordinator_home.name in offline and view.ended is None:
        _hint_at_resume(view, home)

    follow(credentials, view, json, home, trackers=tracker or [])


def _hint_at_resume(view: RunView, home: Path | None) -> None:
    hint("The run is paused without its driver, until you resume it or end it with hansa stop")
    suggest(f"resume {view.run[:6]}", home)


def follow(
    credentials: Credentials,
    view: RunView,
    json: bool,
    home: Path | None,
    *,
    trackers: Sequence[str] = (),
    download: bool = False,
) -> None:
    """Display a run until it ends, then exit with its exit code.

    Args:
        credentials: the watching member's credentials.
        view: the run.
        json: whether to print JSON lines.
        home: the value of ``--home``.
        trackers: the values of ``--tracker``.
        download: whether to fetch the run once it has completed.
    """
    from hansa.deployment.outputs.driver_results import find_home
    from hansa.deployment.wire.waiting import describe_holds
    from hansa.remote.coordinator import runs as coordinated_runs
    from hansa.remote.coordinator.home import LOG_FILE

    try:
        view, _ = watch_until_end(credentials, view, json, trackers=trackers)
    except KeyboardInterrupt:
        if coordinated_runs.leave(credentials, view):
            _hint_at_resume(view, home)
        else:
            hint("The run continues, unless you end it with hansa stop")
            suggest(f"watch {view.run[:6]}", home)
        raise typer.Exit(_INTERRUPTED) from None
    except Unreachable:
        if coordinated_runs.leave(credentials, view):
            _hint_at_resume(view, home)
        else:
            hint(f"this does not end the run; once the hub is back: hansa watch {view.run[:6]}{same_home(home)}")
        raise

    coordinated_runs.leave(credentials, view)
    coordinator_home = find_home(credentials, view)
    if coordinator_home is not None and view.status == "failed" and view.party == "server":
        hint(f"the coordinator's log: {coordinator_home / LOG_FILE}")

    if json:
        _emit_end_event(view)

    unavailable = describe_holds(view.holds) if view.status == "completed" else ""
    if unavailable:
        hint(f"the result is {printable(unavailable, _MAX_TEXT_LENGTH)}")
        raise typer.Exit(1)

    if view.status == "completed" and download:
        fetch(view.run, home=home, json=json)
    elif view.status == "completed" and not json:
        show_next_steps(credentials, view.run, home)
    elif view.remedy and not json:
        hint(f"hint: {printable(view.remedy, _MAX_TEXT_LENGTH)}")

    raise typer.Exit(0 if view.status == "completed" else 1)


def watch_until_end(
    credentials: Credentials, view: RunView, json: bool, *, trackers: Sequence[str] = ()
) -> tuple[RunView, Mapping[str, float]]:
    """Display a run until it ends; return its final status and latest metrics.

    Args:
        credentials, view, json, trackers: as in :func:`follow`.
    """
    from hansa.cli.federation.watch_view import WatchView
    from hansa.deployment import client
    from hansa.remote.tracking import TrackerFeed, get_tracker_folder

    feed = TrackerFeed(credentials, view, trackers)
    if {"tensorboard", "wandb"} & set(trackers):
        hint(f"tracker files: {get_tracker_folder(view)}")

    display = WatchView(view, json)

    def on_event(event: Event) -> None:
        display.event(event)
        feed.event(event)

    def on_disconnect(reason: str) -> None:
        display.show_text(f"the hub is unreachable ({reason}); retrying")

    try:
        client.watch(credentials, view.run, on_event, lost=on_disconnect)
    except BaseException:
        display.leave()
        feed.leave()
        raise

    view = client.find_run(credentials, view.run)
    display.end(view)
    feed.end(view)
    return view, display.metrics


def _emit_end_event(view: RunView) -> None:
    """Print how a run ended, as the last line of its events."""
    end_event = {
        "event": "end",
        "run": view.run,
        "status": view.status,
        "cause": view.cause,
        "party": view.party,
        "remedy": view.remedy,
    }
    print(dumps(end_event), flush=True)


def logs(run: Run, home: Home = None, json: Json = False) -> None:
    """Print a run's events, and the logs that sites have released."""
    home_dir = home_of(home, "hansa logs")
    from hansa.cli.federation.watch_view import event_to_json, format_event
    from hansa.deployment import client
    from hansa.deployment.wire.events import LogReleased

    credentials = client.credentials_at(home_dir)
    run_id = client.find_run(credentials, run).run
    events: list[Event] = []
    client.watch(credentials, run_id, events.append, follow=False)

    reports = [None if event.progress is None else decode_progress(event.progress) for event in events]
    if json:
        emit([event_to_json(event, progress) for event, progress in zip(events, reports, strict=True)])
        return

    for event, progress in zip(events, reports, strict=True):
        line = format_event(event) if progress is None else _format_round(event, progress)
        show(f"{date(event.time)}  {line}".rstrip())
        if isinstance(code := event.code, LogReleased):
            show_log_lines(code.text)


def show_log_lines(log: str) -> None:
    """Print a program's log. A gutter precedes every line, so that the program cannot imitate the command's output."""
    for line in log.splitlines():
        show(f"  | {line}")


def _format_round(event: Event, progress: Progress) -> str:
    """Return the log line of a round, with its first few metrics."""
    reported, _ = unpack_sums(progress.metrics)

    # Epsilon is omitted, because the hub states it with its scope when the run completes.
    metrics = [
        f"{printable(name)} {format_value(name, value)}"
        for name, value in reported.items()
        if not name.startswith("epsilon") and not is_counter(name) and name != "round_seconds"
    ]
    shown_metrics = "  ".join(metrics[:_LOGGED_METRICS])
    return f"round {event.round}  {shown_metrics}  {printable(event.text, _MAX_TEXT_LENGTH)}"
