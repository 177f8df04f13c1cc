"""Read data frames and Arrow tables. Columns keep their types, so no number or date is converted through text.

One rule applies to the pandas index of a frame, a Feather file and a Parquet file: a level becomes a column only if an
option names it. For a prediction, every level with a name does, so that the output identifies its rows.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any

import numpy as np

from hansa.core.table.spelling import INDEX_COLUMN
from hansa.data.read_context import ReadContext
from hansa.data.readers import limits
from hansa.data.readers.cells.from_arrow import convert_arrow_column
from hansa.data.readers.cells.from_pandas import convert_pandas_column, is_pandas_frame
from hansa.data.readers.cells.typed import DictionaryCells, TypedCells
from hansa.data.readers.detection.categories import fold
from hansa.data.readers.flattening import flatten_column, flatten_objects
from hansa.data.readers.raw_table import RawTable, make_empty_table
from hansa.data.readers.row_origins import RowOrigins
from hansa.errors import DataError


def is_frame(value: object) -> bool:
    """Return whether a value is a pandas frame or implements the Arrow stream interface, as polars and PyArrow do."""
    return callable(getattr(type(value), "__arrow_c_stream__", None)) or is_pandas_frame(value)


def read_frame(
    frame: Any, drop: Collection[str], name: str, context: ReadContext, index_levels: Collection[str] | None = None
) -> RawTable:
    """Read a data frame, leaving the columns in ``drop`` empty.

    A pandas column that mixes numbers and strings is read as strings. Nested columns are flattened; see
    :mod:`hansa.data.readers.flattening`.

    Args:
        frame: a value that satisfies :func:`is_frame`.
        drop: names of columns to ignore.
        name: the table's name for error messages, and the party's name if each party has a frame.
        index_levels: the pandas index levels to keep as columns; None keeps those that have a name.

    Raises:
        DataError: there are too many columns, or a column has no flat form.
    """
    if is_pandas_frame(frame):
        limits.check_columns(name, len(frame.columns))
        return _to_table(
            _iter_pandas_columns(frame, index_levels, drop, name, context),
            len(frame),
            drop,
            context,
            where=name,
            name=name,
        )

    table = _to_arrow(frame, name)
    limits.check_columns(name, table.num_columns)
    unwanted = list_unwanted_index(table.schema, index_levels)
    columns = [pair for pair in zip(table.column_names, table.columns, strict=True) if pair[0] not in unwanted]
    ranges = restore_range_index(table.schema, table.num_rows, index_levels)
    columns += [(level, values) for level, values in ranges if level not in table.column_names]

    return read_arrow(columns, table.num_rows, drop, context, where=name, name=name)


def read_arrow(
    columns: list[tuple[str, Any]], rows: int, drop: Collection[str], context: ReadContext, *, where: str, name: str
) -> RawTable:
    """Read named Arrow columns. The list is emptied, so that each column's memory is released once it is converted.

    Args:
        columns, rows: the columns and their length. One in ``drop`` needs no values, and one may be converted already.
        drop: names of columns to ignore.
        where, name: the table's full and short name in errors.
    """
    dropped = set(drop)

    def iter_flat_columns() -> Iterator[tuple[str, Any]]:
        columns.reverse()
        while columns:
            if isinstance(columns[-1][1], TypedCells):
                yield columns.pop()
            else:
                yield from flatten_column(*columns.pop(), dropped, where, context=context)

    return _to_table(iter_flat_columns(), rows, dropped, context, where=where, name=name)


def _to_arrow(frame: Any, name: str) -> Any:
    import pyarrow as pa

    try:
        return pa.table(frame)
    except (pa.ArrowException, ValueError, TypeError) as error:
        raise DataError(f"{name} cannot be read as a table: {str(error).splitlines()[0]}") from error


def _is_wanted(level: str, index_levels: Collection[str] | None) -> bool:
    """Return whether a level of a pandas index becomes a column. As for any column, an option may differ in case."""
    if index_levels is None:
        return not INDEX_COLUMN.fullmatch(level)
    return fold(level) in map(fold, index_levels)


def list_unwanted_index(schema: Any, index_levels: Collection[str] | None) -> set[str]:
    """Return the columns of an Arrow schema that store a level of a pandas index which is not wanted."""
    levels = (schema.pandas_metadata or {}).get("index_columns", ())
    return {level for level in levels if isinstance(level, str) and not _is_wanted(level, index_levels)}


def restore_range_index(schema: Any, rows: int, index_levels: Collection[str] | None) -> Iterator[tuple[str, Any]]:
    """Yield the name and values of a wanted ``RangeIndex``, which PyArrow stores as its bounds in a schema's metadata."""
    import pyarrow as pa

    for level in (schema.pandas_metadata or {}).get("index_columns", ()):
        if isinstance(level, str) or level["name"] is None or not _is_wanted(str(level["name"]), index_levels):
            continue

        # A slice or a partition keeps the bounds of the whole frame, which do not say which rows it has.
        values = range(level["start"], level["stop"], level["step"])
        if len(values) == rows:
            yield str(level["name"]), pa.chunked_array([np.arange(values.start, values.stop, values.step)])


def _iter_pandas_columns(
    frame: Any, index_levels: Collection[str] | None, drop: Collection[str], where: str, context: ReadContext
) -> Iterator[tuple[str, Any]]:
    """Yield each column with its name, and then the wanted index levels. A nested column yields Arrow columns."""
    names = list(map(str, frame.columns))
    for name, (_, column) in zip(names, frame.items(), strict=True):
        flat_columns = (
            flatten_objects(name, column.to_numpy(), drop, where, context) if column.dtype == object else None
        )
        if flat_columns is not None:
            yield from flat_columns.items()
        elif hasattr(column.dtype, "pyarrow_dtype"):
            yield from flatten_column(name, column.array.__arrow_array__(), drop, where, context)
        else:
            yield name, column

    for number, level in enumerate(frame.index.names):
        name = f"__index_level_{number}__" if level is None else str(level)
        if _is_wanted(name, index_levels) and name not in names:
            yield name, frame.index.get_level_values(number).to_series()


def _to_table(
    columns: Iterable[tuple[str, Any]], rows: int, drop: Collection[str], context: ReadContext, *, where: str, name: str
) -> RawTable:
    """Convert each flat Arrow or pandas column that is not dropped."""
    if not rows:
        return make_empty_table(dict(columns), where, context)

    dropped = set(drop)
    max_columns = limits.get_max_columns()
    blank = DictionaryCells([""], np.zeros(rows, np.uint8), np.zeros(1, np.intp))
    converted: dict[str, Sequence[str]] = {}
    for column_name, column in columns:
        if column_name in dropped:
            converted[column_name] = blank
        elif column_name in converted:
            raise DataError(f"{where} has two columns named '{column_name}'; rename one")
        else:
            converted[column_name] = _convert(column_name, column, where)

        if len(converted) > max_columns:  # flattening adds columns
            limits.check_columns(where, len(converted))

    return RawTable(converted, RowOrigins.of(f"{name}, row", range(rows)), (name,))


def _convert(name: str, column: Any, where: str) -> Sequence[str]:
    if isinstance(column, TypedCells):
        return column

    convert = convert_pandas_column if hasattr(column, "dtype") else convert_arrow_column
    try:
        return convert(column)
    except TypeError as error:
        kind = (
            "binary, and is not UTF-8 text" if re.match(r"(?:large_|fixed_size_)?binary|bytes", str(error)) else error
        )
        raise DataError(
            f"{where}: column '{name}' has unsupported type {kind} (expected a number, string or date); "
            f"exclude it with drop={name}, or expand it into numeric columns"
        ) from None
