"""The rows behind a query's sums, and sketches of them that stay comparable when the table changes.

A sketch divides the people into buckets by the content of their rows, and has one checksum for each. Reordering the table
thus changes nothing, an erasure or an addition changes one bucket, and a correction changes two.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, final

import numpy as np

from hansa.core.rng import mix_bits
from hansa.core.tensor import Array

CHECKSUM_TYPE: Final = "<u2"
_BUCKETS: Final = 1024


@final
@dataclass(frozen=True, eq=False)
class RowSet:
    """The rows of a cohort that one query uses, as far as a site can tell before the run.

    Args:
        columns: the columns and variables that it reads. Each counts in those of the rows in which it has a value.
        rows: the mask of the rows.
        selected: the mask of the rows that its listed levels, weights and formula would keep if no value were missing.
        factors: the columns for whose levels it has separate sums.
        weights: the column with the plan's sample weights; empty for none.
        criteria: each ``where`` that narrows the cohort, with the mask of the rows that meet it. Every later mask, and so
            ``rows`` and ``selected``, covers only the rows that remain.
    """

    columns: frozenset[str]
    rows: Array
    selected: Array
    factors: tuple[str, ...] = ()
    weights: str = ""
    criteria: tuple[tuple[str, Array], ...] = ()


@final
class ContentSketcher:
    """Makes sketches that do not depend on the order of the rows. Nodes store them, so the hashes must never change.

    Args:
        contents: a uint64 hash of each row.
        persons: each row's person; None if each row is one.
    """

    def __init__(self, contents: Array, persons: Array | None) -> None:
        self._persons = np.arange(len(contents)) if persons is None else np.unique(persons, return_inverse=True)[1]
        totals = np.zeros(self._persons.max(initial=-1) + 1, np.uint64)
        np.add.at(totals, self._persons, contents)

        # People with equal rows are numbered, so that they fall into different buckets.
        order = np.argsort(totals)
        ordered = totals[order]
        totals[order] += (np.arange(len(order)) - np.searchsorted(ordered, ordered)).astype(np.uint64)

        identities = mix_bits(totals)[self._persons]
        self._buckets = (identities % np.uint64(_BUCKETS)).astype(np.intp)
        self._hashes = mix_bits(identities + contents)

    def sketch(self, rows: Array, values: Array | None = None) -> tuple[int, bytes]:
        """Return the number of people in the rows with these indices, and the checksums of the rows or of their values."""
        hashes = self._hashes[rows] if values is None else mix_bits(self._hashes[rows] + values)
        terms = (hashes >> np.uint64(48)) | np.uint64(1)  # no single row adds zero
        sums = np.bincount(self._buckets[rows], terms.astype(np.float64), _BUCKETS)

        people = int(np.count_nonzero(np.bincount(self._persons[rows])))
        return people, sums.astype(np.uint64).astype(CHECKSUM_TYPE).tobytes()
