"""Tokenizes the next blocks of a file in threads while the caller stores the last. PyArrow and NumPy release the GIL."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from typing import Final

from hansa.core import threads

_THREADS: Final = 2
"""Each thread holds a block in several forms, so more of them would raise the peak memory."""


def may_use_threads() -> bool:
    """Return whether there is a second core, by PyArrow's count, which follows ``OMP_NUM_THREADS``."""
    import pyarrow as pa

    return not threads.has_address_space_limit() and bool(pa.cpu_count() >= _THREADS)


def call_ahead[T](calls: Iterable[Callable[[], T]], *, in_threads: bool) -> Generator[T]:
    """Yield the results of the calls in their order. Close the generator to end its threads."""
    return threads.call_ahead(calls, threads=_THREADS if in_threads else 1)
