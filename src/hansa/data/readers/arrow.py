"""Parquet and data frame readers. Cells are converted to strings, so a table is parsed exactly like its CSV export."""

from __future__ import annotations

import warnings
from collections.abc import Collection, Sequence
from numbers import Real
from pathlib import Path
from typing import Any
from unicodedata import normalize

from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.errors import DataError, MissingExtra


def is_frame(value: object) -> bool:
    """Return whether a value implements the Arrow stream interface, as pandas, polars and PyArrow frames do."""
    return callable(getattr(type(value), "__arrow_c_stream__", None))


def read_parquet(path: Path, drop: Collection[str], only: Sequence[str] = ()) -> RawTable:
    """Read one Parquet file, leaving the columns in ``drop`` empty.

    Args:
        path: the file.
        drop: names of columns to ignore.
        only: the only columns to read, for a file that may not fit in memory; empty reads all.

    Raises:
        DataError: the file is not Parquet, or a column's type is not numeric, string or date.
        MissingExtra: pyarrow is not installed.
    """
    try:
        from pyarrow import ArrowException, parquet
    except ImportError as error:
        raise MissingExtra(f"source parquet:{path}", "parquet") from error
    try:
        if only:
            table = parquet.ParquetFile(path, pre_buffer=False).read([*only], use_threads=False)
        else:
            table = parquet.read_table(path)
    except (ArrowException, OSError, ValueError) as error:
        raise DataError(f"{path} cannot be read as Parquet: {error}") from error
    return _to_table(table, drop, str(path), path.name, path.stem)


def read_frame(frame: Any, drop: Collection[str], name: str, index_levels: Collection[str] | None = None) -> RawTable:
    """Read a data frame, leaving the columns in ``drop`` empty.

    A pandas column that mixes numbers and strings is read as strings.

    Args:
        frame: a value that satisfies :func:`is_frame`.
        drop: names of columns to ignore.
        name: the table's name for error messages, and the party's name if each party has a frame.
        index_levels: the pandas index levels to keep as columns; None keeps any.

    Raises:
        DataError: a column's type is not numeric, string or date.
        MissingExtra: pyarrow is not installed.
    """
    try:
        import pyarrow as pa
    except ImportError as error:
        raise MissingExtra("a data frame", "parquet") from error
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Arrow warns when it converts numeric column names to strings
            try:
                table = pa.table(frame)
            except (pa.ArrowException, ValueError, TypeError):
                if not _is_pandas(frame):
                    raise
                table = pa.table(_make_convertible(frame, drop))
    except (pa.ArrowException, ValueError, TypeError) as error:
        raise DataError(f"{name} cannot be read as a table: {str(error).splitlines()[0]}") from error
    if index_levels is not None:
        for level in (table.schema.pandas_metadata or {}).get("index_columns", ()):
            if isinstance(level, str):
                table = table if level in index_levels else table.drop_columns([level])
            elif level["name"] in index_levels:  # PyArrow stores only the bounds of a RangeIndex
                numbers = pa.array(range(level["start"], level["stop"], level["step"]))
                table = table.append_column(level["name"], numbers)
    return _to_table(table, drop, name, name, name)


def _is_pandas(frame: object) -> bool:
    return any(kind.__module__.startswith("pandas.") for kind in type(frame).__mro__)


def _make_convertible(frame: Any, drop: Collection[str]) -> Any:
    """Make a pandas frame convertible to Arrow: blank the dropped columns and stringify mixed-type ones."""
    cleaned = frame.copy(deep=False)
    for name, column in frame.items():
        if str(name) in drop:
            cleaned[name] = ""
        elif column.dtype == object and all(isinstance(value, str | Real) for value in column.dropna()):
            cleaned[name] = column.map(_stringify, na_action="ignore")
    return cleaned


def _to_table(table: Any, drop: Collection[str], where: str, label: str, stem: str) -> RawTable:
    if not table.num_rows:
        raise DataError(f"{where} has no rows")
    columns = {
        name: [""] * table.num_rows if name in drop else _stringify_column(table[name], name, where)
        for name in table.column_names
    }
    return RawTable(columns, RowOrigins.of(f"{label}, row", range(table.num_rows)), (stem,))


def _stringify_column(column: Any, name: str, where: str) -> list[str]:
    from pyarrow import types

    kind = column.type.value_type if types.is_dictionary(column.type) else column.type
    supported = (
        types.is_boolean, types.is_integer, types.is_floating, types.is_decimal, types.is_null,
        types.is_string, types.is_large_string, types.is_date, types.is_timestamp,
    )  # fmt: skip
    if not any(test(kind) for test in supported) and str(kind) != "string_view":
        raise DataError(
            f"{where}: column '{name}' has unsupported type {kind} (expected a number, string or date); "
            f"exclude it with drop={name}, or expand it into numeric columns"
        )
    return ["" if value is None else _stringify(value) for value in column.to_pylist()]


def _stringify(value: object) -> str:
    # pandas casts integer columns with missing values to float, but an id or category 5.0 must match 5 elsewhere.
    if isinstance(value, bool) or (isinstance(value, float) and value.is_integer() and abs(value) < 2**53):
        return str(int(value))
    return normalize("NFC", str(value).strip())
