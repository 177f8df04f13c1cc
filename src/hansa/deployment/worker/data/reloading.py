"""Reads a binding again for a long-running program, whose approval covers the source's later rows."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, final

from hansa.core.examples import Shard
from hansa.data.readers.formats.sniffing import sniff_scheme
from hansa.data.readers.tokenizing.decompression import iter_decompressed
from hansa.deployment.worker.data.binding import read_serialized, stat_files
from hansa.deployment.worker.data.fingerprints import DataChangedError, read_check
from hansa.errors import HansaError

_MIN_INTERVAL: Final = 10.0
"""Seconds between two readings of a source that cannot show whether it has changed, such as a database."""
_IDLE_RATIO: Final = 20
"""A slow source of that kind rests for this many times as long as it took to read."""


@final
class Reloader:
    """Watches a binding from the moment at which it is constructed.

    Args:
        entries: the serialized binding.
        load: reads, verifies and prepares its data, as at the start of the run.

    Attributes:
        problem: why the last reading failed; empty if it did not. It may quote the data.
        ends_mid_line: whether a text file lacked a final line break then. A file that is cut in its last cell still parses.
    """

    def __init__(self, entries: Mapping[str, Any], load: Callable[[], Shard]) -> None:
        self._binding = read_serialized(entries)
        self._check = read_check(entries)
        self._load = load
        self.problem = ""
        self._files = stat_files(self._binding)
        self.ends_mid_line = self._has_open_line()
        self._next_reading = time.monotonic() + _MIN_INTERVAL

    def is_due(self) -> bool:
        """Return whether the source may have changed since it was last read."""
        is_time = time.monotonic() >= self._next_reading

        # A database's new rows may be only in its write-ahead log, even if it is a file.
        if self._binding.parsed_source.scheme == "sql":
            return is_time
        if stat_files(self._binding) != self._files:
            return True

        # Some faults end without a change of the files, such as a missing permission.
        return is_time and (bool(self.problem) or not self._files)

    def reload(self) -> Shard | None:
        """Return the current data; None if it cannot be used, for example because it is being written."""
        with suppress(DataChangedError):
            return self.read_after_restart()
        return None

    def read_after_restart(self) -> Shard | None:
        """Like :meth:`reload`, for a new worker, whose binding the owner may have edited meanwhile.

        Raises:
            DataChangedError: the binding has other settings than were approved, which no later export can mend.
        """
        started = time.monotonic()
        self._files = stat_files(self._binding)
        try:
            shard = self._load()
        except Exception as error:  # the library that reads a damaged file may raise anything
            self._note_problem(error)
            if self._has_other_settings(error):
                raise
            return None
        finally:
            now = time.monotonic()
            self._next_reading = now + max(_MIN_INTERVAL, _IDLE_RATIO * (now - started))

        self.ends_mid_line = self._has_open_line()
        self.problem = ""
        return shard

    def _has_open_line(self) -> bool:
        """Return whether a text file of a table may have lacked its final line break when it was read."""
        if not self._binding.parsed_source.is_table:
            return False

        with suppress(HansaError, OSError):  # reading the rows reports that
            # The reader of any other format notices a cut itself.
            paths = [Path(path) for path, _, _ in self._files]
            texts = [path for path in paths if path.is_file() and not sniff_scheme(path)]

            # A file that has changed meanwhile may have been incomplete when it was parsed, whatever its end is now.
            return any(map(_ends_mid_line, texts)) or (bool(texts) and stat_files(self._binding) != self._files)
        return False

    def _note_problem(self, error: Exception) -> None:
        problem = str(error) if isinstance(error, HansaError) else f"{type(error).__name__}: {error}"
        if problem != self.problem:
            logging.getLogger("hansa.data").warning("the run cannot read its current rows: %s", problem)
        self.problem = problem

    def _has_other_settings(self, error: Exception) -> bool:
        approved = None if self._check is None else self._check.approved
        return (
            isinstance(error, DataChangedError) and approved is not None and error.found.settings != approved.settings
        )


def _ends_mid_line(path: Path) -> bool:
    last_chunks = deque(iter_decompressed(path), maxlen=2)

    # In UTF-16, a zero byte may follow the line break.
    return not b"".join(last_chunks).rstrip(b"\0").endswith((b"\n", b"\r"))
