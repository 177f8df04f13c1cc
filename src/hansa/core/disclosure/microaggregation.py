"""Microaggregation: merging neighbouring values until each stands for at least ``min_rows`` people.

Suppression loses the rows of a small cell. If the cells are ordered and only their cumulative sums matter, as for a ROC
curve or a split of a tree, it is better to move those rows into a neighbouring cell.

Reference: Domingo-Ferrer and Mateo-Sanz, "Practical Data-Oriented Microaggregation for Statistical Disclosure Control",
IEEE TKDE 14(1), 2002. This is the univariate method with groups of a fixed size, except that equal values stay together,
and that a group is represented by its median, because a mean would let a single outlier show.
"""

from __future__ import annotations

import numpy as np

from hansa.core.tensor import Array


def group_cells(counts: Array, min_rows: int) -> Array:
    """Return each cell's group, for groups of consecutive cells that hold ``min_rows`` rows if all cells together do.

    >>> group_cells(np.array([2, 9, 5, 3, 3, 1]), min_rows=5).tolist()
    [0, 0, 1, 2, 2, 2]
    """
    groups = []
    full_groups = 0
    rows_in_group = 0.0
    for count in counts.tolist():
        groups.append(full_groups)
        rows_in_group += count
        if rows_in_group >= min_rows:
            full_groups += 1
            rows_in_group = 0.0

    # The cells after the last full group are too small to be a group of their own.
    return np.minimum(np.array(groups, np.intp), max(full_groups - 1, 0))


def merge_small_cells(counts: Array, min_rows: int) -> Array:
    """Return the cell into which each cell's rows move: the one with the median row of its group.

    >>> merge_small_cells(np.array([2, 9, 5, 3, 3, 1]), min_rows=5).tolist()
    [1, 1, 2, 4, 4, 4]
    """
    groups = group_cells(counts, min_rows)
    group_sizes = np.bincount(groups, counts)
    middle_ranks = np.cumsum(group_sizes) - group_sizes / 2
    median_cells = np.searchsorted(np.cumsum(counts), middle_ranks)
    return median_cells[groups]


def microaggregate(values: Array, is_counted: Array, min_rows: int) -> Array:
    """Replace each value by the median of a group of neighbouring values. NaN counts as the largest value.

    >>> microaggregate(np.array([61, 50, 97, 52, 60, 51]), np.ones(6, bool), min_rows=3).tolist()
    [61, 51, 61, 51, 61, 51]

    Args:
        values: a value per row.
        is_counted: a mask with at most one row of each person. Each group has ``min_rows`` of these rows.
        min_rows: the size of a group.
    """
    distinct, cells = np.unique(values, return_inverse=True)
    counts = np.bincount(cells[is_counted], minlength=len(distinct))
    aggregated: Array = distinct[merge_small_cells(counts, min_rows)][cells]
    return aggregated


def select_first_rows(persons: Array | None, size: int, limit: int = 1) -> Array:
    """Return a mask of the first ``limit`` rows of each person among ``size`` rows; without ``persons``, of all rows.

    >>> select_first_rows(np.array([7, 3, 7, 7]), size=4, limit=2).tolist()
    [True, True, True, False]
    """
    is_selected = np.ones(size, bool)
    if persons is not None:
        order = np.argsort(persons, kind="stable")
        ordered = persons[order]
        earlier_rows = np.arange(size) - np.searchsorted(ordered, ordered)
        is_selected[order] = earlier_rows < limit
    return is_selected


def select_varied_rows(persons: Array | None, size: int) -> Array:
    """Return a mask of one row of each person: the first of the first person, the second of the next, and so on in turn.

    Everyone's first row would hide what changes from visit to visit.

    >>> select_varied_rows(np.array([7, 7, 3, 3, 5, 5]), size=6).tolist()
    [True, False, False, True, True, False]
    """
    if persons is None:
        return np.ones(size, bool)

    order = np.argsort(persons, kind="stable")
    _, starts, n_rows = np.unique(persons[order], return_index=True, return_counts=True)
    turns = order[starts].argsort().argsort()  # the persons in the order of their first rows

    is_selected = np.zeros(size, bool)
    is_selected[order[starts + turns % n_rows]] = True
    return is_selected
