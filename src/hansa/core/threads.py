"""Thread limits for numerical libraries. Multithreading slows small models, and makes sums depend on the thread count."""

from __future__ import annotations

import sys
from collections.abc import Iterator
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
