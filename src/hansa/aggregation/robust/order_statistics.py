"""Coordinate-wise order statistics with a pruned sorting network.

The updates form a matrix with one row per client, which is processed in blocks of columns. A value's *rank* is its
index in its sorted column.

Each comparator takes the element-wise minimum and maximum of two whole rows, which vectorizes well. The network is
Batcher's odd-even merge sort, without the comparators that cannot affect the requested ranks.

Source: Batcher, "Sorting Networks and Their Applications", AFIPS 1968.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Final, TypeAlias

import numpy as np

from hansa.aggregation.robust.vectors import Vectors
from hansa.core.tensor import Array

Comparator: TypeAlias = tuple[int, int, bool, bool]
"""The row that receives the minimum, the row that receives the maximum, and whether each of them is read later."""
MAX_NETWORK_ROWS: Final = 1000
"""Up to this many rows, the network was measured to be faster than NumPy's column-wise sort."""


def compute_trimmed_mean(vectors: Vectors, n_trim: int) -> Array:
    """Return each coordinate's mean without its ``n_trim`` smallest and ``n_trim`` largest values, shape (size,).

    >>> compute_trimmed_mean(Vectors([np.array([1.0]), np.array([3.0]), np.array([2.0]), np.array([9e9])]), 1).tolist()
    [2.5]
    """
    count = vectors.count
    size = vectors.size
    result = np.empty(size, vectors.dtype)
    for start, block in vectors.blocks():
        rows = _sort_columns(block, n_trim, count - n_trim)
        result[start : start + block.shape[1]] = _mean(rows[n_trim : count - n_trim])

    return result


def compute_mean_around_median(vectors: Vectors, n_keep: int) -> Array:
    """Return the mean of the ``n_keep`` values closest to each coordinate's median, shape (size,).

    >>> compute_mean_around_median(Vectors([np.array([1.0]), np.array([3.0]), np.array([2.5]), np.array([9e9])]), 2).tolist()
    [2.75]
    """
    count = vectors.count
    size = vectors.size

    result = np.empty(size, vectors.dtype)
    for start, block in vectors.blocks():
        rows = _sort_columns(block, 0, count, ordered=True)
        median = (rows[(count - 1) // 2] + rows[count // 2]) / 2

        # The closest values form a window in sorted order, which starts as the first `n_keep` rows. In each column,
        # the next value replaces the window's smallest if it is closer to the median. These rows act as a ring buffer,
        # so the smallest is in row `rank % n_keep`. Once a column rejects a value, it rejects all later ones.
        for rank in range(n_keep, count):
            smallest = rows[rank % n_keep]
            candidate = rows[rank]
            np.copyto(smallest, candidate, where=candidate - median < median - smallest)
        result[start : start + block.shape[1]] = _mean(rows[:n_keep])

    return result


def _sort_columns(block: Array, first: int, last: int, *, ordered: bool = False) -> list[Array]:
    """Return the block's rows, of which rows ``first:last`` hold each column's values of those ranks.

    These rows are sorted among themselves only if ``ordered`` is set, and the others are arbitrary. The block may be
    overwritten.
    """
    if len(block) > MAX_NETWORK_ROWS:
        return list(np.ascontiguousarray(np.sort(block.T, axis=1).T))
    rows = list(block)
    apply_network(rows, build_network(len(block), first, last, ordered=ordered))
    return rows


def _mean(rows: Sequence[Array]) -> Array:
    """Return the element-wise mean of the rows, in their dtype and without stacking them."""
    total = rows[0].copy()
    for row in rows[1:]:
        total += row
    total *= total.dtype.type(1 / len(rows))
    return total


def apply_network(rows: list[Array], network: Sequence[Comparator]) -> None:
    """Apply ``network`` to every column of ``rows``, overwriting and reordering the row buffers."""
    spare = np.empty_like(rows[0])
    for low, high, low_read, high_read in network:
        low_row = rows[low]
        high_row = rows[high]
        if not high_read:
            np.minimum(low_row, high_row, out=low_row)
        elif not low_read:
            np.maximum(low_row, high_row, out=high_row)
        else:
            # Both results are needed, so the minimum goes to the spare buffer, which then trades places with the row.
            np.minimum(low_row, high_row, out=spare)
            np.maximum(low_row, high_row, out=high_row)
            rows[low] = spare
            spare = low_row


@lru_cache(maxsize=64)
def build_network(count: int, first: int, last: int, *, ordered: bool = False) -> tuple[Comparator, ...]:
    """Return a network that moves the values of ranks ``first:last`` of each column into rows ``first:last``.

    These rows are sorted among themselves only if ``ordered`` is set.

    >>> build_network(3, 1, 2)
    ((0, 1, True, True), (0, 2, False, True), (1, 2, True, False))
    """
    # This is a backward liveness analysis. The rows in `summed` only feed the final sum, so their relative order is
    # irrelevant. Those in `read` must hold their exact value, because a later comparator or the caller reads them.
    wanted = set(range(first, last))
    summed = set() if ordered else wanted
    read = wanted if ordered else set()

    network: list[Comparator] = []
    for low, high in reversed(_build_batcher_network(count)):
        live = summed | read
        only_reorders_sum = low in summed and high in summed
        is_dead = low not in live and high not in live
        if only_reorders_sum or is_dead:
            continue

        network.append((low, high, low in live, high in live))
        summed -= {low, high}
        read |= {low, high}

    return tuple(reversed(network))


def _build_batcher_network(count: int) -> list[tuple[int, int]]:
    """Return the comparators of odd-even merge sort in execution order."""
    pairs = list[tuple[int, int]]()
    run_length = 1
    while run_length < count:
        # Merge neighbouring sorted runs. A comparator never crosses from one merged run into the next.
        merged_length = 2 * run_length
        stride = run_length
        while stride:
            for start in range(stride % run_length, count - stride, 2 * stride):
                for low in range(start, min(start + stride, count - stride)):
                    high = low + stride
                    if low // merged_length == high // merged_length:
                        pairs.append((low, high))
            stride //= 2

        run_length = merged_length

    return pairs
