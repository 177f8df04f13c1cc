"""Parquet and data frame readers. Columns keep their types, so no number or date is converted through text."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np

from hansa.data.readers import limits
from hansa.data.readers.cells.from_arrow import convert_arrow_column
from hansa.data.readers.cells.from_pandas import convert_pandas_column, is_pandas_frame, iter_pandas_columns
from hansa.data.readers.cells.typed import DictionaryCells
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.errors import DataError, MissingExtra

_BYTES_PER_VALUE: Final = {"BOOLEAN": 1, "INT32": 4, "FLOAT": 4, "BYTE_ARRAY": 4}
"""The size in memory of a value of each physical Parquet type; any other type counts as 8 bytes."""


def is_frame(value: object) -> bool:
    """Return whether a value is a pandas frame or implements the Arrow stream interface, as polars and PyArrow do."""
    return callable(getattr(type(value), "__arrow_c_stream__", None)) or is_pandas_frame(value)


def read_parquet(path: Path, drop: Collection[str], only: Sequence[str] = ()) -> RawTable:
    """Read one Parquet file, leaving the columns in ``drop`` empty.

    Args:
        path: the file.
        drop: names of columns to ignore.
        only: the only columns to read, for a file that may not fit in memory; empty reads all.

    Raises:
        DataError: the file is not Parquet or exceeds a limit, or a column's type is not numeric, string or date.
        MissingExtra: pyarrow is not installed.
    """
    try:
        from pyarrow import ArrowException, parquet
    except ImportError as error:
        raise MissingExtra(f"source parquet:{path}", "parquet") from error

    try:
        with parquet.ParquetFile(path, pre_buffer=False) as file:
            metadata = file.metadata
            names = list(only) or file.schema_arrow.names
            limits.check_columns(path, len(names))
            skipped = set(drop) | (set(file.schema_arrow.names) - set(names))
            limits.check_decompressed_size(path, _estimate_size(metadata, skipped))

            # Decoding a dictionary could repeat one long string in every row.
            strings = [field.name for field in file.schema_arrow if str(field.type) in ("string", "large_string")]

        with parquet.ParquetFile(path, metadata=metadata, pre_buffer=False, read_dictionary=strings) as file:
            table = file.read([name for name in names if name not in skipped], use_threads=False)
    except MemoryError:  # Arrow's is also an ArrowException
        raise
    except (ArrowException, OSError, ValueError) as error:
        raise DataError(f"{path} cannot be read as Parquet: {error}") from error

    loaded = dict(zip(table.column_names, table.columns, strict=True))
    del table
    origins = RowOrigins.of(f"{path.name}, row", range(metadata.num_rows))
    columns = ((name, loaded.pop(name, None)) for name in names)  # releases each column once it is converted

    return _to_table(columns, convert=convert_arrow_column, drop=drop, where=str(path), origins=origins, stem=path.stem)


def _estimate_size(metadata: Any, skipped: Collection[str]) -> int:
    """Estimate a Parquet file's bytes in memory. Its own count is after run-length encoding, so it may be far less."""
    size = 0
    for group_index in range(metadata.num_row_groups):
        group = metadata.row_group(group_index)
        for chunk in map(group.column, range(group.num_columns)):
            path = chunk.path_in_schema
            outer_column = path.partition(".")[0]  # differs from the path in a nested column
            if path in skipped or outer_column in skipped:
                continue

            decoded_size = _BYTES_PER_VALUE.get(chunk.physical_type, 8) * chunk.num_values
            size += max(chunk.total_uncompressed_size, decoded_size)

    return size


def read_frame(frame: Any, drop: Collection[str], name: str, index_levels: Collection[str] | None = None) -> RawTable:
    """Read a data frame, leaving the columns in ``drop`` empty.

    A pandas column that mixes numbers and strings is read as strings.

    Args:
        frame: a value that satisfies :func:`is_frame`.
        drop: names of columns to ignore.
        name: the table's name for error messages, and the party's name if each party has a frame.
        index_levels: the pandas index levels to keep as columns; None keeps any.

    Raises:
        DataError: there are too many columns, or a column's type is not numeric, string or date.
        MissingExtra: the frame is not from pandas, and pyarrow is not installed.
    """
    if is_pandas_frame(frame):
        columns = iter_pandas_columns(frame, index_levels)
        convert = convert_pandas_column
    else:
        frame = _to_arrow(frame, name)
        columns = _iter_arrow_columns(frame, index_levels)
        convert = convert_arrow_column

    rows, width = frame.shape
    limits.check_columns(name, width)
    origins = RowOrigins.of(f"{name}, row", range(rows))
    return _to_table(columns, convert, drop, where=name, origins=origins, stem=name)


def _to_arrow(frame: Any, name: str) -> Any:
    try:
        import pyarrow as pa
    except ImportError as error:
        raise MissingExtra("a data frame", "parquet") from error
    try:
        return pa.table(frame)
    except (pa.ArrowException, ValueError, TypeError) as error:
        raise DataError(f"{name} cannot be read as a table: {str(error).splitlines()[0]}") from error


def _iter_arrow_columns(table: Any, index_levels: Collection[str] | None) -> Iterator[tuple[str, Any]]:
    """Yield each column with its name, but of a stored pandas index only the levels in ``index_levels``."""
    import pyarrow as pa

    if index_levels is None:
        yield from zip(table.column_names, table.columns, strict=True)
        return

    stored_levels = (table.schema.pandas_metadata or {}).get("index_columns", ())
    for name, column in zip(table.column_names, table.columns, strict=True):
        if name not in stored_levels or name in index_levels:
            yield name, column

    # PyArrow stores a RangeIndex as its bounds in the metadata, and not as a column.
    for level in stored_levels:
        is_range = not isinstance(level, str)
        if is_range and level["name"] in index_levels:
            values = np.arange(level["start"], level["stop"], level["step"])
            yield level["name"], pa.chunked_array([values])


def _to_table(
    columns: Iterable[tuple[str, Any]],
    convert: Callable[[Any], Sequence[str]],
    drop: Collection[str],
    where: str,
    origins: RowOrigins,
    stem: str,
) -> RawTable:
    """Convert each column that is not dropped. ``where`` names the source in errors, and ``stem`` names its party."""
    if not len(origins):
        raise DataError(f"{where} has no rows")

    dropped = set(drop)
    blank = DictionaryCells([""], np.zeros(len(origins), np.uint8), np.zeros(1, np.intp))
    converted: dict[str, Sequence[str]] = {}
    for name, column in columns:
        if name in converted and name not in dropped:
            raise DataError(f"{where} has two columns named '{name}'; rename one")
        try:
            converted[name] = blank if name in dropped else convert(column)
        except TypeError as error:
            raise DataError(
                f"{where}: column '{name}' has unsupported type {error} (expected a number, string or date); "
                f"exclude it with drop={name}, or expand it into numeric columns"
            ) from None

    return RawTable(converted, origins, (stem,))
