"""Several numeric columns of a source as one matrix, from which a small selection of rows is read in one step.

Reading a column costs about as much as copying two thousand values, however few rows it has. For a thousand simulated
parties with twenty rows and a hundred columns each, that would be nearly all the work of a query.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Final, NamedTuple, final

import numpy as np

from hansa.core.table.column import Column
from hansa.core.tensor import Array

SMALL_TABLE_ROWS: Final = 2048
"""Up to this number of rows, the fixed cost of handling a column exceeds that of its values."""
_MAX_MATRICES: Final = 4
"""A few queries can run side by side without evicting each other, and the memory stays bounded."""


class NumericMatrix(NamedTuple):
    """The requested columns that hold numbers or dates.

    Args:
        values: read-only float64 of shape (source rows, requested columns), with NaN for a missing value.
        names: the columns that it holds.
        other_positions: the positions of the requested columns that it does not hold, and which are all NaN.
        is_date: whether each requested column is one that it holds, and has dates.
        is_float32: likewise, whether its source has float32 values.
        shows_labels: likewise, whether its numbers are the value labels of codes.
    """

    values: Array
    names: frozenset[str]
    other_positions: tuple[int, ...]
    is_date: Array
    is_float32: Array
    shows_labels: Array


class SourceMatrix(NamedTuple):
    """The columns of a source that is a matrix already, so that many of them can be read without converting each.

    Args:
        positions: the index of each column in the matrix, by its name.
        read: returns the columns at some indices as float64 of shape (source rows, indices), with NaN for a missing value.
    """

    positions: Mapping[str, int]
    read: Callable[[Sequence[int]], Array]


@final
class MatrixCache:
    """The latest matrices of one source, which all selections of its rows share."""

    def __init__(self, source_size: int) -> None:
        self._source_size = source_size
        self._matrices: dict[tuple[str, ...], NumericMatrix] = {}
        self._requests: dict[tuple[str, ...], int] = {}

    @cached_property
    def without_rows(self) -> MatrixCache:
        """The cache for empty selections, whose matrices describe the same columns but hold none of their rows."""
        return MatrixCache(0)

    def request(self, names: tuple[str, ...], read: Callable[[str], Column | None]) -> NumericMatrix | None:
        """Return the matrix of some columns, or None until reading them one by one has cost as much as building it.

        Args:
            names: the columns.
            read: returns a column for all rows of the source, or None if there is none of that name.
        """
        matrix = self._matrices.get(names)
        if matrix is not None:
            return matrix

        requests = self._requests.pop(names, 0)
        if requests * SMALL_TABLE_ROWS <= self._source_size:
            self._requests[names] = requests + 1
            return None

        matrix = self._build(names, read)
        latest = [*self._matrices.items(), (names, matrix)][-_MAX_MATRICES:]
        self._matrices = dict(latest)
        return matrix

    def _build(self, names: tuple[str, ...], read: Callable[[str], Column | None]) -> NumericMatrix:
        rows = slice(self._source_size)  # all of them, or none
        values = np.full((self._source_size, len(names)), np.nan)
        is_date = np.zeros(len(names), bool)
        is_float32 = np.zeros(len(names), bool)
        shows_labels = np.zeros(len(names), bool)
        held_names = set()
        other_positions = []
        for position, name in enumerate(names):
            column = read(name)
            if column is None or column.kind == "string":
                other_positions.append(position)
            else:
                np.copyto(values[:, position], column.values[rows], where=column.valid[rows])
                is_date[position] = column.kind == "date"
                is_float32[position] = column.values.dtype == np.float32
                shows_labels[position] = column.shows_labels
                held_names.add(name)

        values.flags.writeable = False
        return NumericMatrix(values, frozenset(held_names), tuple(other_positions), is_date, is_float32, shows_labels)
