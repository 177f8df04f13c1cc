"""Thread limits for numerical libraries, and calls in threads.

Multithreading slows small models, and makes sums depend on the thread count.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import lru_cache

from threadpoolctl import ThreadpoolController


def _get_import_state() -> tuple[int, str]:
    """Return the number of loaded modules and the newest one's name. Comparing all their names would take milliseconds."""
    while True:
        with suppress(RuntimeError):  # another thread has just imported a module
            return len(sys.modules), next(reversed(sys.modules))


@lru_cache(maxsize=1)
def _find_libraries(import_state: tuple[int, str]) -> ThreadpoolController:
    """Find the loaded numerical libraries. Cached, since it costs as much as a small simulation and only imports change it."""
    return ThreadpoolController()


@contextmanager
def limit_threads(count: int) -> Iterator[None]:
    """Limit the BLAS and OpenMP libraries of this process, and PyTorch where it is loaded, to ``count`` threads."""
    torch = sys.modules.get("torch")
    previous = torch.get_num_threads() if torch is not None else 0
    if torch is not None:
        torch.set_num_threads(count)

    try:
        with _find_libraries(_get_import_state()).limit(limits=count):
            yield
    finally:
        if torch is not None:
            torch.set_num_threads(previous)


def has_address_space_limit() -> bool:
    """Return whether this process should start no threads, each of which reserves address space that it never uses."""
    if sys.platform == "win32":
        return False

    import resource

    kinds = (resource.RLIMIT_AS, resource.RLIMIT_DATA)
    return any(resource.getrlimit(kind)[0] != resource.RLIM_INFINITY for kind in kinds)


def call_ahead[T](calls: Iterable[Callable[[], T]], *, threads: int) -> Generator[T]:
    """Yield the results of the calls in their order. Close the generator to end its threads."""
    if threads <= 1:
        yield from (call() for call in calls)
        return

    pending: deque[Callable[[], T]] = deque()
    with ThreadPoolExecutor(threads) as pool:
        for call in calls:
            pending.append(_submit(pool, call))
            if len(pending) > threads:
                get_result = pending.popleft()
                yield get_result()

        while pending:
            get_result = pending.popleft()
            yield get_result()


def _submit[T](pool: ThreadPoolExecutor, call: Callable[[], T]) -> Callable[[], T]:
    """Start a call, and return the function that waits for its result."""
    try:
        return pool.submit(call).result
    except RuntimeError:  # no thread can be started, or the program's main thread has ended
        return call
