"""A run source backed by a hub, accessed with the member's own certificate.

A run's files and its report are those of ``hansa fetch``, because they come from the same functions.

*Guarantee*: the hub authorizes every request, so the console shows a member only what the hub would.
"""

from __future__ import annotations

import logging
import os
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from time import monotonic, sleep
from typing import BinaryIO, Final, final

from hansa.artifacts import model_file
from hansa.artifacts.records import RoundRecord
from hansa.artifacts.saved_run import SavedRun, read_run
from hansa.console.feed import ARCHIVE, RunEvent
from hansa.console.run_rows import RunRow
from hansa.console.runs.hub_rows import HubRows
from hansa.deployment import client
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.outputs import fetching
from hansa.deployment.outputs.download import download
from hansa.deployment.outputs.locations import locate_results
from hansa.deployment.outputs.own_comparison import add_finished_comparison
from hansa.deployment.store import TERMINAL
from hansa.deployment.wire.api import Event, RunView
from hansa.deployment.wire.timeline import Timeline
from hansa.deployment.wire.waiting import describe_holds, describe_state
from hansa.errors import ConfigError, HansaError, NotAuthorized, StoreError
from hansa.reporting import facts
from hansa.reporting.importance import is_interpretable

_log: Final = logging.getLogger(__name__)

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
        return HubRun(self._credentials, name, self._find(name))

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

    def open_file(self, name: str, file: str) -> BinaryIO:
        """Fetch a run, and return one of its files or the archive of all. The hub records who takes a model.

        Raises:
            HansaError: the hub refuses, has no such file, or cannot be reached.
        """
        is_model = file.endswith(".safetensors")
        if is_model and not self._may_download_models:
            raise NotAuthorized("only the node's owner may download models")

        view = self._find(name)
        with_results = is_model or self._may_have_results(view)
        with self._fetch(view.run, with_results=with_results, exports=file == ARCHIVE) as folder:
            credentials = self._credentials()
            if with_results and not is_model and credentials.identity.kind == "node":
                add_finished_comparison(credentials.home, view.run, folder)

            if file == ARCHIVE:
                path = Path(shutil.make_archive(str(folder), "zip", folder))
            elif file in os.listdir(folder) and (folder / file).is_file():
                path = folder / file
            else:
                raise ConfigError("the run has no such file, or you are not authorized to fetch it")
            return path.open("rb")  # an open file outlives its deletion

    @contextmanager
    def add_results(self, run: SavedRun) -> Iterator[SavedRun]:
        """Yield a run with the results that its page shows, and delete their files afterwards.

        A neural network may be large, and the page shows nothing of it. It therefore stays at the hub, and is listed with
        the size 0.

        Raises:
            HansaError: the hub refuses, or cannot be reached.
        """
        name = run.folder.name
        has_ended = run.status.get("status") in TERMINAL and facts.has_started(run)
        if not has_ended or not self._may_have_results(self._find(name)):
            yield run
            return

        credentials = self._credentials()
        has_own_part = credentials.identity.kind == "node" and facts.get_kind(run).layout == "vertical"
        if is_interpretable(run) or has_own_part:
            with ExitStack() as stack:
                try:
                    run = read_run(stack.enter_context(self._fetch(name, with_results=True, exports=False)))
                except (ConfigError, StoreError) as error:  # The rest of the page needs none of this machine's results.
                    _log.warning("the page of run %s lacks its results: %s", name, error)
                yield run
        elif run.number("parameters") and any(result.fetchable for result in locate_results(credentials, name)):
            yield replace(run, models={model_file.FILE: 0})
        else:
            yield run

    def _find(self, name: str) -> RunView:
        if len(name) != _RUN_ID_LENGTH:
            raise ConfigError(f"no run is named {name[:80]!r}")
        return client.find_run(self._credentials(), name)

    def _may_have_results(self, view: RunView) -> bool:
        """Return whether a run has ended, and this user may download its results.

        While an owner holds a result back, only the nodes that must release it may have it.
        """
        identity = self._credentials().identity
        is_holder = identity.kind == "node" and any(hold.node == identity.name for hold in view.holds)
        is_accessible = is_holder or not describe_holds(view.holds)
        return self._may_download_models and view.status in TERMINAL and is_accessible

    @contextmanager
    def _fetch(self, run: str, *, with_results: bool, exports: bool) -> Iterator[Path]:
        """Yield a temporary folder with a run's files; ``exports`` is as for :func:`download`."""
        credentials = self._credentials()
        with tempfile.TemporaryDirectory(prefix="hansa-") as scratch:
            folder = Path(scratch, run)
            if with_results:
                download(credentials.home, credentials, run, folder, _log.warning, exports=exports)
            else:
                fetching.fetch(credentials, run, folder, model=False)
            yield folder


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
        """Fetch the run without its results. The console takes a run's ID from the name of its folder."""
        saved = fetching.read_without_model(self._credentials(), self._run)
        return replace(saved, folder=saved.folder / self._run)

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
    """Return the run's state, and each invited party's answer."""
    return describe_state(view), [(participant.party, participant.answer) for participant in view.participants]
