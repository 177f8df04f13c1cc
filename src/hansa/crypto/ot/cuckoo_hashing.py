"""Cuckoo hashing with three hash functions and no stash: each item occupies one of its three candidate slots.

Reference: Pinkas, Schneider and Zohner, "Scalable private set intersection based on OT extension", ACM TOPS 21(2),
2018.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.tensor import Array
from hansa.errors import DataError

_MAX_ROUNDS: Final = 2000
"""The limit on eviction rounds; about 30 suffice for a million items."""


def table_size(items: int) -> int:
    """Return the table size, a multiple of 24: 1.5 slots per item, plus about 270 so that small tables also succeed."""
    return 24 * (items // 16 + 12)


def candidate_slots(hashes: Array, size: int) -> Array:
    """Return each item's three candidate slots, one per third of the table, int64 of shape (n, 3).

    Args:
        hashes: at least 24 pseudorandom bytes per item, uint8 of shape (n, width).
        size: the table size.
    """
    third = size // 3
    words = np.ascontiguousarray(hashes[:, :24]).view("<u8") % np.uint64(third)
    return words.astype(np.int64) + third * np.arange(3)


def build_table(candidates: Array, size: int) -> Array:
    """Insert all items and return the table: the item index in each slot, or -1 if empty; int32 of shape (size,).

    Raises:
        DataError: insertion failed, which is not expected for random slots in a table of :func:`table_size`.

    >>> build_table(np.array([[0, 2, 4], [0, 3, 5]]), 6).tolist()
    [1, -1, 0, -1, -1, -1]
    """
    table = np.full(size, -1, np.int32)
    pending = np.arange(len(candidates), dtype=np.int32)
    hash_index = np.zeros(len(candidates), np.int8)
    for _ in range(_MAX_ROUNDS):
        if not len(pending):
            return table

        # All pending items claim their current candidate at once. Where several claim one slot, one of them wins.
        slots = candidates[pending, hash_index[pending]]
        evicted = table[slots]
        table[slots] = pending
        inserted = table[slots] == pending

        # The losers and the evicted items try their next candidate.
        pending = np.concatenate([pending[~inserted], evicted[inserted & (evicted >= 0)]])
        hash_index[pending] = (hash_index[pending] + 1) % 3

    raise DataError(f"cuckoo hashing failed for {len(pending)} of {len(candidates)} ids; run the PSI with another seed")
