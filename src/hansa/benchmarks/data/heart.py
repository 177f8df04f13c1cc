"""The four hospitals of the UCI heart disease data, prepared as in FLamby's Fed-Heart-Disease."""

from __future__ import annotations

import csv
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from hansa.benchmarks.setting import Split
from hansa.core.examples import Examples, Shard
from hansa.core.folder_digests import hash_file
from hansa.data import FederatedData, from_function
from hansa.data.public import DATA_SETS
from hansa.errors import DataError

Table = npt.NDArray[np.float64]
Floats = npt.NDArray[np.float32]

HOSPITALS: Final = ("cleveland", "hungarian", "switzerland", "va")
_COLUMNS: Final = 14
_SPARSE_COLUMNS: Final = (10, 11, 12)
_CATEGORICAL_COLUMNS: Final = (2, 6)
_FEATURES: Final = 13


@dataclass(frozen=True)
class Hospitals:
    """The four hospitals as a federation, and all their training rows in one place.

    Args:
        parties: each hospital's rows, standardized by its own training rows; the central test set is the pooled one.
        pooled: all training rows, standardized by their moments together.
    """

    parties: FederatedData
    pooled: Examples


def load_split(folder: Path, reduced: bool) -> Split:
    """Return the hospitals' data. It is so small that it has no reduced form."""
    hospitals = load_hospitals(folder)
    features = hospitals.pooled.x.shape[1]
    if features != _FEATURES:
        raise DataError(f"the files in {folder} give {features} features, not the {_FEATURES} of the UCI files")

    departures = [
        f"{download.name} differs from the UCI file"
        for download in DATA_SETS["heart-disease-4-hospitals"].downloads
        if hash_file(folder / download.name) != download.checksum
    ]
    return Split(hospitals.parties, tuple(departures))


def load_hospitals(folder: Path, *, holdout: float = 0.0) -> Hospitals:
    """Load the data as FLamby prepares it.

    Args:
        folder: contains ``processed.cleveland.data`` and the others.
        holdout: if set, test on this fraction of each hospital's training rows instead, for hyperparameter tuning.
    """
    trains = []
    tests = []
    for x, y in encode(read_tables(folder)):
        train_rows, test_rows = _split_rows(np.arange(len(y)), y, 0.34)
        if holdout:
            train_rows, test_rows = _split_rows(train_rows, y, holdout)
        trains.append((x[train_rows], y[train_rows]))
        tests.append((x[test_rows], y[test_rows]))

    shards = [_standardize(*train, *test) for train, test in zip(trains, tests, strict=True)]
    pooled = _standardize(*_concatenate(trains), *_concatenate(tests))

    parties = from_function(
        shards.__getitem__,
        parties=HOSPITALS,
        sizes=[len(shard.train) for shard in shards],
        central_test=(pooled.test.x, pooled.test.y),
    )
    return Hospitals(parties, pooled.train)


def read_tables(folder: Path) -> list[Table]:
    """Return the complete rows of each hospital, shape (n, 11): ten features and the diagnosis (0 for none)."""
    return [_read_table(folder / f"processed.{name}.data") for name in HOSPITALS]


def _read_table(path: Path) -> Table:
    try:
        with path.open(newline="", encoding="utf-8") as file:
            rows = [row for row in csv.reader(file) if row]
        cells = np.delete(np.array(rows).reshape(len(rows), _COLUMNS), _SPARSE_COLUMNS, axis=1)
        table: Table = cells[(cells != "?").all(axis=1)].astype(np.float64)
    except ValueError:
        raise DataError(f"{path} is not the UCI file, which has {_COLUMNS} numbers per line and no header") from None

    if len(table) < 4:
        raise DataError(f"{path} has {len(table)} complete rows, too few to train and test on")
    return table


def encode(tables: Sequence[Table]) -> list[tuple[Table, Floats]]:
    """Return 13 features and the binary label for each hospital.

    Numeric features come first, then one-hot categories over all hospitals, with the first category dropped.
    """
    all_rows = np.concatenate(tables)
    categories = [(column, value) for column in _CATEGORICAL_COLUMNS for value in np.unique(all_rows[:, column])[1:]]

    encoded = []
    for table in tables:
        numbers = np.delete(table[:, :-1], _CATEGORICAL_COLUMNS, axis=1)
        indicators = [table[:, column] == value for column, value in categories]
        has_disease = table[:, -1] > 0
        encoded.append((np.column_stack([numbers, *indicators]), has_disease.astype(np.float32)))

    return encoded


def _split_rows(rows: npt.NDArray[np.int64], y: Floats, fraction: float) -> tuple[Any, Any]:
    """Return training and test rows; stratified where each class has two rows, as FLamby has it."""
    from sklearn.model_selection import train_test_split

    try:
        train, test = train_test_split(rows, test_size=fraction, random_state=43, stratify=y[rows])
    except ValueError:
        train, test = train_test_split(rows, test_size=fraction, random_state=43)
    return train, test


def _concatenate(parts: Sequence[tuple[Table, Floats]]) -> tuple[Table, Floats]:
    return np.concatenate([x for x, _ in parts]), np.concatenate([y for _, y in parts])


def _standardize(x: Table, y: Floats, test_x: Table, test_y: Floats) -> Shard:
    """Standardize by the mean and sample standard deviation of the training rows. A constant column is only centred."""
    mean = x.mean(0)
    deviation = x.std(0, ddof=1)
    deviation[deviation == 0] = 1.0

    return Shard(
        Examples(((x - mean) / deviation).astype(np.float32), y),
        Examples(((test_x - mean) / deviation).astype(np.float32), test_y),
    )
