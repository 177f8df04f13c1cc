"""Converts computed columns to cells, so that they pass through the same parser and encoder as the columns of a file."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from hansa.core.table import Column
from hansa.core.tensor import Array
from hansa.data.readers.cells.typed import DateCells, DictionaryCells, DurationCells, NumberCells, attach_labels
from hansa.data.readers.value_format import ValueFormat

_MICROSECONDS_PER_HOUR: Final = 3_600_000_000
_MICROSECONDS_PER_DAY: Final = 24 * _MICROSECONDS_PER_HOUR
_MAX_MICROSECONDS: Final = 2.0**62


def to_cells(column: Column) -> Sequence[str]:
    """Return typed cells that the parser reads back as this column."""
    return attach_labels(_to_values(column), column.labelled)


def _to_values(column: Column) -> Sequence[str]:
    if column.kind == "string":
        missing_code = len(column.categories)
        codes = np.where(column.valid, column.values, missing_code)
        return DictionaryCells.of([*column.categories, ""], codes, column.order, is_typed=True)

    if column.kind == "date":
        return DateCells(_to_microseconds(column, _MICROSECONDS_PER_DAY, "datetime64[us]"))
    if column.is_duration:
        return DurationCells(_to_microseconds(column, _MICROSECONDS_PER_HOUR, "timedelta64[us]"))

    if column.kind == "integer":
        return NumberCells(column.values, ~column.valid)
    return NumberCells(np.where(column.valid, column.values, np.nan))


def _to_microseconds(column: Column, microseconds_per_unit: int, dtype: str) -> Array:
    """Return a column as dates or durations. A value that their 64 bits cannot hold is missing."""
    with np.errstate(over="ignore"):
        microseconds = np.rint(column.to_float64() * microseconds_per_unit)
    is_valid = np.abs(microseconds) < _MAX_MICROSECONDS

    values = np.where(is_valid, microseconds, 0).astype(np.int64).view(dtype)
    values[~is_valid] = np.array("NaT", dtype)
    return values


def restrict_format(value_format: ValueFormat, file_columns: Collection[str]) -> ValueFormat:
    """Return a value format that describes only these columns of a file.

    A file's code for a missing value, such as 0, is an ordinary value in a column that was computed from it.
    """
    na_values = value_format.na_values
    markers: dict[str, Sequence[str]]
    if isinstance(na_values, tuple):
        markers = dict.fromkeys(file_columns, na_values) if na_values else {}
    else:
        markers = {name: texts for name, texts in na_values.items() if name in file_columns}

    parse_dates = tuple(name for name in value_format.parse_dates if name in file_columns)
    return replace(value_format, na_values=markers or (), parse_dates=parse_dates)
