"""The hook through which a node reuses the tables that it has parsed; see :mod:`hansa.deployment.worker.data.table_cache`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Final, TypeAlias

from hansa.data.readers.raw_table import RawTable

Parse: TypeAlias = Callable[[], list[RawTable]]
Cache: TypeAlias = Callable[[Sequence[Path], str, Parse], list[RawTable]]
"""A function with the arguments and the result of :func:`parse_or_reuse`."""

_ACTIVE: Final[ContextVar[Cache | None]] = ContextVar("table cache", default=None)


@contextmanager
def reuse_tables(cache: Cache | None) -> Iterator[None]:
    """Ask ``cache`` for the tables of the files that are read in this context."""
    token = _ACTIVE.set(cache)
    try:
        yield
    finally:
        _ACTIVE.reset(token)


def parse_or_reuse(paths: Sequence[Path], settings: str, parse: Parse) -> list[RawTable]:
    """Return the result of ``parse()``, which comes from the cache within :func:`reuse_tables`.

    Args:
        paths: all files and folders that ``parse`` reads.
        settings: everything else on which its result depends.
        parse: reads the tables.
    """
    cache = _ACTIVE.get()
    return parse() if cache is None else cache(paths, settings, parse)
