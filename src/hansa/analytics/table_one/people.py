"""The number of people in each column of a Table 1, for cohorts in which a person has several rows."""

from __future__ import annotations

import numpy as np

from hansa.analytics.table_one.suppression import Rows
from hansa.core.disclosure.suppression import find_small_cells
from hansa.core.tensor import Array


def count_people_by_column(rows: Rows, persons: Array | None, n_columns: int) -> Array:
    """Return each column's people, those with several rows in it, and those in several of its groups; shape (3, columns)."""
    counts = np.zeros((3, n_columns))
    masks = rows.list_masks(n_columns)
    if persons is None:
        counts[0] = np.sum(masks, axis=1)
        return counts

    persons = persons[rows.is_used]
    groups_per_person = np.zeros(persons.max(initial=0) + 1, np.int64)
    for column, in_column in enumerate(masks):
        rows_per_person = np.bincount(persons[in_column], minlength=len(groups_per_person))
        counts[:2, column] = np.count_nonzero(rows_per_person), np.count_nonzero(rows_per_person > 1)
        if column:
            groups_per_person += rows_per_person > 0

    counts[2, 0] = np.count_nonzero(groups_per_person > 1)
    return counts


def read_people(total: Array, min_rows: int) -> list[float]:
    """Return each column's people from the pooled counts, with NaN for all groups if any count is small.

    If only one patient has several rows, the group with fewer people than rows would be hers. Likewise, the groups' people
    exceed their total by those who changed their group.
    """
    counts = np.rint(total)
    if find_small_cells(counts, min_rows).any():
        counts[0, 1:] = np.nan

    people: list[float] = counts[0].tolist()
    return people
