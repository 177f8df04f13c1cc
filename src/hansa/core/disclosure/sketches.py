"""Sketches of columns and of sets of rows, which tell whether two of them differ in only a few people.

A study and the earlier ones can have thousands of conditions, which is too many to hold and compare row by row. A sketch
divides the people into a fixed number of buckets, and has one checksum of the values in each. Two sketches thus differ in at
most as many buckets as their columns differ in people, and in exactly as many if no two of those share a bucket. The error
is on the safe side: a large difference may be taken for a small one.
"""

from __future__ import annotations

from typing import Final, final

import numpy as np

from hansa.core.tensor import Array

_MAX_BUCKETS: Final = 4096
_HASH_FACTOR: Final = np.uint64(0x9E3779B97F4A7C15)


@final
class Sketcher:
    """Makes comparable sketches of one table's columns.

    >>> sketcher = Sketcher(4, persons=np.array([0, 1, 1, 2]))
    >>> old = sketcher.sketch_values(np.array([1.0, 2.0, 3.0, 4.0]))
    >>> new = sketcher.sketch_values(np.array([1.0, 7.0, np.nan, 4.0]))
    >>> count_differences(new, old).item()
    1

    Args:
        rows: the table's number of rows.
        persons: each row's person; None if each row is one.
    """

    def __init__(self, rows: int, persons: Array | None) -> None:
        self._buckets = (np.arange(rows) if persons is None else persons) % _MAX_BUCKETS
        self._size = int(self._buckets.max(initial=0)) + 1
        self._row_hashes = mix_bits(np.arange(1, rows + 1, dtype=np.uint64))

    def sketch_values(self, values: Array) -> Array:
        """Return the sketch of a column of floats. A missing value, NaN, adds nothing to it."""
        bits = (values.astype(np.float64) + 0.0).view(np.uint64)  # -0.0 becomes 0.0
        checksums = mix_bits(mix_bits(bits) ^ self._row_hashes) >> np.uint64(32)  # float64 adds 32-bit numbers exactly
        return np.bincount(self._buckets, np.where(np.isnan(values), 0.0, checksums + 1.0), self._size)

    def sketch_rows(self, mask: Array) -> Array:
        """Return the sketch of a set of rows."""
        return self.sketch_values(np.where(mask, 1.0, np.nan))


def count_differences(sketch: Array, others: Array | float) -> Array:
    """Return a lower bound on the people in which a sketch differs from another, or from each of a stack of them.

    The sketch of no rows is zero.
    """
    return np.asarray(np.count_nonzero(sketch != others, axis=-1))


def mix_bits(numbers: Array) -> Array:
    """Hash unsigned 64-bit integers."""
    mixed: Array = (numbers ^ (numbers >> np.uint64(32))) * _HASH_FACTOR
    return mixed ^ (mixed >> np.uint64(29))
