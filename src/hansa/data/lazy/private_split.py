"""The train/test split of lazy data under example-level DP; see :mod:`hansa.data.neighbours` for that of arrays.

Lazy examples are not read before they are used, and may be augmented, so their content cannot be hashed. A keyed hash of
the person's name holds an example out instead. An image without a known person has its path as that name.
"""

from __future__ import annotations

import os
from dataclasses import replace

import numpy as np

from hansa.core.examples import LocalData
from hansa.data.lazy.parties import LocalDataset, LocalParties, Rows, pool_test_sets
from hansa.data.row_hash import derive_key, score_groups
from hansa.data.train_test_split import count_test_rows
from hansa.errors import ConfigError


def split_by_person(data: LocalParties, secret: bytes) -> LocalParties:
    """Return the data with a split in which no person affects another's side. The function is idempotent.

    The training sets get their :attr:`~hansa.core.examples.Examples.persons` and their public size. Predefined splits
    are kept.

    Args:
        data: the parties' data.
        secret: as for :func:`hansa.data.split_for_unit`.

    Raises:
        ConfigError: Hansa would have to hold out examples that have no names.
    """
    partition = data.origin.partition
    test = 0.0 if partition is None else partition.test
    seed = 0 if partition is None else partition.seed
    is_partitioned = partition is not None and partition.partitioner is not None

    datasets = {}
    for party, name in enumerate(data.names):
        # A simulation's secret is empty, and its sites may use the same file names, so the site's name enters the key.
        key = derive_key(seed, secret if is_partitioned else secret + name.encode())
        datasets[name] = _split_party(data.get_dataset(party), test, key, is_partitioned)

    central = pool_test_sets(datasets)
    selection = data.get_dataset(0).selection
    if is_partitioned and selection is not None and selection.whole.test is not None and len(selection.whole.test):
        central = selection.whole.test

    return LocalParties(datasets, central, partition=partition)


def _split_party(data: LocalDataset, test: float, key: bytes, is_partitioned: bool) -> LocalDataset:
    """Return one party's data with its new split.

    ``data.selection`` holds the rows of the whole source that an earlier, ordinary split gave this party. It is None if the
    source has its own test set, and nothing then needs to be split.
    """
    selection = data.selection
    full_dataset = data if selection is None else selection.whole
    if not full_dataset.private_persons:
        if selection is not None and len(selection.test):
            raise ConfigError(
                "under example-level differential privacy, no test set can be held out of this lazy data, because removing"
                " one example would move others between the sets; give the source its own test set, or set test = 0"
            )
        return data

    # A folder's name need not be valid Unicode, so its bytes are hashed.
    names = np.array([os.fsencode(person).hex() for person in full_dataset.private_persons])
    if selection is None:
        return replace(data, train=_identify(data.train, names).with_public_size(full_dataset.n_source_persons))

    rows: Rows = np.sort(np.concatenate([selection.train, selection.test]))
    is_test = score_groups(key, names[rows]) < test
    split = full_dataset.select(rows[~is_test], rows[is_test])
    train = _identify(split.train, names[rows[~is_test]])

    # The size of a party's own folder is public, but not how many of its images are skipped or held out.
    if not is_partitioned:
        (n_held_out,) = count_test_rows(np.array([full_dataset.n_source_persons]), test).tolist()
        train = train.with_public_size(full_dataset.n_source_persons - n_held_out)
    return replace(split, train=train)


def _identify(data: LocalData, names: Rows) -> LocalData:
    """Return the examples with a number for each of their persons' names."""
    _, numbers = np.unique(names, return_inverse=True)
    return data.with_persons(numbers)
