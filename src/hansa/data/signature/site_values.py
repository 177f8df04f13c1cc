"""Collects the values of one site that are needed to compare its data with that of the other sites.

These are its classes, its categories and a sample of its numbers. They can be taken from the site's table, from its
encoded examples, or from the schema that it has shared, which contains no numbers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, final

import numpy as np

from hansa.core.examples import Examples, LocalData, Shard
from hansa.core.table import Column
from hansa.core.table.run_schema import RunSchema
from hansa.core.tensor import Array
from hansa.data.readers.detection.record import get_formats
from hansa.data.signature.affine import Affine, ColumnCode, list_columns

_MAX_ROWS: Final = 10_000
"""The maximum number of rows to sample from a table."""


@final
@dataclass(frozen=True, kw_only=True)
class SiteValues:
    """A site's values, as far as they are known.

    Args:
        target: the name of the target; empty if it is undisclosed.
        classes: the target's classes. A class that the site has not disclosed has an empty name.
        levels: the categories of each categorical feature, in the same form as ``classes``.
        numbers: a sample of the finite values of each numeric column.
        columns: the columns that a mapping of the site's table must keep.
    """

    target: str = ""
    classes: Sequence[str] = ()
    levels: Mapping[str, Sequence[str]] = field(default_factory=dict)
    numbers: Mapping[str, Array] = field(default_factory=dict)
    columns: Sequence[str] = ()

    @staticmethod
    def of_columns(
        columns: Mapping[str, Column], target: str, *, categorical: Sequence[str], unused: Sequence[str] = ()
    ) -> SiteValues:
        """Collect the values of a table whose columns have been parsed into their types.

        Args:
            columns: all of its columns.
            target: the name of the target among them.
            categorical: the columns whose numbers are categories, with the target if it has classes.
            unused: the columns that are not to be compared.
        """
        levels = {}
        numbers = {}
        for name, column in columns.items():
            if name in unused:
                continue

            values = column.values[column.valid]
            if column.kind == "string":
                levels[name] = [column.categories[code] for code in np.unique(values)]
            elif name in categorical:
                levels[name] = [f"{value:.15g}" for value in np.unique(values).tolist()]
            elif column.kind in ("integer", "real"):
                numbers[name] = _keep_finite(values[_draw_rows(len(values))])

        classes = levels.pop(target, [])
        return SiteValues(target=target, classes=classes, levels=levels, numbers=numbers, columns=list(columns))

    @staticmethod
    def of_schema(schema: RunSchema, columns: Sequence[str]) -> SiteValues:
        """Collect the values that a site has disclosed in its schema, which includes no numbers."""
        named = zip(schema.names.names, schema.columns, strict=True)
        return SiteValues(
            target=schema.target,
            classes=() if schema.classes is None else schema.classes.names,
            levels={name: column.levels.names for name, column in named if name and column.levels is not None},
            columns=columns,
        )


def sample_numbers(shard: Shard, target: str) -> dict[str, Array]:
    """Return a sample of each numeric column's training values, with the scaling undone.

    The result is empty if the data does not come from a table.
    """
    numbers = {column.name: _keep_finite(block) for column, block in _read_numeric_columns(shard)}

    if _is_table(shard) and not shard.classes and shard.train.y.ndim == 1:
        numbers[target] = _keep_finite(shard.train.y[_draw_rows(len(shard.train))])
    return numbers


def _is_table(shard: Shard) -> bool:
    return "reading" in (shard.recipe or {}) and not isinstance(shard.train, LocalData) and len(shard.train) > 0


def _read_numeric_columns(shard: Shard) -> Iterator[tuple[ColumnCode, Array]]:
    """Yield the numeric columns, each with a sample of its training rows.

    A sample has the column's encoded features with the scaling undone, shape (rows, features).
    """
    recipe = shard.recipe or {}
    if not _is_table(shard) or "parties" in recipe:  # a shard does not know which party's scales it has
        return

    affine = Affine.of(recipe)
    dates = {name for name, column_format in get_formats(recipe).items() if column_format.dates}
    table, _ = shard.train.base
    rows = _draw_base_rows(shard.train)

    for column in list_columns(recipe):
        if column.categories or column.name in dates:
            continue

        features = slice(column.start, column.start + column.width)
        mean = affine.mean[features]
        block = table[:, features][rows] * affine.deviation[features] + mean
        block[np.abs(block) < 1e-6 * np.abs(mean)] = 0  # scaling has rounded the zeros
        yield column, block


def _draw_base_rows(examples: Examples) -> Array:
    positions = _draw_rows(len(examples))
    return positions if examples.rows is None else examples.rows[positions]


def _draw_rows(count: int) -> Array:
    return np.linspace(0, count, min(count, _MAX_ROWS), endpoint=False).astype(np.intp)


def _keep_finite(values: Array) -> Array:
    return values[np.isfinite(values)].astype(np.float64)
