"""The keys and times by which a party holds out aligned rows; :mod:`hansa.core.row_keys` has the rule itself."""

from __future__ import annotations

import numpy as np

from hansa.core.examples import Shard
from hansa.core.rng import Key
from hansa.core.row_keys import hold_out_by_key, hold_out_latest
from hansa.core.tensor import Array
from hansa.data.dataset import Dataset
from hansa.data.readers.persons import hash_identifiers
from hansa.data.train_test_split import get_split_column, read_times
from hansa.vertical.engine.split import find_repeated_ids

_VALIDATION_KEY = Key.root(0).child("validation rows")


def find_group_keys(table: Dataset | None, rows: Array) -> Array | None:
    """Return the key of the group or person of some rows of a table, or else of their IDs if those repeat; otherwise None."""
    if table is None:
        return None
    if table.split_by.startswith("group:"):
        return hash_identifiers(table.columns[get_split_column(table.split_by)][rows])

    persons = table.raw.person_hashes if table.has_table else None
    return find_repeated_ids(table, rows) if persons is None else persons[rows]


def find_row_keys(shard: Shard, rows: Array) -> Array:
    """Return the key of some of a party's rows: that of their group or person if they have one, and else that of their ID."""
    group_keys = find_group_keys(shard.dataset, rows)
    return hash_identifiers(shard.train.ids[rows]) if group_keys is None else group_keys


def are_dependent(table: Dataset | None, rows: Array) -> bool:
    """Return whether a random choice among these rows would flatter a model, because they follow time or share persons."""
    if table is not None and table.split_by.startswith("time"):
        return True

    group_keys = find_group_keys(table, rows)
    return group_keys is not None and len(np.unique(group_keys)) < len(rows)


def choose_validation_rows(shard: Shard, train_rows: Array, fraction: float) -> Array:
    """Return the mask of the validation rows among a party's training rows. They are chosen as its test rows would be."""
    table: Dataset | None = shard.dataset
    if table is not None and table.split_by.startswith("time"):
        times = read_times(table.split_by, table.columns, len(table))
        return hold_out_latest(times[train_rows], fraction)

    return hold_out_by_key(find_row_keys(shard, train_rows), fraction, _VALIDATION_KEY)


def count_people(shard: Shard, rows: Array) -> int:
    """Count the distinct groups or persons in some of a party's rows, or the rows if it declares neither."""
    group_keys = find_group_keys(shard.dataset, rows)
    return len(rows) if group_keys is None else len(np.unique(group_keys))
