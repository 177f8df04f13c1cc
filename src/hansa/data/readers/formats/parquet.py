"""Read a Parquet file, or a folder of them, as one table through ``pyarrow.dataset``.

Spark, DuckDB, Hive and pandas write a large table as a folder of *parts*. A subfolder such as ``ward=east`` states a
*partition key*: the value of a column that the parts below it omit.
"""

from __future__ import annotations

import warnings
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, final
from urllib.parse import unquote

import numpy as np

from hansa.config.file_patterns import iter_folder
from hansa.config.source_strings import find_scheme
from hansa.core.platforms import open_shared
from hansa.core.table.spelling import INDEX_COLUMN
from hansa.data.read_context import ReadContext
from hansa.data.readers import limits
from hansa.data.readers.arrow import list_unwanted_index, read_arrow, restore_range_index
from hansa.data.readers.cells.typed import DateCells, NumberCells
from hansa.data.readers.flattening import drop_unmapped
from hansa.data.readers.raw_table import RawTable, make_empty_table
from hansa.data.readers.table_evidence import list_named_columns
from hansa.data.readers.table_options import TableOptions
from hansa.errors import DataError, join_names

_BYTES_PER_VALUE: Final = {"BOOLEAN": 1, "INT32": 4, "FLOAT": 4, "BYTE_ARRAY": 4}
"""The size in memory of a value of each physical Parquet type; any other type counts as 8 bytes."""
_ROWS_PER_BATCH: Final = 1 << 20
_ROWS_PER_CHECKED_BATCH: Final = 1 << 12
"""The batch size for delta-encoded strings, whose size in memory is only known once they are decoded."""
_ROWS_PER_STREAMED_BATCH: Final = 1 << 16
_STREAMED_TYPES: Final = {"int32": "i4", "int64": "i8", "float": "f4", "double": "f8", "date32[day]": "f8"}
_MISSING_KEY: Final = "__HIVE_DEFAULT_PARTITION__"
_RESERVED_NAMES: Final = frozenset({"__filename", "__fragment_index", "__batch_index", "__last_in_fragment"})
"""A dataset adds these columns to each scan, and so cannot scan a file that has one itself."""
_BOOLEANS: Final = {"true": True, "false": False, "": None}
_TRANSACTION_LOGS: Final = {"Delta Lake": "_delta_log", "Hudi": ".hoodie", "Iceberg": "metadata/*.metadata.json"}
"""The log by which each table format is recognized. Their folders keep the parts with deleted and replaced rows."""


def read_parquet(
    path: Path, options: TableOptions, context: ReadContext, *, root: Path | None = None, whole_index: bool = False
) -> RawTable:
    """Read a Parquet file or folder.

    Args:
        path, root: see :class:`ParquetTable`.
        options: the source's options, for the columns to leave empty and the pandas index levels to keep.
        whole_index: keep every named level of the pandas index, also if no option names it.

    Raises:
        DataError: the data is not Parquet or exceeds a limit, or a column has no flat form.
    """
    index_levels = None if whole_index else list_named_columns(options)
    table = ParquetTable(path, root, index_levels)
    options = replace(options, inputs=context.linked_columns or options.inputs)
    return table.read(drop_unmapped(options, table.names).unread, context)


@final
class ParquetTable:
    """A Parquet file or folder, of which only the metadata has been read.

    Args:
        path: the file or folder.
        root: the folder below which subfolders state partition keys; by default, ``path`` itself.
        index_levels: as for :func:`~hansa.data.readers.arrow.read_frame`.

    Attributes:
        names: the columns, before nested ones are flattened. Partition keys come last.
        rows: the number of rows.
    """

    def __init__(self, path: Path, root: Path | None = None, index_levels: Collection[str] | None = None) -> None:
        import pyarrow as pa
        from pyarrow import dataset, fs

        self.path = path
        self._index_levels = index_levels
        self._pa = pa
        self._ds = dataset
        self._filesystem = fs.LocalFileSystem()

        self._parts = _list_parts(path) if path.is_dir() else [path]
        key_root = root if root is not None and path.is_relative_to(root) else path
        self._keys = [_parse_keys(part, key_root) for part in self._parts]

        self._row_groups: list[Any] = []
        self._part_rows = []
        categoricals = []
        for part in self._parts:
            with self._reporting_errors(part):
                open_shared(part).close()  # Arrow would not wait for a program that is still writing the part
                fragment = self._open(part, dictionaries=())
                metadata = fragment.metadata
                row_groups = [metadata.row_group(index) for index in range(metadata.num_row_groups)]
                categoricals.append(set(_list_categoricals(fragment.physical_schema)))

            self._row_groups += row_groups
            self._part_rows.append(sum(group.num_rows for group in row_groups))  # some writers leave the total at 0
        self.rows: int = sum(self._part_rows)

        # Decoding a dictionary could repeat one long string in every row, so strings stay dictionary-encoded. PyArrow
        # cannot do that for the delta encodings.
        strings = [chunk for chunk in self._iter_chunks() if chunk.physical_type == "BYTE_ARRAY"]
        self._delta_strings = {chunk.path_in_schema for chunk in strings if "DELTA" in "".join(chunk.encodings)}
        dictionaries = {chunk.path_in_schema for chunk in strings} - self._delta_strings

        with self._reporting_errors(path):
            # A categorical is a dictionary already, and asking for one would discard the order of its categories.
            self._fragments = [
                self._open(part, dictionaries - names) for part, names in zip(self._parts, categoricals, strict=True)
            ]
            self._schemas = [fragment.physical_schema for fragment in self._fragments]
            self._schema = self._unify_schemas()
            unwanted = list_unwanted_index(self._schema, index_levels)

        stored = set(self._schema.names)
        self._key_names = list(dict.fromkeys(key for keys in self._keys for key in keys if key not in stored))
        self._boolean_keys = {
            key for key in self._key_names if all(keys.get(key, "") in _BOOLEANS for keys in self._keys)
        }
        self.names: list[str] = [name for name in self._schema.names if name not in unwanted] + self._key_names
        limits.check_columns(path, len(self.names))

    def read(self, drop: Collection[str], context: ReadContext, only: Sequence[str] = ()) -> RawTable:
        """Read the table, leaving the columns in ``drop`` empty.

        Args:
            drop: names of columns to ignore.
            only: the only columns to read, for a table that may not fit in memory; empty reads all.
        """
        if not self.rows:
            return make_empty_table(self.names, str(self.path), context)

        names = list(only) or self.names
        dropped = set(drop)
        with self._reporting_errors(self.path):
            loaded = self._load([name for name in names if name not in dropped])
            self._check_int96(loaded, context)
            columns = [(name, loaded.pop(name, None)) for name in names]
            if not only:
                columns += self._restore_range_index()

            table = read_arrow(columns, self.rows, drop, context, where=str(self.path), name=self.path.name)

        has_suffix = self.path.is_file() or find_scheme(self.path.name)
        return replace(table, files=(self.path.stem if has_suffix else self.path.name,))

    def iter_batches(self, names: Sequence[str], rows: int) -> Iterator[Any]:
        """Yield some columns as Arrow tables of at most ``rows`` rows, in the order of the parts."""
        for part, fragment, keys in zip(self._parts, self._fragments, self._keys, strict=True):
            stored = set(fragment.physical_schema.names)
            scanned = [name for name in names if name in stored]
            with self._reporting_errors(part), closing(self._scan(fragment, scanned, rows)) as batches:
                for batch in batches:
                    columns = dict(zip(batch.schema.names, batch.columns, strict=True))
                    conformed = {name: self._conform(name, columns.get(name), len(batch), keys) for name in names}
                    yield self._pa.table(conformed)

    def _scan(self, fragment: Any, names: Sequence[str], rows: int) -> Generator[Any]:
        """Yield the record batches of some columns of one part. Its file stays open until the generator is closed."""
        # A dataset's scan takes a millisecond per batch, which is more than it takes to decode one column of numbers.
        is_plain = len(names) == 1 and "." not in names[0] and self._is_streamable(names[0])
        if not is_plain and _RESERVED_NAMES.isdisjoint(fragment.physical_schema.names):
            # A projection keeps a name such as lab.sodium from being taken for the path of a nested field.
            projection = {name: self._ds.field(name) for name in names}
            yield from fragment.to_batches(columns=projection, batch_size=rows, batch_readahead=0, use_threads=False)
            return

        from pyarrow.parquet import ParquetFile

        dictionaries = list(fragment.format.read_options.dictionary_columns)
        file = ParquetFile(
            fragment.path,
            read_dictionary=dictionaries,
            coerce_int96_timestamp_unit="us",
            pre_buffer=False,
            page_checksum_verification=True,
        )
        with file:
            yield from file.iter_batches(rows, columns=names, use_threads=False)

    def _conform(self, name: str, column: Any, rows: int, keys: Mapping[str, str]) -> Any:
        """Return one part's column with the type that it has in the whole table; ``column`` is None if the part lacks it."""
        pa = self._pa
        if name in self._boolean_keys:
            return pa.repeat(pa.scalar(_BOOLEANS[keys.get(name, "")], pa.bool_()), rows)
        if name in self._key_names:
            # Any other key stays text, and is read like a cell of a CSV file. Arrow would turn the code 007 into 7.
            return pa.DictionaryArray.from_arrays(np.zeros(rows, np.int32), [keys.get(name, "")])

        kind = self._schema.field(name).type
        if column is None:
            return pa.nulls(rows, kind)
        return column if column.type == kind else column.cast(kind)

    def _load(self, names: Sequence[str]) -> dict[str, Any]:
        """Read whole columns into memory, within the limit on the decompressed size."""
        for name in names:
            if len(self._schema.get_all_field_indices(name)) > 1:
                raise DataError(f"{self.path} has two columns named '{name}'; rename one")

        limit = limits.get_max_decompressed_bytes(sum(part.stat().st_size for part in self._parts), is_text=False)
        limits.check_decompressed_size(self.path, self._estimate_size(set(names)), limit)

        delta_paths = {*self._delta_strings, *(path.partition(".")[0] for path in self._delta_strings)}
        delta_columns = [name for name in names if name in delta_paths]
        is_long = self.rows > _ROWS_PER_BATCH
        streamed = [name for name in names if is_long and self._is_streamable(name)]
        other_columns = [name for name in names if name not in delta_paths and name not in streamed]

        chunks: dict[str, list[Any]] = {name: [] for name in names}
        if other_columns:
            for batch in self.iter_batches(other_columns, _ROWS_PER_BATCH):
                for name in other_columns:
                    chunks[name] += batch[name].chunks

        if delta_columns:
            decoded_size = 0
            for batch in self.iter_batches(delta_columns, _ROWS_PER_CHECKED_BATCH):
                decoded_size += batch.nbytes
                limits.check_decompressed_size(self.path, decoded_size, limit)
                for name in delta_columns:
                    chunks[name] += batch[name].chunks

        loaded = {name: self._pa.chunked_array(arrays) for name, arrays in chunks.items() if arrays}
        return loaded | {name: self._stream_cells(name) for name in streamed}

    def _is_streamable(self, name: str) -> bool:
        return name not in self._key_names and str(self._schema.field(name).type) in _STREAMED_TYPES

    def _stream_cells(self, name: str) -> NumberCells | DateCells:
        """Convert a column batch by batch. Holding it in Arrow's memory first would double the time and the memory."""
        kind = str(self._schema.field(name).type)
        are_dates = kind.startswith("date")
        values = np.empty(self.rows, _STREAMED_TYPES[kind])
        absent = np.zeros(self.rows, bool)

        start = 0
        for batch in self.iter_batches([name], _ROWS_PER_STREAMED_BATCH):
            rows = slice(start, start + len(batch))
            column = batch[name].chunk(0).view("int32") if are_dates else batch[name].chunk(0)
            if column.null_count and values.dtype.kind == "i":
                absent[rows] = column.is_null().to_numpy(zero_copy_only=False)
                column = column.fill_null(0)
            values[rows] = column.to_numpy(zero_copy_only=False)
            start = rows.stop

        if start != self.rows:
            raise ValueError(f"column '{name}' has {start} values for {self.rows} rows")
        if are_dates:
            return DateCells(values)
        return NumberCells(values, absent if absent.any() else None)

    def _check_int96(self, columns: dict[str, Any], context: ReadContext) -> None:
        """Reject Spark's timestamps outside the years 1 to 9999. Spark and PyArrow overflow there, in different ways."""
        int96_names = {chunk.path_in_schema for chunk in self._iter_chunks() if chunk.physical_type == "INT96"}
        for name in sorted(int96_names & columns.keys()):
            moments = columns[name].to_numpy()
            is_outside = (moments < np.datetime64("0001-01-01")) | (moments >= np.datetime64("10000-01-01"))
            if is_outside.any() and context.is_private:  # one row must not make the table unusable
                columns[name] = self._pa.chunked_array([self._pa.array(moments, mask=is_outside | np.isnat(moments))])
            elif is_outside.any():
                raise DataError(
                    f"{self.path}: column '{name}' has a timestamp outside the years 1 to 9999 in row "
                    f"{is_outside.argmax()}; exclude it with drop={name}, or correct the value"
                )

    def _estimate_size(self, names: Collection[str]) -> int:
        """Estimate some columns' bytes in memory. A file's own count is after run-length encoding, so it may be far less."""
        size = 0
        for chunk in self._iter_chunks():
            path = chunk.path_in_schema
            prefixes = (path[:end] for end, character in enumerate(f"{path}.") if character == ".")
            if any(prefix in names for prefix in prefixes):  # the path of a nested field starts with its column
                decoded_size = _BYTES_PER_VALUE.get(chunk.physical_type, 8) * chunk.num_values
                size += max(chunk.total_uncompressed_size, decoded_size)
        return size

    def _iter_chunks(self) -> Iterator[Any]:
        """Yield the metadata of each column in each row group."""
        for group in self._row_groups:
            yield from map(group.column, range(group.num_columns))

    def _open(self, part: Path, dictionaries: Collection[str]) -> Any:
        """Return one file as a fragment of a dataset, with the string columns ``dictionaries`` dictionary-encoded."""
        file_format = self._ds.ParquetFileFormat(
            # In nanoseconds, which is the default, Spark's timestamps wrap around outside the years 1677 to 2262.
            read_options=self._ds.ParquetReadOptions(set(dictionaries), coerce_int96_timestamp_unit="us"),
            default_fragment_scan_options=self._ds.ParquetFragmentScanOptions(
                pre_buffer=False, page_checksum_verification=True
            ),
        )
        return file_format.make_fragment(part.absolute().as_posix(), self._filesystem)

    def _unify_schemas(self) -> Any:
        """Return the schema of the whole table. Its parts may lack columns that were added later."""
        widest = max(self._schemas, key=len)
        if len(self._schemas) == 1:
            return widest

        for part, schema in zip(self._parts, self._schemas, strict=True):
            extra = [name for name in set(schema.names) - set(widest.names) if not INDEX_COLUMN.fullmatch(name)]
            if extra:
                other = self._parts[self._schemas.index(widest)]
                raise DataError(
                    f"{self.path} holds more than one table: {part} has the columns {join_names(sorted(extra))}, and "
                    f"{other} has others; name one table's file or folder"
                )

        # A writer may type a part without rows arbitrarily.
        filled = [schema for schema, rows in zip(self._schemas, self._part_rows, strict=True) if rows] or [widest]
        unified = self._pa.unify_schemas(sorted(filled, key=len, reverse=True), promote_options="permissive")

        # Each part's categories may fit in 8 bits although those of all parts do not.
        for index, field in enumerate(unified):
            if self._pa.types.is_dictionary(field.type):
                kind = self._pa.dictionary(self._pa.int32(), field.type.value_type, field.type.ordered)
                unified = unified.set(index, field.with_type(kind)) if kind != field.type else unified
        return unified

    def _restore_range_index(self) -> list[tuple[str, Any]]:
        """Return the wanted pandas index that every part stores as a range, if there is one."""
        ranges = [
            dict(restore_range_index(schema, rows, self._index_levels))
            for schema, rows in zip(self._schemas, self._part_rows, strict=True)
        ]
        names = [name for name in ranges[0] if all(name in part for part in ranges) and name not in self.names]
        return [(name, self._pa.chunked_array([part[name].chunk(0) for part in ranges])) for name in names]

    @contextmanager
    def _reporting_errors(self, path: Path) -> Iterator[None]:
        try:
            yield
        except MemoryError, DataError:  # Arrow's MemoryError is also an ArrowException
            raise
        except (self._pa.ArrowException, OSError, ValueError) as error:
            raise DataError(f"{path} cannot be read as Parquet: {error}") from error


def is_parquet_folder(path: Path) -> bool:
    """Return whether a path is a folder with a Parquet file at any depth."""
    return path.is_dir() and any(map(_is_part, iter_folder(path)))


def _list_categoricals(fields: Iterable[Any], prefix: str = "") -> Iterator[str]:
    """Yield the paths of the fields that a file's own schema declares as dictionaries, also inside structs."""
    for field in fields:
        if str(field.type).startswith("dictionary"):
            yield prefix + field.name
        elif str(field.type).startswith("struct"):
            yield from _list_categoricals(field.type, f"{prefix}{field.name}.")


def _list_parts(folder: Path) -> list[Path]:
    """Return the Parquet files of a folder, in sorted order."""
    for table_format, log in _TRANSACTION_LOGS.items():
        if any(folder.glob(log)):
            raise DataError(
                f"{folder} is a table of {table_format}, whose files also hold deleted and replaced rows; export its "
                "current version as Parquet, or return it as a data frame from a python: source"
            )

    parts = []
    others = []
    for path in iter_folder(folder):
        if _is_part(path):
            parts.append(path)
        elif path.stat().st_size:  # object stores mark a folder with an empty file
            others.append(path.relative_to(folder).as_posix())

    if not parts:
        raise DataError(f"the folder {folder} holds no Parquet file")
    if others:
        warnings.warn(f"{folder}: ignoring the files that are not Parquet: {join_names(others)}", stacklevel=2)
    return parts


def _is_part(path: Path) -> bool:
    """Return whether a file is meant to be Parquet. Hive gives its parts no suffix."""
    if find_scheme(path.name) == "parquet":
        return True

    try:
        with open_shared(path) as file:
            return file.read(4) in (b"PAR1", b"PARE")  # the second starts an encrypted file
    except OSError as error:
        raise DataError(f"{path} cannot be read: {error.strerror or error}") from None


def _parse_keys(part: Path, root: Path) -> dict[str, str]:
    """Return the partition keys in the folders between ``root`` and a file. A missing value is an empty string.

    >>> _parse_keys(Path("a=1/visits/year=2024/ward=day%20care/part-0.parquet"), root=Path("a=1/visits"))
    {'year': '2024', 'ward': 'day care'}
    """
    keys = {}
    for folder in part.relative_to(root).parts[:-1]:
        name, separator, value = folder.partition("=")
        if name and separator:
            keys[unquote(name)] = "" if value == _MISSING_KEY else unquote(value)
    return keys
