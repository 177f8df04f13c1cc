"""The sums of a query under ``record_level_dp``, in which each person counts once.

A query's sums add up over rows, and one row changes them by at most the query's sensitivity. So a party computes them
separately for its people with k rows, and divides by k. That needs no support for weights from the query.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

import numpy as np

from hansa.analytics.query import Sums
from hansa.core.table import IN_COHORT, Table
from hansa.core.tensor import Array
from hansa.privacy.persons import count_own_rows

PERSONS_COUNT_ONCE: Final = "At a site with a person column, each person counts once, as the average of their rows."
"""The answer's remark on what was bounded. The server does not know which sites name their persons."""


def sum_over_persons(table: Table, compute_sums: Callable[[Table], Sums]) -> Sums:
    """Return the sums of a table that names its persons, each of whom adds the average of their rows."""
    source = table if table.attrition is None else table.attrition.before
    persons = source.persons
    assert persons is not None

    rows = _select_furthest_rows(table, persons)
    sizes = count_own_rows(persons[rows])

    # A term that depends on no row must count once, or it would reveal how many different sizes there are.
    constants = compute_sums(_take(table, rows[:0]))
    totals = {name: np.array(value, np.float64) for name, value in constants.items()}
    for size in np.unique(sizes):
        sums = compute_sums(_take(table, rows[sizes == size]))
        for name in totals:
            totals[name] += np.subtract(sums[name], constants[name], dtype=np.float64) / size

    return totals


def _select_furthest_rows(table: Table, persons: Array) -> Array:
    """Return each person's rows that pass the most criteria, so that a person is in the cohort if any of their rows is."""
    attrition = table.attrition
    if attrition is None:
        return np.arange(len(table))

    passed = np.where(attrition.excluded_by == IN_COHORT, len(attrition.criteria), attrition.excluded_by)
    most_passed = np.zeros(persons.max(initial=0) + 1, passed.dtype)
    np.maximum.at(most_passed, persons, passed)
    return np.flatnonzero(passed == most_passed[persons])


def _take(table: Table, rows: Array) -> Table:
    """Return the cohort that the table would be if its party had only these rows before the criteria."""
    attrition = table.attrition
    if attrition is None:
        return table.take(rows)

    cohort_rows = np.flatnonzero(attrition.excluded_by == IN_COHORT)
    part = table.take(np.flatnonzero(np.isin(cohort_rows, rows)))
    part.attrition = replace(attrition, before=attrition.before.take(rows), excluded_by=attrition.excluded_by[rows])
    return part
