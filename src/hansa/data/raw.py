"""What a dataset keeps of its source besides float32 features: the typed table, and the features in float64."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias, final

import numpy as np

from hansa.core.table import Table
from hansa.core.tensor import Array

Float64Features: TypeAlias = Callable[[], tuple[Array, Array | None]]
"""Returns the unrounded features of a dataset, and those of its predefined test set."""
_MAX_OFFSET: Final = 64.0
"""Up to this ratio of mean to standard deviation, float32 rounding changes a standardized value by less than 1e-5."""


@final
@dataclass(frozen=True, slots=True, eq=False)
class RawData:
    """A dataset's source data.

    Args:
        float64: the unrounded features; None if float32 holds them exactly.
        table: the source's rows, without the predefined test set; None if the source is no table.
        kept: the table row of each of the dataset's rows; None if ``missing=drop`` removed none.
        owners: with ``kept``, the party of each table row, if the source names it.
        error: why the table yields no features, such as a missing ``target``. Only a query can then use the dataset.
    """

    float64: Float64Features | None = None
    table: Table | None = None
    kept: Array | None = None
    owners: Array | None = None
    error: str = ""

    def restore_offsets(self, x: Array, test_x: Array | None = None) -> tuple[Array, Array | None]:
        """Return features in which the columns with a large offset, such as timestamps, are unrounded."""
        if self.float64 is None or x.ndim != 2:
            return x, test_x
        large = np.abs(x.mean(axis=0, dtype=np.float64)) > _MAX_OFFSET * x.std(axis=0, dtype=np.float64)
        if not large.any():
            return x, test_x
        exact, exact_test = self.float64()
        if test_x is not None and exact_test is not None:
            test_x = np.where(large, exact_test, test_x)
        return np.where(large, exact, x), test_x


@final
@dataclass(frozen=True, slots=True, eq=False)
class PartyTables:
    """Maps a party's index to its rows of a partitioned table, including those that ``missing=drop`` removed.

    Args:
        raw: the source data, which has a table.
        rows, offsets: as in :class:`~hansa.data.Assignment`.
        names: the parties' names if the source defines them.
    """

    raw: RawData
    rows: Array
    offsets: Array
    names: Sequence[str] | None

    def __call__(self, party: int) -> Table:
        table, kept, owners = self.raw.table, self.raw.kept, self.raw.owners
        assert table is not None
        rows = self.rows[self.offsets[party] : self.offsets[party + 1]]
        if kept is None:
            return table.take(rows)
        dropped = np.delete(np.arange(len(table)), kept)
        holders = np.arange(len(dropped)) % (len(self.offsets) - 1)  # a partitioner has assigned only complete rows
        is_own = holders == party
        if owners is not None and self.names is not None:
            is_own = np.where(np.isin(owners[dropped], self.names), owners[dropped] == self.names[party], is_own)
        return table.take(np.concatenate([kept[rows], dropped[is_own]]))


def keep_float64(x: Any, test_x: Any, features: Array) -> Float64Features | None:
    """Return the unrounded form of a matrix or data frame that became the float32 ``features``; None if it has none."""
    if (
        features.ndim != 2
        or features.dtype != np.float32
        or not (hasattr(x, "columns") or isinstance(x, np.ndarray | list))
    ):
        return None
    if isinstance(x, np.ndarray) and (x.dtype != np.float64 or x.size != features.size):
        return None
    return partial(_to_float64, x, test_x, features.shape[1]) if features.shape[1] else None


def _to_float64(x: Any, test_x: Any, width: int) -> tuple[Array, Array | None]:
    def convert(values: Any) -> Array:
        is_pandas = hasattr(values, "iloc")  # its nullable types hold NA, which NumPy cannot convert
        matrix: Array = values.to_numpy(np.float64, na_value=np.nan) if is_pandas else np.asarray(values, np.float64)
        return matrix.reshape(-1, width)

    return convert(x), None if test_x is None else convert(test_x)


class Part(NamedTuple):
    """The ``rows`` (None for all) of a source's training or test features, which begin at ``start`` when pooled."""

    source: Float64Features
    is_test: bool
    rows: Array | None
    start: int


def pool_float64(parts: Sequence[Part], pooled: Array) -> tuple[Array, None]:
    """Return pooled float32 features with the unrounded values of ``parts``."""
    x = pooled.astype(np.float64)
    for part in parts:
        if (values := part.source()[part.is_test]) is not None:
            values = values if part.rows is None else values[part.rows]
            x[part.start : part.start + len(values)] = values
    return x, None
