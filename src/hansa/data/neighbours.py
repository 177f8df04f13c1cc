"""Preservation of the neighbouring relation from a party's table to its training set.

A DP mechanism bounds the effect of one training example, or of one client's training set. The guarantee carries over to
the raw tables only if neighbouring tables give neighbouring training sets, that is, if preprocessing is 1-stable
(McSherry, "Privacy Integrated Queries", SIGMOD 2009). :func:`split_for_unit` makes the train/test split stable, and
:func:`find_dependence` names any other step that is not.

The data's :class:`~hansa.data.federated.Origin` records how they were made. ``test`` is the test fraction, ``unit`` the
DP unit for which they are already split, and ``natural`` says that the source, not a partitioner, defines the parties.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from hansa.core import fitted_steps
from hansa.core.examples import Examples, describe_step, suggest_remedy
from hansa.data.dataset import Assignment
from hansa.data.federated import FederatedData, Origin, Packed, iterate_row_blocks
from hansa.data.generated import LazyFederatedData
from hansa.data.lazy.parties import LocalParties
from hansa.data.memory_mapped import Stored
from hansa.data.row_hash import derive_key, hash_names, score_rows
from hansa.data.standardization import build_recipe, standardize_features
from hansa.data.train_test_split import choose_test_groups, mask_test_rows
from hansa.errors import ConfigError, DataError

Array = npt.NDArray[Any]
_INFERRED_CLASSES: Final = f"{fitted_steps.CLASSES} {fitted_steps.INFERRED_FROM} the labels"
_PREFIX_ROWS: Final = 100_000
"""The number of rows that are searched first; they usually show that no value is rare."""


def split_for_unit(data: FederatedData, unit: str, *, secret: bytes = b"") -> FederatedData:
    """Return ``data`` with the train/test split that a run with this DP unit uses. The function is idempotent.

    For ``"example"``, a row is held out if a keyed hash of its content falls below the test fraction; with
    ``split_by="group:COLUMN"`` or ``person``, a hash of its group; and under a plan's ``split_key``, of its key. For
    ``"client"``, parties that the data itself defines choose their test rows by that hash, so that no other party affects
    the choice. Without groups or keys, they keep their number of test rows. Predefined splits are kept.

    >>> from hansa.data import IID, arrays
    >>> x = np.arange(100.0)
    >>> tables = [arrays(x[first:], x[first:]).partition(IID(), parties=1) for first in (0, 1)]
    >>> full, reduced = (set(split_for_unit(table, "example").shard(0).train.y) for table in tables)
    >>> full ^ reduced <= {0.0}
    True

    Args:
        data: the parties' data.
        unit: the plan's :attr:`~hansa.plan.Plan.dp_unit`; an empty string returns ``data``.
        secret: keys the hash together with the split's seed. Under a public key, a party's number of training examples
            would reveal one bit about the content of a row.

    Raises:
        DataError: all groups of a party are held out.
    """
    if not unit:
        return data

    data = data.as_arrays()
    if isinstance(data, LocalParties):
        return data if data.split_apart is None else data.split_apart()
    if isinstance(data, LazyFederatedData):
        return data.split_by_hash() if unit == "example" else data

    packed = data.packed if isinstance(data, Stored) else data
    if not isinstance(packed, Packed) or not _needs_split(packed.origin, unit):
        return data

    result = _split_packed(packed, unit, derive_key(packed.origin.seed, secret), is_site=bool(secret))
    if isinstance(data, Stored):
        return data.with_split(result, partial(split_for_unit, unit=unit))
    return result


def list_public_sizes(data: FederatedData) -> list[int]:
    """Return the number of training examples of each party as DP-SGD counts them: in people, if the data names them."""
    if data.origin.persons is None and not isinstance(data, LocalParties):
        return list(data.sizes.tolist())
    return [data.shard(party).train.public_size for party in range(len(data))]


def _needs_split(origin: Origin, unit: str) -> bool:
    """Return whether the data has a random split that this DP unit requires to be redrawn by hash."""
    if not origin.test or origin.unit == unit:
        return False
    if unit == "example":
        return not origin.unstable_split  # a hash cannot repair such a split, so `find_dependence` reports it

    is_split_for_a_unit = bool(origin.unit)
    return unit == "client" and origin.natural and not is_split_for_a_unit


def _split_packed(data: Packed, unit: str, key: bytes, *, is_site: bool) -> Packed:
    """Split every party's rows again by their keyed hashes; see :func:`split_for_unit`."""
    origin = data.origin
    rows, n_train = _choose_split(data, unit, key)

    # Every party keeps a training row. At a site, a plan can choose a cohort so small that all of it is held out. Neither
    # an error nor a held-out row may then take the place of the training rows, so that row is blank.
    x = data.x
    if is_site and not n_train.all() and x.dtype.kind == "f":
        x = x.copy()
        x[rows[data.offsets[:-1][n_train == 0]]] = np.nan
    elif origin.groups is not None and not origin.is_split_by_person and not n_train.all():
        raise DataError(
            f"split_by=group holds out every group of party '{data.names[int(n_train.argmin())]}'; lower test, "
            "or use split_by=column:COLUMN"
        )
    n_train = np.maximum(n_train, 1)

    # Per-party moments come from the training rows, so they change with the split.
    central = data.predefined_test
    recipe = data.recipe
    if origin.unscaled is not None and data.standardize == "party":
        assignment = Assignment(rows, data.offsets, tuple(data.names))
        x, central = standardize_features(origin.unscaled, rows, assignment, n_train)
        recipe = build_recipe(origin.unscaled, rows, assignment, n_train)

    if central is None or central.rows is not None:  # pooled from the parties' test rows
        # Party order, unlike row indices, is the same in memory and in a stored population.
        test_rows = rows[mask_test_rows(data.offsets, n_train)]
        _, first_positions = np.unique(test_rows, return_index=True)
        central = Examples(x, data.y, test_rows[np.sort(first_positions)], weights=data.weights)

    origin = replace(origin, unit=unit, examples=data.source_examples)
    train = n_train.astype(np.int32)
    return data.with_changes(x=x, rows=rows, train=train, central=central, recipe=recipe, origin=origin)


def _choose_split(data: Packed, unit: str, key: bytes) -> tuple[Array, Array]:
    """Return the rows with each party's training rows first, and each party's number of training rows."""
    origin = data.origin
    sizes = np.diff(data.offsets)
    owner = np.repeat(np.arange(len(sizes)), sizes)  # the party of each row

    # The hash reads the unscaled features, because standardized ones depend on the party's other rows.
    x = data.x if origin.unscaled is None else origin.unscaled.x
    salts = hash_names(key, data.names)[owner]
    units = origin.row_keys if origin.groups is None else origin.groups
    if units is None:
        score = score_rows(key, x, data.y, data.rows, owner, salts)
        is_test = score < origin.test
    else:  # duplicates are numbered per side, so that their order in storage does not matter
        is_test = choose_test_groups(units[data.rows], origin.test, key)
        party_and_side = 2 * owner + is_test
        score = score_rows(key, x, data.y, data.rows, party_and_side, salts)

    # A party whose split is not random keeps it.
    is_fixed = np.isin(owner, origin.fixed)
    is_test = np.where(is_fixed, mask_test_rows(data.offsets, data.train), is_test)

    # Descending scores put the training rows first, in an order that does not depend on the other rows.
    order = np.lexsort((np.where(is_fixed, 0.0, -score), is_test, owner))
    rows = data.rows[order]
    if unit != "example" and units is None:  # each party keeps its number of training rows
        return rows, data.train.astype(np.int64)

    return rows, np.bincount(owner[~is_test], minlength=len(sizes))


def find_dependence(data: FederatedData, unit: str, *, trains: bool = True, counts_classes: bool = True) -> str:
    """Return the step through which one row or client changes the examples of others, or an empty string.

    Inferred lists of categories and classes count as public, as the DP claim says. They are reported only if a single row
    holds a value, or a single client of the source holds a category, because removing it would change the encoding of
    all others. A class that one client holds in several rows is ordinary label skew.

    Args:
        data: the parties' data.
        unit: ``"example"`` or ``"client"``; an empty string finds nothing.
        trains: whether the plan trains a model. Analytics queries read all rows, so the split does not matter to them.
        counts_classes: whether the run takes the number of classes from the largest integer label.
    """
    if not unit:
        return ""

    data = data.as_arrays()
    uses_split = trains and bool(data.origin.test)
    if unit == "example":
        step = _find_example_dependence(data, uses_split)
    elif unit == "client" and len(data) > 1:
        step = _find_client_dependence(data, uses_split)
    else:
        return ""

    packed = data.packed if isinstance(data, Stored) else data
    if step or not isinstance(packed, Packed):
        return step

    for vocabulary in _list_vocabularies(packed):
        if vocabulary.only_largest and not counts_classes:
            continue

        # Classes, and the parties that a partitioner made up, are judged by single rows under either unit.
        holder = unit if data.origin.natural and vocabulary.description != _INFERRED_CLASSES else "example"
        if _has_rare_value(packed, vocabulary.codes, holder, vocabulary.only_largest):
            return vocabulary.description

    return ""


def _find_example_dependence(data: FederatedData, uses_split: bool) -> str:
    """Return the preprocessing step or the split through which one row changes other examples, or an empty string."""
    if data.mixed_by:
        return data.mixed_by
    return data.origin.unstable_split if uses_split else ""


def _find_client_dependence(data: FederatedData, uses_split: bool) -> str:
    """Return the preprocessing step through which one client changes the examples of others, or an empty string."""
    origin = data.origin
    if data.standardize == "global":
        return "standardize=global"
    if origin.pooled_by:
        return origin.pooled_by

    # Without the unscaled source, the parties' moments cannot be computed again for the new split.
    has_stale_moments = origin.natural and data.standardize == "party" and origin.unscaled is None
    if uses_split and has_stale_moments:
        return f"standardize=party in a {fitted_steps.STORED_POPULATION}"
    return ""


def format_declarations(data: FederatedData, classes_key: str = "classes") -> str:
    """Return the TOML that declares the inferred classes and categories of ``data``; empty if it has none.

    The text quotes the data, so only their owner may see it.

    >>> from hansa.data import IID, arrays
    >>> format_declarations(arrays([[0.0], [1.0]], ["ill", "well"]).partition(IID(), parties=1))
    'classes = ["ill", "well"]'

    Args:
        data: the parties' data.
        classes_key: the key under which to list the classes.
    """
    codebook = data.recipe.get("reading", {}).get("codebook", {})
    lists = {classes_key: data.classes} if data.origin.inferred_classes else {}
    for column, _, _ in data.origin.inferred_categories:
        lists[format_codebook_key(column)] = codebook.get(column, {}).get("categories", ())
    return "\n".join(f"{key} = {json.dumps(list(values), ensure_ascii=False)}" for key, values in lists.items())


def format_codebook_key(column: str) -> str:
    """Return the dotted TOML key of a column's categories."""
    return f"codebook.{json.dumps(column, ensure_ascii=False)}.categories"


class _Vocabulary(NamedTuple):
    """An inferred list of categories or classes, with each row's code, and whether the largest code alone determines it."""

    description: str
    codes: Array
    only_largest: bool


def _list_vocabularies(data: Packed) -> Iterator[_Vocabulary]:
    """Yield the inferred categories of each column, and then the inferred classes."""
    origin = data.origin
    x = data.x if origin.unscaled is None else origin.unscaled.x
    for column, start, end in origin.inferred_categories:
        # The columns from start to end are the column's one-hot encoding, so this gives one number per category.
        numbers = np.arange(1, end - start + 1, dtype=np.float32)
        codes = np.concatenate([block @ numbers for block in iterate_row_blocks(x, slice(start, end))])
        yield _Vocabulary(f"{fitted_steps.INFERRED_CATEGORIES} column '{column}'", codes, only_largest=False)

    if origin.inferred_classes:
        yield _Vocabulary(_INFERRED_CLASSES, data.y, only_largest=origin.inferred_classes == "largest")


def _has_rare_value(data: Packed, values: Array, unit: str, only_largest: bool) -> bool:
    """Return whether a single row or client holds all occurrences of some value.

    Args:
        data: the parties' data.
        values: the code of each row.
        unit: what counts as a holder of a value: ``"example"`` or ``"client"``.
        only_largest: whether only the largest value matters.
    """
    distinct = np.unique(values)
    watched = slice(-1, None) if only_largest else slice(None)

    # A large table is searched twice: first only its prefix, which ends the search if it shows two holders of each value.
    total = len(values) if unit == "example" else len(data.rows)
    if total > _PREFIX_ROWS:
        first_holder, last_holder = _find_first_and_last_holders(data, values, distinct, unit, _PREFIX_ROWS)
        if (first_holder < last_holder)[watched].all():
            return False

    first_holder, last_holder = _find_first_and_last_holders(data, values, distinct, unit, total)
    return bool((first_holder == last_holder)[watched].any())


def _find_first_and_last_holders(
    data: Packed, values: Array, distinct: Array, unit: str, n_rows: int
) -> tuple[Array, Array]:
    """Return for each distinct value the lowest and the highest row or client that holds it, among ``n_rows`` rows.

    They are equal if the value has a single holder. For a value without one, the first exceeds the last.
    """
    positions = np.arange(n_rows)
    rows: Array = positions
    holders: Array = positions
    if unit == "client":
        rows = data.rows[:n_rows]
        holders = np.searchsorted(data.offsets, positions, side="right")

    codes = np.searchsorted(distinct, values[rows])
    first_holder = np.full(len(distinct), np.iinfo(np.int64).max)
    last_holder = np.full(len(distinct), -1)
    np.minimum.at(first_holder, codes, holders)
    np.maximum.at(last_holder, codes, holders)
    return first_holder, last_holder


def require_independent_clients(step: str) -> None:
    """Reject a step, found by :func:`find_dependence`, through which one client changes the features of others.

    Raises:
        ConfigError: ``step`` is not empty.
    """
    if step:
        raise ConfigError(
            f"{describe_step(step)}, which lets one party's rows change the examples of the others and so breaks"
            f" client-level differential privacy; {suggest_remedy(step)}"
        )
