"""Reads a binding again for a long-running program, if its owner has set ``on_change = "continue"``."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from typing import Any, Final, final

from hansa.core.examples import Shard
from hansa.deployment.worker.data.binding import read_serialized, stat_files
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
    """

    def __init__(self, entries: Mapping[str, Any], load: Callable[[], Shard]) -> None:
        self._binding = read_serialized(entries)
        self._load = load
        self._files = stat_files(self._binding)
        self._next_reading = time.monotonic() + _MIN_INTERVAL

    def is_due(self) -> bool:
        """Return whether the source may have changed since it was last read."""
        # A database's new rows may be only in its write-ahead log, even if it is a file.
        if not self._files or self._binding.parsed_source.scheme == "sql":
            return time.monotonic() >= self._next_reading
        return stat_files(self._binding) != self._files

    def reload(self) -> Shard | None:
        """Return the current data; None if it cannot be used, for example because it is being written."""
        started = time.monotonic()
        self._files = stat_files(self._binding) or self._files
        try:
            return self._load()
        except HansaError as error:
            logging.getLogger("hansa.data").warning("the run keeps its earlier rows: %s", error)
            return None
        finally:
            now = time.monotonic()
            self._next_reading = now + max(_MIN_INTERVAL, _IDLE_RATIO * (now - started))
