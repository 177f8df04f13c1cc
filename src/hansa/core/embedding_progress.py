"""How far a backbone has come with a table, for whoever waits for it.

The progress changes no result, and its listener is many calls above the backbone, so a context variable connects them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Final, TypeAlias

PERCENT_STEP: Final = 10
"""The resolution of the progress. Exact shares would tell the hub a node's number of rows, so they are rounded down."""

_Listener: TypeAlias = Callable[[float], None]
_listener: Final[ContextVar[_Listener | None]] = ContextVar("embedding_progress", default=None)


def report_progress(share: float) -> None:
    """Report that this share of the current column's work is done."""
    listener = _listener.get()
    if listener is not None:
        listener(share)


def watch_progress(on_step: Callable[[int], None]) -> AbstractContextManager[None]:
    """Return a context in which ``on_step`` gets a table's percentage whenever it changes. Each table begins at 0.

    >>> with watch_progress(print), track_column(1, count=2):
    ...     for share in (0.0, 0.1, 0.5):
    ...         report_progress(share)
    50
    70
    """
    latest = None

    def listen(share: float) -> None:
        nonlocal latest
        percent = math.floor(100 * share / PERCENT_STEP) * PERCENT_STEP
        if percent != latest:
            latest = percent
            on_step(percent)

    return _listening(listen)


def track_column(index: int, *, count: int) -> AbstractContextManager[None]:
    """Return the context for one of a table's ``count`` embedded columns, which have equal parts in its progress."""
    outer = _listener.get()
    if outer is None:
        return _listening(None)
    return _listening(lambda share: outer((index + share) / count))


@contextmanager
def _listening(listener: _Listener | None) -> Iterator[None]:
    token = _listener.set(listener)
    try:
        yield
    finally:
        _listener.reset(token)
