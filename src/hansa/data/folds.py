"""The train/test split of one run of a horizontal cross-validation: a fold of every party's rows, or a whole party.

A party's folds follow from its own rows and the data's seed, so a node and a simulation choose the same ones. Imputation
and standardization are fitted again on the rows that remain for training.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise

import numpy as np

from hansa.core.held_out import HeldOut
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.data.dataset import Assignment
from hansa.data.federated import FederatedData, Packed
from hansa.data.imputation import compute_training_mean, replace_fills
from hansa.data.memory_mapped import Stored
from hansa.data.raw import RawData
from hansa.data.standardization import build_recipe, standardize_features
from hansa.data.train_test_split import assign_folds, mask_test_rows
from hansa.errors import DataError, nearest


def hold_out(data: FederatedData, held_out: HeldOut | None, *, is_whole: bool = True) -> FederatedData:
    """Return ``data`` with the held-out fold or party as its only test rows. The function is idempotent.

    >>> from hansa.data import IID, arrays
    >>> data = arrays(np.arange(12.0)[:, None], np.arange(12) % 2).partition(IID(), parties=2)
    >>> hold_out(data, HeldOut(folds=3, fold=1)).sizes.tolist(), hold_out(data, HeldOut(site="client-1")).sizes.tolist()
    ([4, 4], [6, 0])

    Args:
        data: the parties' data.
        held_out: the plan's :attr:`~hansa.plan.Plan.held_out`; None returns ``data``.
        is_whole: whether the data has all parties under their names in the run. A node's data has not, so all its rows
            stay training rows here, and the node that is held out swaps them afterwards.

    Raises:
        DataError: the data cannot be split again, or has no such party.
    """
    if held_out is None or data.origin.held_out == held_out:
        return data

    packed = _require_splittable(data, held_out)
    is_site = find_held_out_site(packed.names, held_out, is_required=is_whole or packed.standardize == "global")
    rows, n_train = _order_rows(packed, held_out)

    # A held-out party imputes and standardizes with its own rows, as a new site would. It enters no pooled moments.
    n_fitted = np.where(is_site, 0, n_train) if packed.standardize == "global" else n_train
    x, recipe = _fit_preprocessing(packed, rows, n_imputing=n_train, n_standardizing=n_fitted)
    if is_whole:
        n_train = np.where(is_site, 0, n_train)

    origin = replace(packed.origin, held_out=held_out)
    train = n_train.astype(np.int32)
    result = packed.with_changes(x=x, rows=rows, train=train, central=None, recipe=recipe, origin=origin)
    result.spec = data.spec
    return result


def find_held_out_site(names: Sequence[str], held_out: HeldOut, *, is_required: bool = True) -> Array:
    """Return the mask of the party that is held out; for a fold, it selects none.

    Raises:
        DataError: the party ``is_required``, but is not among the names.
    """
    if held_out.site and is_required and held_out.site not in names:
        raise DataError(f"{held_out.setting}: no site is named '{held_out.site}'; {nearest(held_out.site, names)}")
    return np.array([name == held_out.site for name in names])


def _require_splittable(data: FederatedData, held_out: HeldOut) -> Packed:
    """Return the data as arrays, if Hansa chose its test rows and can fit its preprocessing again."""
    arrays = data.as_arrays()
    packed = arrays.packed if isinstance(arrays, Stored) else arrays
    if not isinstance(packed, Packed):
        raise DataError(
            f"{held_out.setting} needs the rows in memory, but these data are read lazily; load them with"
            " hs.data.arrays, or from an npz, csv or parquet source"
        )

    origin = packed.origin
    if packed.standardize != "none" and origin.unscaled is None:
        raise DataError(
            f"{held_out.setting} must standardize with the training rows, but these data keep only their standardized"
            " features; load them from their source"
        )
    if origin.unstable_split and not held_out.site:
        raise DataError(
            f"{held_out.setting} would mix the rows that {origin.unstable_split} keeps apart; remove split_by=, or hold"
            " out a site"
        )

    has_test_rows = (packed.train < np.diff(packed.offsets)).any()
    has_marked_rows = has_test_rows and not origin.test and origin.held_out is None
    if has_marked_rows or (len(origin.fixed) and not origin.unstable_split):
        raise DataError(
            f"{held_out.setting} would train on rows that the data marks as test rows; remove split_by=column, or the"
            " sites' own test sets"
        )

    return packed


def _order_rows(data: Packed, held_out: HeldOut) -> tuple[Array, Array]:
    """Return the rows with each party's training rows first, and each party's number of training rows."""
    rows = np.empty_like(data.rows)
    n_train = np.zeros(len(data), np.int64)
    for party, (start, end) in enumerate(pairwise(data.offsets.tolist())):
        # Starting from the source's order makes the result independent of the split that the data had before.
        key = Key.root(data.origin.seed).child("folds", end - start)
        shuffled = np.sort(data.rows[start:end])[key.permutation(end - start)]

        is_test = np.zeros(len(shuffled), np.bool_)
        if held_out.folds and len(shuffled) > 1:  # every party keeps a training row
            is_test = _assign_folds(data, shuffled, held_out.folds, key) == held_out.fold

        rows[start:end] = shuffled[np.argsort(is_test, kind="stable")]
        n_train[party] = np.count_nonzero(~is_test)

    return rows, n_train


def _assign_folds(data: Packed, rows: Array, folds: int, key: Key) -> Array:
    """Return the fold of each of a party's shuffled rows: by whole groups or persons, or else stratified by class."""
    groups = data.origin.persons if data.origin.groups is None else data.origin.groups
    order = np.arange(len(rows))
    if data.classes and data.y.ndim == 1:
        order = np.argsort(data.y[rows], kind="stable")

    # A random first fold keeps the folds even over many small parties.
    first_fold = int(key.child("first").generator().integers(folds))
    return assign_folds(order, None if groups is None else groups[rows], folds, key, first_fold=first_fold)


def _fit_preprocessing(
    data: Packed, rows: Array, *, n_imputing: Array, n_standardizing: Array
) -> tuple[Array, dict[str, object]]:
    """Return the features and the recipe, with means and moments of the given number of each party's first rows."""
    source = data.origin.unscaled
    x = data.x
    recipe = data.recipe
    if source is not None:
        x, _ = source.raw.restore_offsets(source.x)
        recipe = source.recipe

    imputed = data.origin.raw.imputed
    if imputed:
        x = x.copy()
        training_rows = rows[~mask_test_rows(data.offsets, n_standardizing)]
        pooled_means = {}
        for feature, is_imputed in imputed.items():
            name = data.features[feature]
            pooled_means[name] = compute_training_mean(x[:, feature], is_imputed, training_rows, name)
            for (start, end), n_train in zip(pairwise(data.offsets.tolist()), n_imputing.tolist(), strict=True):
                party_rows = rows[start:end]
                gaps = party_rows[is_imputed[party_rows]]
                if len(gaps):
                    x[gaps, feature] = compute_training_mean(x[:, feature], is_imputed, party_rows[:n_train], name)

        recipe = replace_fills(recipe, pooled_means)

    if source is None:
        return x, dict(recipe)

    # The offsets are restored already, so the source keeps no unrounded features that would undo the imputation.
    refilled = replace(source, x=x, recipe=recipe, test=None, raw=RawData())
    assignment = Assignment(rows, data.offsets, tuple(data.names) if data.standardize == "party" else None)
    standardized, _ = standardize_features(refilled, rows, assignment, n_standardizing)
    return standardized, dict(build_recipe(refilled, rows, assignment, n_standardizing))
