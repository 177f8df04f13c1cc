"""Trackers for a networked run: they receive its rounds from the hub's event stream."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, final

from hansa.artifacts.records import RunEnd, RunInfo, Status, Tracker, build_round_record
from hansa.artifacts.round_timing import decode_timing
from hansa.artifacts.saved_run import SavedRun, read_tail
from hansa.config.extras import require, tracker_needs
from hansa.core.patterns.progress import decode_progress
from hansa.deployment import client
from hansa.deployment.hub.owner_reasons import strip_reasons
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.outputs import fetching
from hansa.deployment.outputs.download import to_folder_name
from hansa.deployment.wire.api import Event, RunView
from hansa.errors import ConfigError
from hansa.monitoring.by_name import create_tracker, require_known

ENDINGS: Final[dict[str, Status]] = {"completed": "completed", "stopped": "stopped", "failed": "failed"}
"""The statuses of a run that has ended."""


def check_names(trackers: Sequence[Tracker | str]) -> None:
    """Check that the trackers that are given by name can follow a networked run.

    Raises:
        ConfigError: one is unknown or unsuitable, or its library is missing.
    """
    if isinstance(trackers, str):
        raise ConfigError(f"trackers must be a list, such as [{trackers!r}]")

    names = [name for name in trackers if isinstance(name, str)]
    for name in names:
        require_known(name)

    if "otel" in names:
        raise ConfigError("the hub exports a networked run's spans itself: set otlp_endpoint in hub.toml")

    require("the tracker", tracker_needs(names))


def check_settings(trackers: Sequence[str], run_name: str) -> None:
    """Check the settings of the trackers that will follow a run, before it is submitted.

    Raises:
        ConfigError: MLflow's URI is unusable, or its server rejects the credentials. The other trackers have no settings.
    """
    if "mlflow" in trackers:
        create_tracker("mlflow", run_name, Path())


def get_tracker_folder(view: RunView) -> Path:
    """Return the folder of a run's TensorBoard and W&B files. It depends only on the run, so that reattaching finds it."""
    return Path("runs", "trackers", f"{to_folder_name(view.name)}-{view.run}")


@final
class TrackerFeed:
    """Passes a run's events to trackers, each round once.

    The trackers begin with the first round, since only then are the parties known. Each moves from ``_waiting`` to
    ``_begun`` when it is begun, and leaves that list when it is ended, so that neither happens twice.

    Call :meth:`event` for each of the run's events, and then :meth:`end` if the run has ended, or else :meth:`leave`.

    Args:
        credentials: the following member's credentials.
        view: the run.
        trackers: trackers, or their names as for ``--tracker``.

    Raises:
        ConfigError: as for :func:`check_names`.
    """

    def __init__(self, credentials: Credentials, view: RunView, trackers: Sequence[Tracker | str]) -> None:
        check_names(trackers)
        self._credentials = credentials
        self._run = view.run
        self._waiting = [
            create_tracker(tracker, view.name, get_tracker_folder(view)) if isinstance(tracker, str) else tracker
            for tracker in trackers
        ]
        self._begun: list[Tracker] = []

        # The hub's times of the run's start and of the last event that was passed on.
        self._start_time = 0.0
        self._previous_time = 0.0

        # The latest round that was passed on, and the names of its metrics so far.
        self._round = -1
        self._reported: set[str] = set()

    @property
    def _has_trackers(self) -> bool:
        """Whether any tracker has yet to be ended."""
        return bool(self._waiting or self._begun)

    def event(self, event: Event) -> None:
        """Pass on an event if it reports a new round. Peers report the same round, and a resumed run repeats some."""
        if event.progress is None or not self._has_trackers:
            return

        if self._waiting:
            self._begin(self._fetch_state())
            # `_begin` took the start from the run's status, which may lack it.
            self._start_time = min(self._start_time or event.time, event.time)
            self._previous_time = self._start_time

        progress = decode_progress(event.progress)
        if not self._note_if_new(progress.round, set(progress.metrics)):
            return

        elapsed = event.time - self._start_time
        duration = event.time - self._previous_time
        self._previous_time = event.time
        for tracker in self._begun:
            tracker.round(build_round_record(progress, elapsed, duration, decode_timing(event.pace)))

    def _note_if_new(self, round: int, metrics: set[str]) -> bool:
        """Note a report, and return True, if it is of a later round, or adds metrics to the latest one."""
        if round > self._round:
            self._round = round
            self._reported = metrics
            return True
        if round == self._round and not metrics <= self._reported:
            self._reported |= metrics
            return True
        return False

    def end(self, view: RunView) -> None:
        """Tell the trackers how the run ended."""
        if not self._has_trackers:
            return

        state = self._fetch_state()
        self._begin(state)
        status = ENDINGS.get(view.status, "interrupted")
        cause = strip_reasons(view)  # a tracker is often shared with other people
        self._finish(RunEnd(status, cause, state.number("seconds") or 0.0, state.traffic, remedy=view.remedy))

    def leave(self) -> None:
        """Close the trackers, if they are still open, while the run continues."""
        self._finish(RunEnd("interrupted", "", self._previous_time - self._start_time, {}))

    def _finish(self, end: RunEnd) -> None:
        """End the trackers that are open."""
        while self._begun:
            self._begun.pop(0).end(end)

    def _fetch_state(self) -> SavedRun:
        """Download the run's current status and plan from the hub, without its model."""
        with TemporaryDirectory(prefix="hansa-") as scratch:
            fetching.fetch(self._credentials, self._run, Path(scratch, "run"), model=False)
            return read_tail(Path(scratch, "run"))

    def _begin(self, state: SavedRun) -> None:
        """Begin the trackers that are still waiting, and take the run's start time from ``state``."""
        if not self._waiting:
            return

        view = client.find_run(self._credentials, self._run)
        self._start_time = state.number("began") or 0.0
        parties = int(state.number("parties") or 0)
        parameters = int(state.number("parameters") or 0)

        info = RunInfo(
            view.name,
            state.plan,
            view.digest,
            view.rounds,
            parties,
            parameters,
            settings={"run": view.run, "owner": view.owner},
            statement=state.statement,
            members=state.table("members"),
            virtual=False,
            began=self._start_time,
            inputs=state.table("inputs"),
        )
        while self._waiting:
            tracker = self._waiting.pop(0)
            tracker.begin(info)
            self._begun.append(tracker)
