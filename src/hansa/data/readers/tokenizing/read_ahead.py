"""Tokenizes the next blocks of a file in threads while the caller stores the last. PyArrow and NumPy release the GIL."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

T = TypeVar("T")
_THREADS: Final = 2
"""Each thread holds a block in several forms, so more of them would raise the peak memory."""


def may_use_threads() -> bool:
    """Return whether there is a second core, by PyArrow's count, which follows ``OMP_NUM_THREADS``.

    A thread reserves address space that it never uses, so a process with a limit on that stays serial.
    """
    import pyarrow as pa

    if sys.platform != "win32":
        import resource

        if any(
            resource.getrlimit(kind)[0] != resource.RLIM_INFINITY for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA)
        ):
            return False

    return bool(pa.cpu_count() >= _THREADS)


def call_ahead(calls: Iterable[Callable[[], T]], *, in_threads: bool) -> Generator[T, None, None]:
    """Yield the results of the calls in their order. Close the generator to end its threads."""
    if not in_threads:
        yield from (call() for call in calls)
        return

    pending: deque[Callable[[], T]] = deque()
    with ThreadPoolExecutor(_THREADS) as pool:
        for call in calls:
            pending.append(_submit(pool, call))
            if len(pending) > _THREADS:
                get_result = pending.popleft()
                yield get_result()

        while pending:
            get_result = pending.popleft()
            yield get_result()


def _submit(pool: ThreadPoolExecutor, call: Callable[[], T]) -> Callable[[], T]:
    """Start a call, and return the function that waits for its result."""
    try:
        return pool.submit(call).result
    except RuntimeError:  # no thread can be started, or the program's main thread has ended
        return call
