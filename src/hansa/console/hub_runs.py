"""A run source backed by a hub, accessed with the member's own certificate.

*Guarantee*: the hub authorizes every request, so the console shows a member only what the hub would.
"""

from __future__ import annotations

import tempfile
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from time import monotonic, sleep
from typing import BinaryIO, Final, final

from hansa.artifacts import model_file
from hansa.artifacts.records import RoundRecord
from hansa.artifacts.saved_run import SavedRun, read_run
from hansa.console.feed import RunEvent
from hansa.console.run_rows import RunRow
from hansa.console.runs.hub_rows import HubRows
from hansa.deployment import client
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.outputs import fetching
from hansa.deployment.store import TERMINAL
from hansa.deployment.wire.api import Event, RunView
from hansa.deployment.wire.timeline import Timeline
from hansa.deployment.wire.waiting import describe_wait
from hansa.errors import ConfigError, HansaError, NotAuthorized

_RUN_ID_LENGTH: Final = 16
"""Length of a run ID."""
POLL_INTERVAL: Final = 5.0
"""Polling interval in seconds, for a member who may not stream a run's events and for changes that cause no event."""


@final
class HubRuns:
    """The runs of a federation.

    Args:
        credentials: returns the member's credentials. It is a callable because certificates get renewed.
        models: whether the user may download the models that the member may fetch.
    """

    def __init__(self, credentials: Callable[[], Credentials], *, models: bool = True) -> None:
        self._credentials = credentials
        self._may_download_models = models
        self._rows = HubRows(credentials)

    def list_rows(self) -> list[RunRow]:
        """Return the runs that the member may see.

        Raises:
            HansaError: the hub refuses, or cannot be reached.
        """
        return self._rows.refresh()

    def open(self, name: str) -> HubRun:
        """Open a run by its full ID.

        Raises:
            HansaError: the member may see none of this name, or the hub cannot be reached.
        """
        if len(name) != _RUN_ID_LENGTH:
            raise ConfigError(f"no run is named {name[:80]!r}")
        return HubRun(self._credentials, name, client.find_run(self._credentials(), name))

    def events(self, name: str) -> list[RunEvent]:
        """Return the events that the hub shows this member.

        Raises:
            HansaError: it refuses, or cannot be reached.
        """
        events: list[RunEvent] = []

        def add(event: Event) -> None:
            # A round's event is shown only for its note.
            if event.kind != "round":
                events.append(RunEvent(event.time, event.kind, event.party, event.round, event.text))
            elif event.text:
                events.append(RunEvent(event.time, "note", event.party, event.round, event.text))

        client.watch(self._credentials(), name, add, follow=False)
        return events

    def model(self, name: str, file: str) -> BinaryIO:
        """Return a model of a run, open for reading; the hub records who takes it.

        Raises:
            HansaError: the hub refuses, has no such file, or cannot be reached.
        """
        if not self._may_download_models:
            raise NotAuthorized("only the node's owner may download models")
        with tempfile.TemporaryDirectory() as tmp_dir:
            files = {path.name: path for path in fetching.fetch(self._credentials(), name, Path(tmp_dir, "run"))}
            if file not in files or not file.endswith(".safetensors"):
                raise ConfigError("the hub has no such model, or you are not authorized to fetch it")
            return files[file].open("rb")  # an open file outlives its deletion


@final
class HubRun:
    """A reader that follows one run through the hub's event stream.

    Fetching the run's files is expensive, so :meth:`read` does it only when the flag ``_needs_fetch`` is set. In between,
    a background thread receives the run's events. It collects the rounds, and sets the flag if the status changes or the
    connection drops. :meth:`read` also polls the hub for the changes that cause no event.

    Args:
        credentials: returns the member's credentials.
        run: the full run ID.
        view: the run as the hub last listed it.
    """

    def __init__(self, credentials: Callable[[], Credentials], run: str, view: RunView | None = None) -> None:
        self._credentials = credentials
        self._run = run
        self._view = view
        self.passes = 1  # A hub's event stream never restarts.

        # The state of read: the last fetched files, and when the hub was last polled.
        self._saved: SavedRun | None = None
        self._checked_at = monotonic()
        self._needs_fetch = threading.Event()
        self._needs_fetch.set()

        # The watcher thread writes these. The first thread is a placeholder that is never started.
        self._watcher = threading.Thread()
        self._timeline = Timeline()
        self._records: list[RoundRecord] = []
        self._last_event = 0

    def read(self) -> SavedRun:
        """Return the run's current state.

        A status change refetches all files except the model. Otherwise only new rounds are received.

        Raises:
            HansaError: the hub refuses, or cannot be reached.
        """
        if self._saved is not None and monotonic() - self._checked_at >= POLL_INTERVAL:
            self._poll(self._saved)

        if self._needs_fetch.is_set():
            self._needs_fetch.clear()  # This comes first, because the status may change again during the fetch.
            try:
                self._saved = self._fetch()
            except BaseException:
                self._needs_fetch.set()
                raise

        assert self._saved is not None
        if not self._has_ended() and not self._watcher.is_alive():
            self._watcher = threading.Thread(target=self._watch, daemon=True)
            self._watcher.start()

        # The stream starts at the first round, so it replaces the fetched rounds once it has overtaken them.
        records = list(self._records)
        if len(records) > len(self._saved.records):
            return replace(self._saved, records=records)
        return self._saved

    def _poll(self, saved: SavedRun) -> None:
        """Look for the changes that no event reports: the run was deleted, or an invited node has disconnected."""
        view = client.find_run(self._credentials(), self._run)
        self._checked_at = monotonic()

        status_changed = view.status != saved.status.get("status")
        answers_changed = self._view is not None and _list_answers(view) != _list_answers(self._view)
        if status_changed or answers_changed:
            self._needs_fetch.set()
        self._view = view

    def _fetch(self) -> SavedRun:
        """Fetch the run's files. The model stays at the hub, and is listed with the size 0 if there should be one."""
        with tempfile.TemporaryDirectory() as tmp_dir:
            folder = Path(tmp_dir, self._run)
            fetching.fetch(self._credentials(), self._run, folder, model=False)
            saved = read_run(folder)

        has_model = saved.status.get("status") in TERMINAL and saved.number("parameters")
        return replace(saved, models={model_file.FILE: 0} if has_model else {})

    def _has_ended(self) -> bool:
        return self._saved is not None and self._saved.status.get("status") in TERMINAL

    def _watch(self) -> None:
        """Receive the run's events from the last one on. This runs in the watcher thread."""
        try:
            # If the connection drops, the next read refetches the files and surfaces the error.
            client.watch(
                self._credentials(),
                self._run,
                self._on_event,
                after=self._last_event,
                lost=lambda _: self._needs_fetch.set(),
            )
        except NotAuthorized:  # a node may fetch its runs' results but not stream their events
            sleep(POLL_INTERVAL)
            self._needs_fetch.set()
        except HansaError:  # the next read restarts the watch
            return

    def _on_event(self, event: Event) -> None:
        self._last_event = event.number
        record = self._timeline.add(event)
        if record is not None:
            self._records.append(record)
        elif event.kind == "status":
            self._needs_fetch.set()


def _list_answers(view: RunView) -> tuple[str, list[tuple[str, str]]]:
    """Return what the run waits for, and each invited party's answer."""
    return describe_wait(view), [(participant.party, participant.answer) for participant in view.participants]
