"""A run source backed by a local directory."""

from __future__ import annotations

import io
import os
import threading
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple, final

from hansa.artifacts.saved_run import IncrementalReader, SavedRun
from hansa.console.feed import REPORT, RunEvent
from hansa.console.run_rows import RunRow, make_row
from hansa.errors import ConfigError
from hansa.monitoring.run_folder import holds_run
from hansa.reporting.facts import get_status
from hansa.reporting.report import render_report


class _CachedRow(NamedTuple):
    """A run's row, and the state of the files from which it was made."""

    stamp: object
    row: RunRow


@final
class Folders:
    """The runs stored in the subdirectories of one directory.

    Args:
        folder: the parent directory.

    Raises:
        ConfigError: the directory is itself a run.
    """

    def __init__(self, folder: Path) -> None:
        if holds_run(folder):
            raise ConfigError(f"{folder} is a single run; pass its parent folder instead: {folder.resolve().parent}")

        self._folder = folder

        # What the last list_rows found, by run name: each row, and the readers of the runs in progress.
        self._rows: dict[str, _CachedRow] = {}
        self._readers: dict[str, IncrementalReader] = {}
        self._lock = threading.Lock()

    def list_rows(self) -> list[RunRow]:
        """Return a row for each run, reading only the files that have changed. A corrupt run is listed as damaged."""
        with self._lock:
            rows = {}
            readers = {}
            for modified, name in self._scan():
                stamp = [_stamp(os.path.join(self._folder, name, file)) for file in ("status.json", "metrics.jsonl")]
                reader = self._readers.get(name)
                cached = self._rows.get(name)
                if cached is None or cached.stamp != stamp:
                    reader = reader or IncrementalReader(self._folder / name)
                    cached = _CachedRow(stamp, _read_row(reader, name, modified))
                rows[name] = cached

                # A reader holds all of a run's records, so it is kept only while more are expected.
                if reader is not None and cached.row.status == "running":
                    readers[name] = reader

            self._rows = rows
            self._readers = readers

        return [cached.row for cached in rows.values()]

    def _scan(self) -> list[tuple[float, str]]:
        """Return each run's modification time and name, most recent first."""
        candidates = []
        with suppress(OSError), os.scandir(self._folder) as entries:
            for entry in entries:
                with suppress(OSError):
                    candidates.append((os.stat(os.path.join(entry.path, "status.json")).st_mtime, entry.name))

        return sorted(candidates, reverse=True)

    def open(self, name: str) -> IncrementalReader:
        """Open a run by its directory name, rejecting path traversal.

        Raises:
            ConfigError: there is no such run.
        """
        is_plain_name = name not in ("", ".", "..") and Path(name).name == name
        if not is_plain_name or not os.path.isdir(self._folder / name):
            raise ConfigError(f"no run is named {name[:80]!r}")
        return IncrementalReader(self._folder / name)

    def events(self, name: str) -> list[RunEvent]:
        """Reconstruct a run's events from its files: round notes, party failures and the final status.

        Raises:
            ConfigError: as :meth:`open`.
        """
        run = self.open(name).read()
        events = [
            RunEvent(time=None, kind="note", party="", round=record.round, text=record.note)
            for record in run.records
            if record.note
        ]
        events += [
            RunEvent(time=None, kind="trouble", party=party, round=None, text=str(reason))
            for party, reason in run.table("failures").items()
        ]

        status = get_status(run)
        cause = str(run.status.get("cause") or "")
        ending = f"{status}: {cause}" if cause else status
        events.append(RunEvent(time=None, kind="status", party="", round=None, text=ending))
        return events

    def open_file(self, name: str, file: str) -> BinaryIO:
        """Return a run's model or its current report, open for reading.

        Raises:
            ConfigError: it has no such file.
        """
        run = self.open(name).read()
        if file == REPORT:
            return io.BytesIO(render_report(run).encode())
        if file not in run.models:
            raise ConfigError(f"the run has no file {file[:80]!r}")
        return (run.folder / file).open("rb")

    def add_results(self, run: SavedRun) -> AbstractContextManager[SavedRun]:
        """Return the run, whose folder has its results already."""
        return nullcontext(run)


def _read_row(reader: IncrementalReader, name: str, modified: float) -> RunRow:
    """Return a run's row, which shows the error if the run cannot be read."""
    try:
        return make_row(reader.read(), modified)
    except ConfigError as error:
        return RunRow(key=name, name=name, status="damaged", note=str(error), began=modified)


def _stamp(path: str) -> tuple[int, int, int] | None:
    """Return a value that changes when a file is written or replaced; None if the file is missing."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size, status.st_ino
