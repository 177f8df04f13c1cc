"""Build a table from columns of Python values, as the readers of spreadsheets, JSON and databases produce them."""

from __future__ import annotations

import datetime as dt
import importlib
import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from decimal import Decimal
from pathlib import Path
from typing import Any
from unicodedata import normalize

import numpy as np

from hansa.config.source_strings import COMPRESSION_SUFFIXES
from hansa.data.read_context import ReadContext
from hansa.data.readers import limits
from hansa.data.readers.arrow import read_frame
from hansa.data.readers.cells.typed import TypedCells, format_duration, to_duration
from hansa.data.readers.raw_table import RawTable, make_empty_table
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.time_units import is_unitless, warn_of_seconds
from hansa.errors import DataError, MissingExtra


def import_library(module: str, purpose: str, extra: str) -> Any:
    """Import an optional library, or raise :class:`MissingExtra`."""
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise MissingExtra(purpose, extra) from error


def get_stem(path: Path) -> str:
    """Return a file's name without its suffix and compression suffix, which is its default party name."""
    if path.suffix.lower() in COMPRESSION_SUFFIXES:
        return Path(path.stem).stem
    return path.stem


def check_dense_size(path: Path, rows: int, columns: int) -> None:
    """Raise if a sparse file, such as libsvm or JSON Lines, is too large as a dense table."""
    limits.check_columns(path, columns)
    limit = limits.get_limit("HANSA_MAX_FEATURE_BYTES", limits.get_memory_limit() // 4)
    dense_bytes = rows * columns * np.dtype(np.float64).itemsize
    if dense_bytes > limit:
        raise DataError(
            f"{path}: {rows:,} rows of {columns:,} columns take more than the limit of {limit:,} bytes as a dense table; "
            "select or hash the features first, or raise the environment variable HANSA_MAX_FEATURE_BYTES"
        )


def build_table(
    names: Sequence[str],
    columns: Sequence[Any],
    origins: RowOrigins,
    where: str,
    stem: str,
    options: TableOptions,
    context: ReadContext,
) -> RawTable:
    """Build a table from one list or array of values per column, in which None and NaN are missing.

    Args:
        names, columns: the header and the values. A column of typed cells is taken as it is.
        origins: the location of each row.
        where, stem: the table's name in errors, and its default party name.
        options: the source's options, for the columns to leave empty and the missing-value markers.

    Raises:
        DataError: there are no rows, a name is duplicated, or a column holds nested or binary values.
    """
    import pyarrow as pa

    limits.check_columns(where, len(names))
    names = [normalize("NFC", name.strip()) for name in names]
    duplicates = [name for name, count in Counter(names).items() if count > 1]
    if duplicates:
        raise DataError(f"{where} has two columns named '{duplicates[0]}'; rename one")
    if not len(origins) or not names:
        return make_empty_table(names, where, context)

    arrays = []
    typed_columns = {}
    for name, values in zip(names, columns, strict=True):
        if name in options.unread:
            arrays.append(pa.nulls(len(origins)))
        elif isinstance(values, TypedCells):
            typed_columns[name] = values
            arrays.append(pa.nulls(len(origins)))  # keeps the column's position
        else:
            arrays.append(_convert_column(pa, values, name, where, options))

    table = read_frame(pa.table(arrays, names=names), options.unread, where, context)
    return replace(table, columns={**table.columns, **typed_columns}, origins=origins, files=(stem,))


def _convert_column(pa: Any, values: Any, name: str, where: str, options: TableOptions) -> Any:
    """Convert a column to an Arrow array of one type. Values of mixed types become text."""
    if isinstance(values, pa.ChunkedArray):
        return values
    if isinstance(values, np.ndarray) and values.dtype.kind in "iuf":
        return pa.array(values, from_pandas=True)

    # NaN is the only value that differs from itself.
    values = [None if isinstance(value, float | Decimal) and value != value else value for value in values]  # noqa: PLR0124
    kinds = _collect_types(values)
    if kinds & {list, dict, bytes, memoryview}:
        raise DataError(
            f"{where}: column '{name}' holds nested or binary values (expected a number, string or date); "
            f"exclude it with drop={name}, or expand it into numeric columns"
        )

    if dt.timedelta in kinds and is_unitless(name, options):
        warn_of_seconds(name)
        values = [value.total_seconds() if isinstance(value, dt.timedelta) else value for value in values]
        kinds = _collect_types(values)

    if str in kinds and len(kinds) > 1:  # a marker such as NA must not turn the numbers beside it into text
        markers = options.spelling.missing_markers(name)
        values = [None if isinstance(value, str) and value.strip() in markers else value for value in values]
        kinds = _collect_types(values)

    if Decimal in kinds:
        values = [convert_decimal(value) if isinstance(value, Decimal) else value for value in values]
        kinds = _collect_types(values)

    if kinds == {dt.date, dt.datetime}:  # Arrow would take the type of the first value and truncate the others
        values = [dt.datetime.combine(value, dt.time()) if type(value) is dt.date else value for value in values]
        kinds = {dt.datetime}

    if kinds and kinds <= {dt.time, dt.timedelta}:  # a workbook has both in one column, depending on each cell's format
        return pa.array([None if value is None else to_duration(value) for value in values], pa.duration("us"))

    has_single_type = kinds <= {int, float} or kinds in ({str}, {bool}, {dt.date}, {dt.datetime})
    if has_single_type:
        try:
            return pa.array(values)
        except pa.ArrowException, OverflowError:
            pass  # integers beyond int64, or beyond 2**53 next to floats, stay exact as text

    return pa.array([None if value is None else format_cell(value) for value in values], pa.string())


def _collect_types(values: Sequence[Any]) -> set[type]:
    """Return the types of the values that are not missing."""
    return set(map(type, values)) - {type(None)}


def convert_decimal(value: Decimal) -> int | float:
    """Return a whole number exactly, and any other as the nearest float."""
    if value.is_finite() and value == value.to_integral_value():
        return int(value)
    return float(value)


def format_cell(value: object) -> str:
    """Return the text of a cell, with whole numbers and booleans as integers.

    >>> format_cell(17.0), format_cell(True), format_cell(dt.timedelta(minutes=2)), format_cell(dt.date(2024, 1, 31))
    ('17', '1', '00:02:00', '2024-01-31')
    """
    if isinstance(value, dt.time | dt.timedelta):
        return format_duration(to_duration(value))
    if isinstance(value, bool):
        return str(int(value))
    if isinstance(value, float) and value.is_integer() and abs(value) < 2**53:  # larger floats may have been rounded
        return str(int(value))
    return json.dumps(value) if isinstance(value, list | dict) else str(value)
