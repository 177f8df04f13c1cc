"""Per-party train/test splits: random, temporal, grouped, or predefined by a column.

A random split keeps the rows of each person together, as the folds of a cross-validation do. If the rows have keys, a
random or grouped split follows :mod:`hansa.core.row_keys`, and otherwise the rows' positions in a shuffle.

Temporal and grouped splits prevent leakage between dependent rows; see Roberts et al., "Cross-validation strategies
for data with temporal, spatial, hierarchical, or phylogenetic structure", Ecography 40, 2017.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from itertools import pairwise
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from hansa.core.disclosure.tallies import UNIDENTIFIED
from hansa.core.rng import Key
from hansa.core.row_keys import derive_test_key, find_cut, hold_out_by_key, score_keys
from hansa.data.conversion import is_missing
from hansa.data.row_hash import derive_key, score_groups
from hansa.errors import DataError, nearest

Array = npt.NDArray[Any]
IntArray = npt.NDArray[np.int64]
KINDS: Final = ("random", "time", "group", "column")
_TEST_FLAGS: Final = ("test", "testing", "1", "true", "yes")
_TRAIN_FLAGS: Final = ("train", "training", "0", "false", "no")


def count_test_rows(sizes: IntArray, fraction: float) -> IntArray:
    """Return each party's number of test rows: the fraction rounded half up, leaving at least one training row.

    >>> count_test_rows(np.array([1, 2, 5, 18]), 0.2).tolist()
    [0, 0, 1, 4]
    """
    rounded = np.floor(sizes * fraction + 0.5).astype(np.int64)
    return np.asarray(np.minimum(rounded, np.maximum(sizes - 1, 0)))


def mask_test_rows(offsets: npt.NDArray[np.int64], train: npt.NDArray[np.integer]) -> npt.NDArray[np.bool_]:
    """Return a mask of the test positions in ``offsets[0]:offsets[-1]``: those after each party's ``train`` rows.

    >>> mask_test_rows(np.array([0, 3, 5]), np.array([2, 2])).tolist()
    [False, False, True, False, False]
    """
    # The mask is the running sum of +1 where a party's test rows begin, and -1 where they end.
    step = np.zeros(int(offsets[-1] - offsets[0]) + 1, np.int8)
    np.add.at(step, offsets[:-1] - offsets[0] + train, 1)
    np.add.at(step, offsets[1:] - offsets[0], -1)
    return np.cumsum(step[:-1], dtype=np.int8).astype(bool)


def get_split_column(split: str) -> str:
    """Return the column that a ``split_by`` value names, or an empty string.

    >>> get_split_column("group:patient"), get_split_column("time")
    ('patient', '')

    Raises:
        DataError: the value is invalid.
    """
    kind, _, column = split.partition(":")
    if kind not in KINDS:
        raise DataError(f"invalid split_by={split!r}; {nearest(kind, KINDS)}")

    lacks_column = kind in ("group", "column") and not column
    has_stray_column = kind == "random" and bool(column)
    if lacks_column or has_stray_column:
        raise DataError(f"split_by={split} must be random, time, time:COLUMN, group:COLUMN or column:COLUMN")
    return column


def choose_test_groups(groups: Array, test_fraction: float, key: bytes) -> npt.NDArray[np.bool_]:
    """Return the mask of the rows whose group is held out. It depends on a keyed hash of the group, and on no other row."""
    return score_groups(key, groups) < test_fraction


def split_at_random(
    rows: Array, offsets: IntArray, persons: Array | None, test_fraction: float, seed: int
) -> tuple[Array, IntArray]:
    """Split each party's shuffled rows; return them with the training rows first, and each party's training count.

    If anybody has several rows, whole persons are held out, each with the probability ``test_fraction``. A person is
    then on the same side at every party, unless that would leave a party without a training row.

    Args:
        rows, offsets: party ``i`` holds ``rows[offsets[i]:offsets[i + 1]]``, in random order.
        persons: :attr:`~hansa.data.raw.RawData.person_hashes`; None if each row is a person.
        test_fraction, seed: the share of the test rows, and the seed that chooses the persons.
    """
    sizes = np.diff(offsets)
    if persons is None or len(np.unique(persons)) == len(persons):
        return rows, sizes - count_test_rows(sizes, test_fraction)

    # The rows without an identifier may be many, and may belong to anyone, so they measure nothing as test rows.
    is_test = choose_test_groups(persons[rows], test_fraction, derive_key(seed)) & (persons[rows] != UNIDENTIFIED)
    owner = np.repeat(np.arange(len(sizes)), sizes)
    train = np.bincount(owner[~is_test], minlength=len(sizes))
    return rows[np.lexsort((is_test, owner))], np.where(train > 0, train, sizes)


def split_by_keys(
    rows: Array, offsets: IntArray, row_keys: Array, test_fraction: float, seed: int
) -> tuple[Array, IntArray]:
    """Do as :func:`split_at_random` does, with a key for each row of the dataset. The ``rows`` may come in any order."""
    key = derive_test_key(seed)
    is_test = hold_out_by_key(row_keys[rows], test_fraction, key)

    # Descending scores put each party's test rows last, and shuffle the rows whatever their order in the file.
    sizes = np.diff(offsets)
    owner = np.repeat(np.arange(len(sizes), dtype=np.int32), sizes)
    order = np.lexsort((-score_keys(row_keys[rows], key), owner))

    train = np.bincount(owner[~is_test], minlength=len(sizes))
    return rows[order], np.where(train > 0, train, sizes)


def split_party_rows(
    rows: npt.NDArray[np.integer],
    offsets: IntArray,
    split: str,
    columns: Mapping[str, Array],
    test_fraction: float,
    key: Key,
) -> tuple[npt.NDArray[np.integer], IntArray]:
    """Split each party's rows; return them reordered with training rows first, and each party's training count.

    Args:
        rows, offsets: party ``i`` holds ``rows[offsets[i]:offsets[i + 1]]``.
        split: ``"time"`` (hold out the last rows), ``"time:COLUMN"`` (hold out the largest values),
            ``"group:COLUMN"`` (equal values stay together) or ``"column:COLUMN"`` (which holds ``train`` or ``test``).
        columns: the columns that ``split`` may name, each with one value per row.
        test_fraction: the fraction of each party's rows to hold out; ignored by ``"column:COLUMN"``.
        key: determines the random order of the groups.

    Raises:
        DataError: the column is unknown or unsuitable, a party has no training row, or a group has training rows at one
            party and test rows at another.
    """
    kind, _, _ = split.partition(":")
    column = get_split_column(split)
    if column and column not in columns:
        raise DataError(f"split_by={split}: the data have no column '{column}'; {nearest(column, columns)}")

    # Each kind of split gives every row a sort key, and the rows with the largest keys are held out. Without a column,
    # a row's time is its index.
    values = columns[column] if column else np.arange(int(rows.max(initial=0)) + 1)
    if kind == "time":
        sort_keys = _parse_times(values, column)
    elif kind == "column":
        sort_keys = _parse_test_flags(values, column)
    else:
        sort_keys = _rank_groups(values, column, key)

    ordered_rows = rows.copy()
    train_sizes = np.diff(offsets)
    for party, (start, end) in enumerate(pairwise(offsets.tolist())):
        # Sorting by index first makes the order of ties independent of the order in which the rows were given.
        party_rows = np.sort(rows[start:end])
        party_rows = party_rows[np.argsort(sort_keys[party_rows], kind="stable")]
        ordered_rows[start:end] = party_rows

        if kind == "column":
            n_test = int(sort_keys[party_rows].sum())
            train_sizes[party] = len(party_rows) - n_test
            if not train_sizes[party]:
                raise DataError(f"split_by={split} leaves site {party} without a training row")
        else:
            n_test = int(count_test_rows(np.array([len(party_rows)]), test_fraction)[0])
            train_sizes[party] = find_cut(sort_keys[party_rows], len(party_rows) - n_test)

    if kind == "group":
        _require_no_group_leakage(ordered_rows, offsets, train_sizes, sort_keys, column)

    return ordered_rows, train_sizes


def assign_folds(order: Array, groups: Array | None, folds: int, key: Key, *, first_fold: int = 0) -> IntArray:
    """Return the fold of each of a party's shuffled rows: by whole groups or persons, or else dealt out in turn.

    Args:
        order: the order in which the rows are dealt out. Sorting it by class stratifies the folds.
        groups: each row's group or person; None if the rows are independent.
        folds, key: the number of folds, and what determines the random order of the groups.
        first_fold: the fold of the row that is dealt first.
    """
    if groups is not None:
        # A person's own number depends on the other parties in the table.
        return assign_group_folds(name_by_first_row(groups), "", folds, key)

    assigned = np.empty(len(order), np.int64)
    assigned[order] = (first_fold + np.arange(len(order))) % folds
    return assigned


def name_by_first_row(groups: Array) -> Array:
    """Return for each row the index of the first row of its group, which does not depend on the group's own name."""
    _, first_rows, inverse = np.unique(groups, return_index=True, return_inverse=True)
    return first_rows[inverse]


def assign_group_folds(groups: Array, column: str, folds: int, key: Key) -> IntArray:
    """Return each row's fold, such that the rows of a group share a fold and the folds have about as many rows.

    Raises:
        DataError: a row has no group, or there are fewer groups than folds.
    """
    ranks = _rank_groups(groups, column, key)
    group_sizes = np.bincount(ranks)
    if len(group_sizes) < folds:
        raise DataError(f"a site's rows form fewer groups or persons than the {folds} folds; use fewer folds")

    # Each group, in their random order, joins the fold that has the fewest rows so far.
    fold_sizes = [0] * folds
    group_folds = np.zeros(len(group_sizes), np.int64)
    for group, size in enumerate(group_sizes.tolist()):
        smallest = fold_sizes.index(min(fold_sizes))
        group_folds[group] = smallest
        fold_sizes[smallest] += size

    return group_folds[ranks]


def find_rows_held_out_with(test_rows: Array, n_rows: int, split: str, columns: Mapping[str, Array]) -> Array:
    """Extend a split of some rows to a whole table, and return the mask of the rows that must not train.

    These are the rows from the time of the first of ``test_rows`` on, those of their groups, or all that are marked as
    test rows. ``split`` and ``columns`` are as for :func:`split_party_rows`.
    """
    kind, _, _ = split.partition(":")
    column = get_split_column(split)
    values = columns[column] if column else np.arange(n_rows)
    if kind == "time":
        times = read_times(split, columns, n_rows)
        return np.asarray(times >= times[test_rows].min())
    if kind == "column":
        return _parse_test_flags(values, column).astype(np.bool_)

    groups = _rank_groups(values, column, Key.root(0))
    return np.isin(groups, groups[test_rows])


def read_times(split: str, columns: Mapping[str, Array], n_rows: int) -> Array:
    """Return each row's time under a split by time, in a type that sorts by it. Without a column, that is its index."""
    column = get_split_column(split)
    return _parse_times(columns[column], column) if column else np.arange(n_rows)


def _parse_times(values: Array, column: str) -> Array:
    """Return numbers or dates in a type that sorts by time."""
    first_missing = next((row for row, value in enumerate(values.tolist()) if is_missing(value)), None)
    if first_missing is not None:
        raise DataError(f"split_by=time:{column}: row {first_missing} has no time; fill it in or drop the row")
    if values.dtype.kind in "iufbM":
        return values

    try:
        timestamps = [datetime.fromisoformat(value) if isinstance(value, str) else value for value in values.tolist()]
        _, ranks = np.unique(np.array(timestamps, dtype=object), return_inverse=True)
        return ranks.reshape(-1)
    except (TypeError, ValueError) as error:
        raise DataError(
            f"split_by=time:{column}: its values are neither numbers nor dates as YYYY-MM-DD: {error}"
        ) from None


def read_test_flags(values: Iterable[object]) -> npt.NDArray[np.int64]:
    """Return 1 for each value that marks a test row, 0 for a training row, and -1 for any other."""
    spellings = dict.fromkeys(_TEST_FLAGS, 1) | dict.fromkeys(_TRAIN_FLAGS, 0)
    return np.array([spellings.get(_normalize_flag(value), -1) for value in values], dtype=np.int64)


def _normalize_flag(value: object) -> str:
    return str(value).strip().lower().removesuffix(".0")


def _parse_test_flags(values: Array, column: str) -> npt.NDArray[np.int64]:
    """Parse a train/test column into 1 for test rows and 0 for training rows."""
    flags = read_test_flags(values.tolist())
    if (flags < 0).any():
        row = int(flags.argmin())
        raise DataError(
            f"split_by=column:{column}: row {row} holds '{_normalize_flag(values[row])}', expected train or test"
        )

    return flags


def _rank_groups(values: Array, column: str, key: Key) -> IntArray:
    """Return the rank of each row's group in a pseudorandom order that depends only on the key and the group names."""
    names = [str(value) for value in values.tolist()]
    first_missing = next((row for row, value in enumerate(values.tolist()) if is_missing(value) or value == ""), None)
    if first_missing is not None:
        raise DataError(f"split_by=group:{column}: row {first_missing} has no group; fill it in or drop the row")

    shuffled = sorted(set(names), key=lambda name: key.child(name).digest)
    ranks = {name: rank for rank, name in enumerate(shuffled)}
    return np.array([ranks[name] for name in names], dtype=np.int64)


def _require_no_group_leakage(
    rows: Array, offsets: IntArray, train_sizes: IntArray, groups: Array, column: str
) -> None:
    """Reject a group that has training rows at one party and test rows at another."""
    is_test = mask_test_rows(offsets, train_sizes)
    if len(np.intersect1d(groups[rows[is_test]], groups[rows[~is_test]])):
        raise DataError(
            f"split_by=group:{column}: a group has training rows at one site and test rows at another; "
            "partition so that each group belongs to one site, for example with ByColumn"
        )
