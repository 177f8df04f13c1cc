"""Thread limits for numerical libraries. Multithreading slows small models, and makes sums depend on the thread count."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache

from threadpoolctl import ThreadpoolController


@lru_cache(maxsize=1)
def _find_libraries(modules: frozenset[str]) -> ThreadpoolController:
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
        with _find_libraries(frozenset(sys.modules)).limit(limits=count):
            yield
    finally:
        if torch is not None:
            torch.set_num_threads(previous)
