"""Live updates of a run's page: the run is read once for all viewers, and each gets a delta from its own cursor.

A cursor (:class:`Cursor`) counts the changes and rounds that a viewer's page shows. There are no per-viewer queues, so
a slow viewer delays only itself, and one that reconnects receives exactly what it missed.

A :class:`Feed` renders the run into a :class:`Snapshot`. Each snapshot that differs from the last gets the next *change
number*, and each section records the number at which its HTML last changed. A viewer's delta is then the sections that
changed after its cursor, and the metrics of the rounds after it. If the run's rounds restart, the feed takes a new ID,
which invalidates all cursors, so that every viewer reloads.
"""

from __future__ import annotations

import math
import secrets
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, BinaryIO, Final, NamedTuple, Protocol, final

from hansa.artifacts import metric_series
from hansa.artifacts.records import RoundRecord
from hansa.artifacts.saved_run import SavedRun
from hansa.artifacts.strict_json import dumps, finite
from hansa.console.cached_value import CachedValue
from hansa.console.pages import make_run_url
from hansa.console.run_rows import RunRow
from hansa.errors import ConfigError
from hansa.reporting import report
from hansa.reporting.details import DETAILS, baseline_levels, curve_groups, find_full_scale

REPORT: Final = "report.html"
ARCHIVE: Final = "files.zip"
"""The name under which a browser downloads all files of a hub's run."""
MAX_POINTS: Final = 2000
"""Maximum number of rounds in the initial, downsampled curves."""
_MAX_CACHED_DELTAS: Final = 64
"""Maximum number of cursors whose deltas are cached."""

type _AddResults = Callable[[SavedRun], AbstractContextManager[SavedRun]]


class RunReader(Protocol):
    """A reader that is polled while a run is in progress."""

    @property
    def passes(self) -> int:
        """A counter that increases whenever the run's rounds restart."""
        ...

    def read(self) -> SavedRun:
        """Return the run as it is now.

        Raises:
            HansaError: it cannot be read.
        """
        ...


@final
@dataclass(frozen=True)
class RunEvent:
    """An event of a run.

    Args:
        time: POSIX seconds, or None if unknown.
        kind: such as "status", "answer", "trouble", "refused" or "note".
        party: the party concerned, if any.
        round: the round, if any.
        text: the message.
    """

    time: float | None
    kind: str
    party: str
    round: int | None
    text: str


class Source(Protocol):
    """The runs that a console shows."""

    def list_rows(self) -> list[RunRow]:
        """Return all runs, as rows of the table.

        Raises:
            HansaError: their hub refuses, or is unreachable.
        """
        ...

    def open(self, name: str) -> RunReader:
        """Return a run by the name of its folder.

        Raises:
            HansaError: there is none.
        """
        ...

    def events(self, name: str) -> list[RunEvent]:
        """Return the events of a run, the oldest first, without the metrics of its rounds.

        Raises:
            HansaError: there is no such run, or its hub is unreachable.
        """
        ...

    def open_file(self, name: str, file: str) -> BinaryIO:
        """Return a run's model, its :data:`REPORT` or a hub's :data:`ARCHIVE`, open for reading.

        Raises:
            HansaError: there is none, or it is not shown here.
        """
        ...

    def add_results(self, run: SavedRun) -> AbstractContextManager[SavedRun]:
        """Return a context in which a run's folder has the results that its page shows, such as a model's columns.

        Raises:
            HansaError: they cannot be fetched.
        """
        ...


@final
@dataclass(frozen=True)
class Cursor:
    """A viewer's cursor in a feed, sent as the server-sent event ID.

    Args:
        feed: the feed's random ID. Change numbers are valid only within one feed.
        change: the last change that the page shows.
        rounds: the number of rounds that it shows.
    """

    feed: str = ""
    change: int = 0
    rounds: int = 0

    def __str__(self) -> str:
        return f"{self.feed}.{self.change}.{self.rounds}"

    @staticmethod
    def of(text: str) -> Cursor:
        """Parse a cursor. Invalid input gives the initial cursor."""
        feed, _, numbers = text.partition(".")
        change, _, rounds = numbers.partition(".")
        if not (change.isascii() and rounds.isascii() and change.isdecimal() and rounds.isdecimal()):
            return Cursor()
        return Cursor(feed, int(change[:18]), int(rounds[:18]))


class Section(NamedTuple):
    """A section of a run's page, with the number of the change that last updated it."""

    change: int
    html: str


@final
@dataclass(frozen=True)
class Snapshot:
    """A snapshot of a run and its rendered page.

    Args:
        run: the run.
        sections: the page's sections, by name.
        cursor: the snapshot's cursor.
        baselines_change: the number of the change that last updated the curves' baselines.
        deltas: cached deltas to this snapshot, by starting cursor. Most viewers share one cursor.
    """

    run: SavedRun
    sections: Mapping[str, Section]
    cursor: Cursor
    baselines_change: int = 0
    deltas: dict[Cursor, bytes] = field(default_factory=dict, compare=False)

    @property
    def parts(self) -> dict[str, str]:
        """The parts of the page, by name."""
        return {name: section.html for name, section in self.sections.items()}


@final
class Feed:
    """One run's live page, shared by all its viewers.

    Args:
        reader: the run's reader.
        now: a monotonic clock, in seconds.
        add_results: as :meth:`Source.add_results`.
    """

    def __init__(self, reader: RunReader, now: Callable[[], float], add_results: _AddResults = nullcontext) -> None:
        self._reader = reader
        self._reading = threading.Lock()
        self._add_results = add_results
        self._previous: Snapshot | None = None
        self._passes = 0  # The reader's count of restarts when it read the previous snapshot.
        self._page = CachedValue(self._read_snapshot, now)
        self._details = {name: CachedValue(partial(self._render_detail, name), now) for name in DETAILS}

    @property
    def is_fresh(self) -> bool:
        """Whether :meth:`refresh` returns at once."""
        return self._page.is_fresh

    def refresh(self) -> Snapshot:
        """Return the current snapshot, which may be cached.

        Raises:
            HansaError: the run was deleted or is corrupt, or its hub is unreachable.
        """
        return self._page.get()

    def read(self) -> SavedRun:
        """Return the run as it is now, without rendering its page or fetching its results. Raises as :meth:`refresh` does."""
        with self._reading:
            return self._reader.read()

    def detail(self, name: str) -> str:
        """Return the HTML of a collapsible section.

        Raises:
            HansaError: there is none of this name; or as :meth:`refresh`.
        """
        if name not in self._details:
            raise ConfigError(f"a run's page has no section {name[:80]!r}")
        return self._details[name].get()

    def _read_snapshot(self) -> Snapshot:
        """Read the run, and build its snapshot on the previous one, unless the rounds have restarted since."""
        with self._reading:
            run = self._reader.read()
            passes = self._reader.passes

        previous = self._previous if passes == self._passes else None
        snapshot = _build_snapshot(run, previous, self._add_results)
        self._previous = snapshot
        self._passes = passes
        return snapshot

    def _render_detail(self, name: str) -> str:
        return DETAILS[name].render(self.refresh().run)

    def since(self, cursor: Cursor) -> tuple[bytes, Cursor]:
        """Return the events that update a page from ``cursor``, and the new cursor.

        Raises:
            HansaError: as :meth:`refresh`.
        """
        snapshot = self.refresh()
        if cursor == snapshot.cursor:
            return b"", cursor

        events = snapshot.deltas.get(cursor)
        if events is None:
            events = _encode_delta(snapshot, cursor)
            if len(snapshot.deltas) < _MAX_CACHED_DELTAS:
                snapshot.deltas[cursor] = events

        return events, snapshot.cursor


def _encode_delta(snapshot: Snapshot, cursor: Cursor) -> bytes:
    """Encode the delta from ``cursor`` to the snapshot as server-sent events."""
    current = snapshot.cursor
    resumable = cursor.feed == current.feed and cursor.rounds <= current.rounds
    start = cursor if resumable else Cursor()
    events = [
        _encode_event("part", {"name": name, "html": section.html})
        for name, section in snapshot.sections.items()
        if section.change > start.change
    ]

    new_records = snapshot.run.records[cursor.rounds : current.rounds]
    have_baselines_changed = snapshot.baselines_change > start.change
    if not resumable or have_baselines_changed:
        events.append(_encode_event("curves", {}))  # This makes the page fetch all curves again.
    elif new_records:
        events.append(_encode_event("rounds", points(new_records)))

    # Only the last event carries the ID, so a viewer that gets a partial delta reconnects with its old cursor.
    if events:
        events[-1] = f"id: {current}\n".encode() + events[-1]
    return b"".join(events)


def _build_snapshot(run: SavedRun, previous: Snapshot | None, add_results: _AddResults) -> Snapshot:
    """Build the next snapshot, giving a new change number to each section whose HTML differs."""
    if previous is None:
        previous = Snapshot(run, {}, Cursor(secrets.token_hex(4)))
    elif _get_visible_state(run) == _get_visible_state(previous.run):
        return replace(previous, run=run)

    cursor = Cursor(previous.cursor.feed, previous.cursor.change + 1, len(run.records))
    url = f"{make_run_url(run.folder.name)}/"

    with add_results(run) as whole_run:
        rendered = report.render_sections(whole_run, url)

    sections = dict(previous.sections)
    for name, html in rendered.items():
        if name not in sections or sections[name].html != html:
            sections[name] = Section(cursor.change, html)

    same_baselines = run.table("baselines") == previous.run.table("baselines")
    baselines_change = previous.baselines_change if same_baselines else cursor.change
    return Snapshot(run, sections, cursor, baselines_change=baselines_change)


def curves(run: SavedRun) -> dict[str, Any]:
    """Return the curves of a run: the charts with their lines, and the points of at most :data:`MAX_POINTS` rounds."""
    step = max(1, math.ceil(len(run.records) / MAX_POINTS))
    sampled = [*run.records[:-1:step], *run.records[-1:]]  # The last round is always included.
    charts = curve_groups(run)
    full_scales = {title: find_full_scale(run, lines.values()) for title, lines in charts.items()}
    series = points(sampled)

    # Each baseline is added to its chart as a constant metric, which is drawn as a horizontal line.
    for title, lines in charts.items():
        for name, value in baseline_levels(run, lines).items():
            metric = f"{title}: {name}"
            lines[name] = metric
            series["values"][metric] = [value] * len(sampled)

    return {"charts": charts, "full": full_scales, "every": step, **series}


def points(records: Sequence[RoundRecord]) -> dict[str, Any]:
    """Return the round numbers and each metric's values: None if not finite, an empty string if missing."""
    values = {}
    for name in metric_series.list_metric_names(records):
        values[name] = [finite(record.metrics[name]) if name in record.metrics else "" for record in records]
    return {"rounds": [record.round for record in records], "values": values}


def _get_visible_state(run: SavedRun) -> tuple[int, Mapping[str, Any], Mapping[str, Any]]:
    """Return the parts of a run that change as it progresses. While they are equal, the page is not rendered again."""
    return len(run.records), run.status, run.traffic


def _encode_event(kind: str, data: Any) -> bytes:
    return f"event: {kind}\ndata: {dumps(data)}\n\n".encode()
