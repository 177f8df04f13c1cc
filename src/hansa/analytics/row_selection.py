"""How a query declares which of the cohort's rows it uses; see :meth:`hansa.analytics.Query.select_rows`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias, final

import numpy as np

from hansa.analytics.table import Table
from hansa.core.tensor import Array

AnswerColumns: TypeAlias = Mapping[str, Sequence[float]]


@final
@dataclass(frozen=True)
class RowFilter:
    """One reason for which a query leaves rows out.

    Args:
        reason: a phrase that completes "left out for", such as "a missing value in age".
        keeps: returns the mask of the rows to which the reason does not apply.
        tests_labels: whether the plan chooses the values that are kept. Its rows are counted like any others.
    """

    reason: str
    keeps: Callable[[Table], Array]
    tests_labels: bool = False


@final
@dataclass(frozen=True)
class RowSelection:
    """The rows that a query uses, and how their number could undo a suppression in its answer.

    Args:
        filters: the reasons for leaving rows out, other than a weight of zero. A row counts for the first that applies.
        is_total_revealing: given the answer's columns, the number of used rows and ``min_rows``, returns whether that number would
            reveal a count which the answer suppresses.
    """

    filters: Sequence[RowFilter] = ()
    is_total_revealing: Callable[[AnswerColumns, int, int], bool] | None = None

    def apply_filters(self, table: Table) -> Array:
        """Return the mask of the rows that every filter keeps."""
        is_kept = np.ones(len(table), bool)
        for row_filter in self.filters:
            is_kept &= row_filter.keeps(table)
        return is_kept


def has_suppressed_value(columns: AnswerColumns, rows_used: int, min_rows: int) -> bool:
    """Return whether the answer lacks any value. This is the cautious choice for ``RowSelection.is_total_revealing``."""
    return any(np.isnan(column).any() for column in columns.values())


def find_values(table: Table, name: str) -> Array:
    """Return the mask of the rows that have a value in a column of any type."""
    return table.read_column(name).valid


def find_numbers(table: Table, name: str) -> Array:
    """Return the mask of the rows that have a number in a column. A category outside a declared order has none."""
    return table.find_numbers([name])[:, 0]


def describe_missing(names: Sequence[str]) -> str:
    """Return the reason for leaving out the rows that lack a value in one of these columns.

    >>> describe_missing(["age", "sex", "bmi"])
    'a missing value in age, sex or bmi'
    """
    *others, last = dict.fromkeys(names)
    listing = f"{', '.join(others)} or {last}" if others else last
    return f"a missing value in {listing}"


def require_all_columns(names: Sequence[str], find: Callable[[Table, str], Array] = find_numbers) -> RowFilter:
    """Return the filter of a query on complete cases; ``find`` returns the rows that have a value in one column."""

    def find_complete(table: Table) -> Array:
        if find is find_numbers and names:
            return np.asarray(table.find_numbers(names).all(axis=1))

        is_complete: Array = np.all([find(table, name) for name in names], axis=0)
        return is_complete

    return RowFilter(describe_missing(names), find_complete)


def select_available_cases(names: Sequence[str]) -> RowSelection:
    """Return the selection of a query that treats each column on its own, so that it uses a row with any value."""
    if len(names) == 1:
        return RowSelection([require_all_columns(names)])

    def find_any_value(table: Table) -> Array:
        return np.asarray(table.find_numbers(names).any(axis=1))

    any_value = RowFilter("missing values in all of the columns", find_any_value)
    return RowSelection([any_value])
