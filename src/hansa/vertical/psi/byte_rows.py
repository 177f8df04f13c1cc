"""Sorting and matching of byte strings of one length, such as digests, which are stored as the rows of a uint8 array."""

from __future__ import annotations

import numpy as np

from hansa.core.tensor import Array


def as_byte_strings(values: Array) -> Array:
    """View uint8 rows of shape (n, width) as n byte strings, which NumPy can sort and compare."""
    return np.ascontiguousarray(values).view(f"S{values.shape[1]}")[:, 0]


def argsort_bytes(values: Array) -> Array:
    """Return the lexicographic argsort of byte rows, int64 of shape (n,). A sorted list hides the original order."""
    prefixes = _prefix_as_uint64(values)
    order = np.argsort(prefixes)
    if _has_ties(prefixes[order]):
        return np.argsort(as_byte_strings(values))
    return order


def has_distinct_prefixes(values: Array) -> bool:
    """Return whether the rows differ in their first eight bytes, which is a fast way to prove them distinct."""
    return not _has_ties(np.sort(_prefix_as_uint64(values)))


def _prefix_as_uint64(values: Array) -> Array:
    """Return each row's first eight bytes as a big-endian integer, which sorts alike but many times faster."""
    prefixes = np.zeros((len(values), 8), np.uint8)
    prefixes[:, : values.shape[1]] = values[:, :8]
    return prefixes.view(">u8")[:, 0].astype(np.uint64)


def _has_ties(ordered: Array) -> bool:
    """Return whether a sorted array has a duplicate."""
    return bool((ordered[1:] == ordered[:-1]).any())


def match_rows(ordered: Array, values: Array) -> Array:
    """Return the indices of equal rows in ``ordered`` and in ``values``, int64 of shape (2, matches).

    Args:
        ordered: uint8 of shape (n, width), sorted lexicographically, without duplicates.
        values: uint8 of shape (m, width).

    >>> match_rows(np.array([[1], [3], [7]], np.uint8), np.array([[7], [4], [1]], np.uint8)).tolist()
    [[0, 2], [2, 0]]
    """
    order = argsort_bytes(values)  # sorted queries keep the binary search in the CPU cache
    haystack = as_byte_strings(ordered)
    queries = as_byte_strings(values)[order]

    # A query matches if the row at its insertion point exists and equals it.
    positions = np.searchsorted(haystack, queries)
    hits = np.flatnonzero(positions < len(haystack))
    hits = hits[haystack[positions[hits]] == queries[hits]]

    return np.stack([positions[hits], order[hits]])
