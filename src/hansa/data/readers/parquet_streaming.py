"""Out-of-core loading of numeric Parquet tables: features are streamed in batches into a memory-mapped file."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from hansa.config.file_patterns import get_root
from hansa.config.source_strings import Source
from hansa.core.table.spelling import INDEX_COLUMN
from hansa.data.dataset import Dataset
from hansa.data.memory_mapped import write_npy_header
from hansa.data.read_context import ReadContext
from hansa.data.readers.detection.record import PERCENTAGES
from hansa.data.readers.flattening import flatten_column
from hansa.data.readers.formats.files import detect_scheme, expand_glob, name_parties
from hansa.data.readers.formats.parquet import ParquetTable
from hansa.data.readers.raw_table import concatenate_tables
from hansa.data.readers.table import build
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.time_units import TIME_UNITS
from hansa.errors import DataError

Array = npt.NDArray[Any]
_BATCH_BYTES: Final = 1 << 22
"""Bytes of features that are read at a time."""
_SAMPLE_ROWS: Final = 256
"""The number of leading rows from which the features' names and types are taken."""


def load(source: Source, options: Mapping[str, Any], features_path: Path, context: ReadContext) -> Dataset | None:
    """Load a source with memory-mapped features, or return None if the source cannot be streamed.

    *Guarantees*: the dataset equals the result of :func:`hansa.data.load`, except that its features are on disk.

    Args:
        source: the source string. Streaming requires Parquet files or folders with numeric features, and no options
            other than ``target``, ``party`` and ``drop``.
        options: additional source options.
        features_path: a new file for the features.

    Raises:
        DataError: a value is missing, or the files have different columns.
    """
    pattern = source.location
    merged_options = {**source.options, **options}
    has_supported_options = merged_options.get("target") and merged_options.keys() <= {"target", "party", "drop"}
    if source.scheme != "parquet" or not has_supported_options:
        return None

    paths = expand_glob(pattern, source.scheme)
    if any(detect_scheme(path, source.scheme) != source.scheme for path in paths):
        return None

    drop = merged_options.get("drop", ())
    if isinstance(drop, str):
        drop = drop.split(",")

    table_options = TableOptions(
        merged_options["target"], merged_options.get("party", ""), drop=tuple(name.strip() for name in drop)
    )
    named_columns = {column for _, column in table_options.named_columns}
    tables = [ParquetTable(path, get_root(pattern), named_columns) for path in paths]
    if not all(table.rows and named_columns <= set(table.names) for table in tables):
        return None  # the in-memory reader finds a nested column or a range index, or reports the error

    columns = [name for name in tables[0].names if name not in named_columns and not INDEX_COLUMN.fullmatch(name)]
    for table in tables:
        if table.names != tables[0].names:
            raise DataError(f"{table.path} and {paths[0]} have different columns")

    features = _list_features(tables, columns, context)
    if not features:
        return None

    source_name = str(source.without_query())
    skeleton = _build_skeleton(source_name, tables, features[0], replace(table_options, drop=()), context)
    try:
        _copy_features(tables, columns, features, features_path, context)
        x = np.load(features_path, mmap_mode="r", allow_pickle=False)
    except OSError as error:
        raise DataError(f"{paths[0]} cannot be copied to {features_path.parent}: {error}") from error

    # Replace the skeleton's placeholder feature by the real ones, recorded as plain numeric columns.
    recipe = {
        "columns": features,
        "reading": {"target": "", "codebook": {name: {} for name in features}},
        **TIME_UNITS,
        **PERCENTAGES,
    }
    codes = dict.fromkeys(features, "")
    return replace(skeleton, x=np.asarray(x), features=tuple(features), codes=codes, recipe=recipe)


def _list_features(tables: Sequence[ParquetTable], columns: Sequence[str], context: ReadContext) -> list[str]:
    """Return the names of some columns once they are flattened; empty unless they are distinct and all numeric."""
    from pyarrow import types

    features: list[str] = []
    for table in tables:
        sample = next((batch for batch in table.iter_batches(columns, _SAMPLE_ROWS) if batch.num_rows), None)
        flat_columns = [] if sample is None else _flatten(sample, table, context)
        if not all(types.is_integer(column.type) or types.is_floating(column.type) for _, column in flat_columns):
            return []
        features = features or [name for name, _ in flat_columns]

    return features if len(set(features)) == len(features) else []


def _flatten(batch: Any, table: ParquetTable, context: ReadContext) -> list[tuple[str, Any]]:
    flat_columns: list[tuple[str, Any]] = []
    for name, column in zip(batch.column_names, batch.columns, strict=True):
        flat_columns += flatten_column(name, column, drop=(), where=str(table.path), context=context)
    return flat_columns


def _copy_features(
    tables: Sequence[ParquetTable],
    columns: Sequence[str],
    features: list[str],
    features_path: Path,
    context: ReadContext,
) -> None:
    """Write the ``features``, which are the flattened ``columns``, to one float32 ``.npy`` file, a batch at a time."""
    dtype = np.dtype(np.float32)
    batch_size = max(1, _BATCH_BYTES // (dtype.itemsize * len(features)))

    rows_written = 0
    with features_path.open("wb") as output:
        write_npy_header(output, dtype, (sum(table.rows for table in tables), len(features)))
        for table in tables:
            for batch in table.iter_batches(columns, batch_size):
                if not batch.num_rows:
                    continue

                flat_columns = _flatten(batch, table, context)
                if [name for name, _ in flat_columns] != features:
                    raise DataError(
                        f"{table.path}: from row {rows_written} of the table on, a list or struct is missing or has "
                        "another length than in the first rows"
                    )

                rows = np.empty((batch.num_rows, len(features)), dtype)
                with np.errstate(over="ignore"):  # float32 overflow becomes inf, which is rejected below
                    for index, (_, values) in enumerate(flat_columns):
                        rows[:, index] = values.to_numpy()

                if not np.isfinite(rows).all():
                    row, column = np.argwhere(~np.isfinite(rows))[0]
                    raise DataError(
                        f"{table.path}: column '{features[column]}' has a missing or non-finite float32 value in row "
                        f"{rows_written + row} of the table"
                    )

                output.write(rows.data)
                rows_written += batch.num_rows


def _build_skeleton(
    source: str, tables: Sequence[ParquetTable], feature: str, options: TableOptions, context: ReadContext
) -> Dataset:
    """Build the dataset with one all-zero placeholder feature, to encode targets and parties as a full read would."""
    needed_columns = list(dict.fromkeys(column for _, column in options.named_columns))

    raw_tables = []
    for table in tables:
        raw_table = table.read(drop=(), context=context, only=needed_columns)
        raw_tables.append(replace(raw_table, columns={**raw_table.columns, feature: ["0"] * table.rows}))

    raw_tables = name_parties(raw_tables, [table.path for table in tables], source)
    return build(concatenate_tables(raw_tables, context), options, source, context)
