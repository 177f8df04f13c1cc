"""The lifetime of a simulation, during which a learner may keep its model and the parties' data in an accelerator's memory.

Between two runs, the user may change the arrays in place, and wants the memory back.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, Protocol


class _Clearable(Protocol):
    def clear(self) -> None: ...


_SCOPE: Final[ContextVar[dict[int, _Clearable] | None]] = ContextVar("run scope", default=None)


@contextmanager
def open_run_scope() -> Iterator[None]:
    """Mark a run, during which nobody changes an array of examples."""
    caches: dict[int, _Clearable] = {}
    token = _SCOPE.set(caches)
    try:
        yield
    finally:
        _SCOPE.reset(token)
        for cache in caches.values():
            cache.clear()


def is_in_run() -> bool:
    """Return whether a run is open."""
    return _SCOPE.get() is not None


def cache_for_run[T: _Clearable](cache: T) -> T:
    """Return ``cache``, which is cleared when the current run ends, if there is one."""
    caches = _SCOPE.get()
    if caches is not None:
        caches[id(cache)] = cache
    return cache
