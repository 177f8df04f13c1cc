"""Keeps a slow source between the two steps that read it: examining an offer, and starting its run in the same worker."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any, Final

MIN_SECONDS: Final = 5.0
"""A source that loads faster is read again, which also shows any change to its files."""
_MIN_LIFETIME: Final = 60.0
"""A source is kept for this long, or as long as it took to load. After a late approval it is thus read again."""

_kept: dict[str, Any] = {}


def load[T](key: str, read: Callable[[], T], keep: bool, is_usable: Callable[[T], bool]) -> T:
    """Return the source that was kept under ``key`` if it ``is_usable``, or else ``read()``.

    Either way, no earlier source stays in memory. With ``keep``, the source is always read, and is kept for the next call if that was slow.
    """
    source: T | None = None if keep else _kept.get(key)
    _kept.clear()
    if source is not None and is_usable(source):
        return source
    del source  # free its memory before the next one is read

    started = time.monotonic()
    fresh = read()
    seconds = time.monotonic() - started
    if keep and seconds >= MIN_SECONDS:
        _kept[key] = fresh
        timer = threading.Timer(max(_MIN_LIFETIME, seconds), _kept.clear)
        timer.daemon = True
        timer.start()

    return fresh
