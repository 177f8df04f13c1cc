"""Out-of-core loading of numeric Parquet tables: features are streamed in batches into a memory-mapped file."""

from __future__ import annotations

import glob
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl

import numpy as np
import numpy.typing as npt

from hansa.config.source_strings import add_scheme
from hansa.data.dataset import Dataset
from hansa.data.memory_mapped import write_npy_header
from hansa.data.readers.arrow import read_parquet
from hansa.data.readers.raw_table import INDEX_COLUMN, concatenate_tables
from hansa.data.readers.table import build
from hansa.data.readers.table_options import TableOptions
from hansa.errors import DataError, MissingExtra

Array = npt.NDArray[Any]
_BATCH_BYTES: Final = 1 << 22
"""Bytes of features that are read at a time."""


def load(source: str, options: Mapping[str, Any], features_path: Path) -> Dataset | None:
    """Load a source with memory-mapped features, or return None if the source cannot be streamed.

    *Guarantees*: the dataset equals the result of :func:`hansa.data.load`, except that its features are on disk.

    Args:
        source: the source string. Streaming requires Parquet files with numeric features, and no options other than
            ``target``, ``party`` and ``drop``.
        options: additional source options.
        features_path: a new file for the features.

    Raises:
        DataError: a value is missing, or the files have different columns.
        MissingExtra: pyarrow is not installed.
    """
    scheme, _, rest = add_scheme(source).partition(":")
    pattern, _, query = rest.partition("?")
    merged_options = {**dict(parse_qsl(query)), **options}
    paths = [Path(path) for path in sorted(glob.glob(pattern))]
    has_supported_options = merged_options.get("target") and merged_options.keys() <= {"target", "party", "drop"}
    if scheme != "parquet" or not paths or not has_supported_options:
        return None

    drop = merged_options.get("drop", ())
    if isinstance(drop, str):
        drop = drop.split(",")

    return _stream_features(
        source=f"parquet:{pattern}",
        paths=paths,
        features_path=features_path,
        target=merged_options["target"],
        party=merged_options.get("party", ""),
        drop=[name.strip() for name in drop],
    )


def _stream_features(
    source: str, paths: Sequence[Path], features_path: Path, target: str, party: str, drop: Sequence[str]
) -> Dataset | None:
    """Copy the features to ``features_path``, and return a dataset that maps them; None unless all are numeric."""
    try:
        from pyarrow import ArrowException, parquet, types
    except ImportError as error:
        raise MissingExtra(f"source parquet:{paths[0]}", "parquet") from error

    try:
        files = [parquet.ParquetFile(path, pre_buffer=False) for path in paths]
        schema = files[0].schema_arrow
        for path, file in zip(paths, files, strict=True):
            if file.schema_arrow.names != schema.names:
                raise DataError(f"{path} and {paths[0]} have different columns")

        named_columns = {name for name in (target, party, *drop) if name}
        if not named_columns <= set(schema.names):
            return None  # the in-memory reader reports the error and suggests a column

        features = [name for name in schema.names if name not in named_columns and not INDEX_COLUMN.fullmatch(name)]
        feature_types = (schema.field(name).type for name in features)
        if not features or not all(types.is_integer(kind) or types.is_floating(kind) for kind in feature_types):
            return None

        skeleton = _build_skeleton(source, paths, features[0], target, party)
        _copy_features(paths, files, features, features_path)
        x = np.load(features_path, mmap_mode="r", allow_pickle=False)
    except (ArrowException, OSError) as error:
        raise DataError(
            f"{paths[0]} cannot be read as Parquet, or cannot be copied to {features_path.parent}: {error}"
        ) from error

    # Replace the skeleton's placeholder feature by the real ones, recorded as plain numeric columns.
    recipe = {"columns": features, "reading": {"target": "", "codebook": {name: {} for name in features}}}
    codes = dict.fromkeys(features, "")
    return replace(skeleton, x=np.asarray(x), features=tuple(features), codes=codes, recipe=recipe)


def _copy_features(paths: Sequence[Path], files: Sequence[Any], features: list[str], features_path: Path) -> None:
    """Write the feature columns of the open Parquet ``files`` to one float32 ``.npy`` file, a batch at a time."""
    dtype = np.dtype(np.float32)
    total_rows = sum(file.metadata.num_rows for file in files)
    batch_size = max(1, _BATCH_BYTES // (dtype.itemsize * len(features)))

    rows_written = 0
    with features_path.open("wb") as output:
        write_npy_header(output, dtype, (total_rows, len(features)))
        for path, file in zip(paths, files, strict=True):
            for batch in file.iter_batches(batch_size, columns=features, use_threads=False):
                rows = np.empty((batch.num_rows, len(features)), dtype)
                with np.errstate(over="ignore"):  # float32 overflow becomes inf, which is rejected below
                    for column, name in enumerate(features):
                        rows[:, column] = batch.column(name).to_numpy(zero_copy_only=False)

                if not np.isfinite(rows).all():
                    row, column = np.argwhere(~np.isfinite(rows))[0]
                    raise DataError(
                        f"{path}: column '{features[column]}' has a missing or non-finite float32 value in row "
                        f"{rows_written + row} of the table"
                    )

                output.write(rows.data)
                rows_written += batch.num_rows


def _build_skeleton(source: str, paths: Sequence[Path], feature: str, target: str, party: str) -> Dataset:
    """Build the dataset with one all-zero placeholder feature, to encode targets and parties as a full read would."""
    needed_columns = [target]
    if party and party != target:
        needed_columns.append(party)

    tables = [read_parquet(path, drop=(), only=needed_columns) for path in paths]
    tables = [replace(table, columns={**table.columns, feature: ["0"] * len(table.origins)}) for table in tables]
    return build(concatenate_tables(tables), TableOptions(target, party), source)
