"""A table of typed columns, each of which is converted when it is first read."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from typing import final

import numpy as np

from hansa.core.table.column import Column
from hansa.core.tensor import Array
from hansa.errors import DataError, nearest


@final
class Table:
    """Named, typed columns of equal length.

    >>> table = Table({"age": Column.from_numbers(np.array([63.0, np.nan, 41.0]))}, 3)
    >>> table.names, table.take(np.array([2, 1]))["age"].to_list()
    (('age',), [41, None])

    Args:
        columns: each column, or a function that returns it. A column that cannot be parsed thus raises only if it is read.
        size: the number of rows.
        target, weight: the columns that the source names as its target and its sample weights; empty for none.
        threshold: the value above which the source counts a target as 1, if it binarizes the target.
        ordinal: for each column that the source encodes as ordinal, its categories in code order.
    """

    __slots__ = ("_columns", "_rows", "_size", "ordinal", "target", "threshold", "weight")

    def __init__(
        self,
        columns: Mapping[str, Column | Callable[[], Column]],
        size: int,
        *,
        target: str = "",
        weight: str = "",
        threshold: float | None = None,
        ordinal: Mapping[str, tuple[str, ...]] | None = None,
    ) -> None:
        self._columns = dict(columns)  # shared with selections of rows, so each column is converted once
        self._size = size
        self._rows: Array | None = None
        self.target, self.weight, self.threshold, self.ordinal = target, weight, threshold, ordinal or {}

    def __len__(self) -> int:
        return self._size

    def __repr__(self) -> str:
        return f"<Table: {len(self):,} rows, {len(self._columns):,} columns>"

    def __contains__(self, name: object) -> bool:
        return name in self._columns

    def __getitem__(self, name: str) -> Column:
        """Return a column.

        Raises:
            DataError: there is no such column, or its cells cannot be parsed.
        """
        column = self._columns.get(name)
        if column is None:
            raise DataError(f"the table has no column {name!r}; {nearest(name, self._columns)}")
        if not isinstance(column, Column):
            column = self._columns[name] = column()
        return column if self._rows is None else column.take(self._rows)

    @property
    def names(self) -> tuple[str, ...]:
        """The column names, in the file's order."""
        return tuple(self._columns)

    def take(self, rows: Array) -> Table:
        """Select rows by their indices, without copying a column."""
        selected = copy.copy(self)
        selected._rows = np.asarray(rows, np.intp) if self._rows is None else self._rows[rows]
        selected._size = len(rows)
        return selected
