"""A count of the rows that the readers leave out of a source, from which a node derives the source's full size.

Which rows are left out depends on their values and on the plan's codebook. Under example-level DP, the number that remain
must therefore not be treated as public; see :attr:`hansa.core.examples.Examples.public_size`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final, final


@final
@dataclass
class SkippedRows:
    """The number of rows that were left out so far, apart from those of a predefined test set.

    Under DP, ``persons`` has a hash of each person of the source, whether or not any of their rows remains.
    """

    count: int = 0
    persons: set[int] = field(default_factory=set)


_ACTIVE: Final[ContextVar[SkippedRows | None]] = ContextVar("skipped rows", default=None)


@contextmanager
def count_skipped_rows() -> Iterator[SkippedRows]:
    """Count the rows that are left out of the sources that are read in this context."""
    skipped = SkippedRows()
    token = _ACTIVE.set(skipped)
    try:
        yield skipped
    finally:
        _ACTIVE.reset(token)


def record_skipped_rows(count: int) -> None:
    """Add to the count of :func:`count_skipped_rows`, if it is active."""
    skipped = _ACTIVE.get()
    if skipped is not None:
        skipped.count += count


def record_persons(hashes: Iterable[int]) -> None:
    """Tell :func:`count_skipped_rows`, if it is active, of the persons of a table from which no row is left out yet."""
    skipped = _ACTIVE.get()
    if skipped is not None:
        skipped.persons.update(hashes)
