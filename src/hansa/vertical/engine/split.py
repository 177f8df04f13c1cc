"""The split of the aligned rows into training and test rows: its settings, and the choice of the test rows.

The functions here see one party's view and send nothing. :mod:`hansa.vertical.psi.shared_split` makes all parties agree.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, replace
from hashlib import shake_256
from typing import Final, final

import numpy as np

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.disclosure.tallies import UNIDENTIFIED
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.data.dataset import Dataset, get_person_hashes
from hansa.data.readers.persons import hash_identifiers
from hansa.data.train_test_split import (
    assign_folds,
    assign_group_folds,
    get_split_column,
    name_by_first_row,
    split_at_random,
    split_party_rows,
)
from hansa.errors import ConfigError, DataError
from hansa.vertical.engine.aligned_rows import SplitRecord, count_train_rows

DEFAULT_TEST: Final = 0.2
"""The fraction of the aligned rows that every vertical training holds out by default."""
_QUANTILE_STRATA: Final = 10
"""The number of strata into which a real-valued target is cut."""


@final
@dataclass(frozen=True, kw_only=True)
class Split:
    """How the aligned rows are split into training and test rows, as in ``align = { split = { stratify = true } }``.

    A run without these settings takes those of the alignment or the feature selection that its plan names. The option
    ``split_by`` of a party's source chooses the test rows by time, by group or by a column instead of at random. A random
    split keeps the rows of each ``person`` together, and is then not stratified. Any party's ``split_by`` takes precedence,
    then the guest's persons, and then a host's.

    A training with ``test = 0`` uses all rows, except those that a column marks as test rows. The guest draws a
    stratified split from a hash of its labels and all its ids, so a host cannot tell a row's class from it. Each fold
    and seed still gives the host one equation in the labels.

    >>> Split(folds=5, fold=2, stratify=True).folds
    5

    Args:
        test: the fraction of the aligned rows that is held out, unless ``folds`` is set.
        stratify: whether the test rows have the same share of each class as all aligned rows; a real-valued target is
            stratified by its deciles. The split then depends on the labels, so it excludes ``label_epsilon``.
        folds: the number of folds of a k-fold cross-validation; None for a single split.
        fold: the fold that is held out, from 0 to ``folds - 1``.
        seed: selects the test rows. The plan's own seed does not, so that runs with different seeds are tested alike.
    """

    test: float = DEFAULT_TEST
    stratify: bool = False
    folds: int | None = None
    fold: int = 0
    seed: int = 0

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.in_unit("Split.test", self.test, one=False)
        validation.count("Split.fold", self.fold, least=0)
        validation.count("Split.seed", self.seed, least=0)

        if self.folds is None:
            if self.fold:
                raise ConfigError(f"Split.fold = {self.fold} needs the number of folds; set folds too")
            return

        validation.count("Split.folds", self.folds, least=2)
        if self.fold >= self.folds:
            raise ConfigError(f"Split.fold must be from 0 to {self.folds - 1}, not {self.fold}")
        if self.test != DEFAULT_TEST:
            raise ConfigError("Split.test has no effect with folds, because one fold is held out; remove one of them")

    @classmethod
    def from_record(cls, record: SplitRecord) -> Split:
        """Return the settings that an earlier run stored."""
        return cls(test=record.test, stratify=record.stratify, folds=record.folds, fold=record.fold, seed=record.seed)

    def to_record(self) -> SplitRecord:
        """Return the settings in the form that a party stores."""
        return SplitRecord(**asdict(self))

    def with_fraction(self, test: float | None) -> Split:
        """Return the split under a training's own setting ``test``, which takes precedence unless it is the default."""
        if test is None or test == DEFAULT_TEST:
            return self
        return replace(self, test=test, folds=None, fold=0)


def check_split(owner: str, split: Split | None, *, test: float = DEFAULT_TEST, label_epsilon: float | None) -> None:
    """Check that the other settings of the protocol ``owner`` agree with its ``align.split``.

    Raises:
        ConfigError: both set the number of test rows, or the split would void label DP.
    """
    if split is None:
        return

    sets_test_size = split.folds is not None or split.test not in (DEFAULT_TEST, test)
    if sets_test_size and test != DEFAULT_TEST:
        raise ConfigError(f"{owner}.test and align.split both set the number of test rows; remove {owner}.test")
    if split.stratify and label_epsilon is not None:
        raise ConfigError(
            f"{owner}: align.split.stratify depends on the true labels, which voids label_epsilon; remove one of them"
        )


def choose_at_random(split: Split, n_rows: int) -> Array:
    """Return the mask of the test rows among ``n_rows`` aligned rows. Every party can compute it.

    The shared order is pseudorandom already, so the seed 0 holds out its last rows.

    >>> choose_at_random(Split(test=0.4), 5).tolist()
    [False, False, False, True, True]
    """
    order = np.arange(n_rows)
    if split.seed:
        order = _derive_key(split).permutation(n_rows)
    return _hold_out(split, order)


def choose_stratified(split: Split, labels: Array, ids_digest: bytes) -> Array:
    """Return the mask of test rows that have the class shares of ``labels``, the guest's targets of the aligned rows.

    If hosts knew the order in which each class is dealt out, the mask would tell them the class of many rows. That
    order therefore comes from a hash of all the labels and of the guest's whole list of ids, ``ids_digest``. It is the
    same in every run on the same table, so that the folds of separate runs are disjoint.

    Raises:
        DataError: a row has several targets.
    """
    if labels.ndim != 1:
        raise DataError(f"Split.stratify needs one target per row, got shape {labels.shape[1:]}; remove stratify")

    strata = _find_strata(labels)
    secret = f"hansa.strata {split.seed}".encode() + ids_digest + strata.astype("<i8").tobytes()
    shuffled = np.argsort(np.frombuffer(shake_256(secret).digest(8 * len(strata)), "<u8"), kind="stable")
    by_stratum = shuffled[np.argsort(strata[shuffled], kind="stable")]
    if split.folds is not None:
        return _hold_out(split, by_stratum)

    # Spread each stratum evenly over the unit interval, so that every tail of the order has the same class shares.
    sizes = np.bincount(strata)
    starts = np.cumsum(sizes) - sizes
    sorted_strata = strata[by_stratum]
    quantiles = (np.arange(len(strata)) - starts[sorted_strata] + 0.5) / sizes[sorted_strata]
    return _hold_out(split, by_stratum[np.argsort(quantiles, kind="stable")])


def choose_by_source(split: Split, table: Dataset, rows: Array) -> Array:
    """Return the mask of the test rows among the aligned ``rows`` of a table, as its option ``split_by`` chooses them.

    Raises:
        ConfigError: the split's settings do not apply to that option.
        DataError: the column is unsuitable.
    """
    kind, _, _ = table.split_by.partition(":")
    if split.stratify:
        raise ConfigError(f"Split.stratify and split_by={table.split_by} both choose the test rows; remove one of them")
    if kind != "group" and (split.folds is not None or split.seed):
        raise ConfigError(
            f"split_by={table.split_by} fixes the test rows, so Split.folds and Split.seed cannot choose them;"
            " remove them, or remove split_by="
        )

    key = _derive_key(split)
    if split.folds is not None:
        column = get_split_column(table.split_by)
        is_in_fold: Array = assign_group_folds(table.columns[column][rows], column, split.folds, key) == split.fold
        return is_in_fold

    offsets = np.array([0, len(rows)])
    ordered_rows, (n_train,) = split_party_rows(rows, offsets, table.split_by, table.columns, split.test, key)
    return np.isin(rows, ordered_rows[n_train:])


def find_repeated_ids(table: Dataset, rows: Array) -> Array | None:
    """Return a hash of the ID of each of a table's ``rows``, which is then the row's person; None unless some ID repeats."""
    if table.ids is None:
        return None

    hashes = hash_identifiers(table.ids[rows])
    return None if len(np.unique(hashes)) == len(hashes) else hashes


def find_repeated_persons(table: Dataset | None, rows: Array) -> Array | None:
    """Return a number for the person of each of a table's aligned ``rows``; None unless somebody has several.

    The other parties see the split, so the numbers come from the shared order and not from the hidden identifiers.
    """
    hashes = None if table is None else get_person_hashes(table)
    row_hashes = None if hashes is None else hashes[rows]
    if row_hashes is None and table is not None and table.split_by == "random":
        row_hashes = find_repeated_ids(table, rows)
    if row_hashes is None:
        return None

    is_identified = row_hashes != UNIDENTIFIED
    persons = name_by_first_row(row_hashes).astype(row_hashes.dtype) + 1
    persons[~is_identified] = UNIDENTIFIED
    return None if len(np.unique(persons)) == len(persons) else persons


def choose_persons(split: Split, persons: Array) -> Array:
    """Return the mask of test rows that are those of whole persons, as a site of a horizontal run chooses them."""
    rows = np.arange(len(persons))
    if split.folds is not None:
        is_in_fold: Array = assign_folds(rows, persons, split.folds, _derive_key(split)) == split.fold
        return is_in_fold

    ordered_rows, (n_train,) = split_at_random(rows, np.array([0, len(rows)]), persons, split.test, split.seed)
    return np.isin(rows, ordered_rows[n_train:])


def _derive_key(split: Split) -> Key:
    return Key.root(split.seed).child("vertical split")


def _hold_out(split: Split, order: Array) -> Array:
    """Return the mask of the last rows of ``order`` or, with folds, of every k-th row."""
    is_test = np.zeros(len(order), np.bool_)
    if split.folds is None:
        is_test[order[count_train_rows(len(order), split.test) :]] = True
    else:
        is_test[assign_folds(order, None, split.folds, _derive_key(split)) == split.fold] = True
    return is_test


def _find_strata(labels: Array) -> Array:
    """Return each row's stratum, from 0: its class, or the decile of a real-valued target."""
    values, strata = np.unique(labels, return_inverse=True)
    if labels.dtype.kind != "f" or len(values) <= _QUANTILE_STRATA:
        return strata

    n_smaller = np.searchsorted(np.sort(labels), labels)
    deciles: Array = n_smaller * _QUANTILE_STRATA // len(labels)
    return deciles
