"""Reads the source of a binding, and divides it among its parties and into training and test rows."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import numpy as np

from hansa.config.source_strings import redact
from hansa.core.examples import Examples, Shard
from hansa.data import IID, Columns, Dataset, FederatedData
from hansa.data.forms import Form, Tables, read_for_query, select_study
from hansa.data.lazy.deferred import DeferredDataset
from hansa.data.lazy.parties import LocalDataset, federate
from hansa.data.sources import load_party
from hansa.deployment.worker.binding import Binding
from hansa.errors import DataError, nearest


def get_own_shard(binding: Binding, data: FederatedData) -> Shard:
    """Return this party's shard. Its table hides the columns that name the party, weight or split, so no query reads them."""
    if isinstance(data, Tables):
        data = select_study(data, binding.study, hides_auxiliary=True)
    return data.shard(get_party_index(binding, data))


def read_source(binding: Binding, lazy: str, form: Form) -> Dataset | LocalDataset:
    """Read a binding's own source. ``lazy`` and ``form`` are those of :func:`.loading.load`."""
    read = partial(_read_source, binding, lazy)
    if form == "table":
        return read_for_query(binding.source, binding.partition, read)
    return read()


def partition_source(source: Dataset | LocalDataset, binding: Binding, form: Form) -> FederatedData:
    """Divide a source among the parties and into training and test rows, with its classes in the binding's order."""
    if isinstance(source, LocalDataset):
        return _partition_lazily(source, binding)
    return _partition(_reindex_classes(source, binding.classes), binding, form)


def _partition(dataset: Dataset, binding: Binding, form: Form) -> FederatedData:
    """Split a dataset among the binding's parties, and into training and test rows."""
    if binding.partition is not None:
        return dataset.partition(binding.partition, parties=binding.parties, seed=binding.seed, test=binding.test)

    if dataset.ids is not None:  # vertical FL splits the intersection, which no party knows in advance
        return Columns({"party": dataset})
    if form != "table":
        _reject_global_standardization(dataset)
    return dataset.partition(IID(), parties=1, seed=binding.seed, test=binding.test)


def _read_source(binding: Binding, lazy: str) -> Dataset | LocalDataset:
    """Read the source into memory, or open it lazily if ``lazy`` (see :data:`LAZY_FORM`) and the source allow that."""
    source = load_party(binding.source, **binding.options)
    if not isinstance(source, DeferredDataset):
        return source

    prefers_lazy = lazy == "all" or (bool(lazy) and not source.prefers_arrays)
    if prefers_lazy and not binding.classes:
        opened = source.open()
        if opened is not None:
            return opened

    return source.read()


def _partition_lazily(source: LocalDataset, binding: Binding) -> FederatedData:
    """Like :func:`_partition`, for a source that stays lazy."""
    if binding.classes:
        if source.with_classes is None:
            raise DataError(f"{source.name} numbers its own labels, so the binding cannot set classes")
        source = source.with_classes(binding.classes)

    if binding.partition is None:
        return federate({"party": source}, binding.seed, binding.test)
    return source.partition(binding.partition, parties=binding.parties, seed=binding.seed, test=binding.test)


def _reject_global_standardization(dataset: Dataset) -> None:
    """Reject ``standardize=global`` in a source that holds only this party's rows."""
    if dataset.standardize == "global":
        raise DataError(
            f"{dataset.name}: standardize=global needs all parties' rows, but this party has only its own; use "
            "standardize=party, or set each column's mean and deviation in the plan's codebook"
        )


def get_party_index(binding: Binding, federated: FederatedData) -> int:
    """Return the index of this party's shard, which the binding gives as an index or as a name."""
    if binding.partition is None:
        return 0
    if isinstance(binding.party, int):
        return binding.party

    assert binding.party is not None
    names = list(federated.names)
    if binding.party not in names:
        raise DataError(f"{redact(binding.source)} has no party {binding.party!r}; {nearest(binding.party, names)}")
    return names.index(binding.party)


def _reindex_classes(dataset: Dataset, classes: tuple[str, ...]) -> Dataset:
    """Re-encode the labels in the order of ``classes``, which may be a superset of the data set's classes."""
    if not classes:
        return dataset

    # The table still describes the dataset with its new labels, so its link to the old arrays is removed.
    raw = replace(dataset.raw, derived=None) if dataset.has_table else dataset.raw
    if raw.table is not None:
        raw = replace(raw, table=raw.table.with_classes(classes))

    if raw.error:  # only a query can read this table, and it has no labels
        return replace(dataset, raw=raw)
    if not dataset.classes:
        raise DataError(f"{dataset.name} has real-valued targets, so the binding cannot set classes")

    unknown = [name for name in dataset.classes if name not in classes]
    if unknown:
        raise DataError(f"{dataset.name} has the class {unknown[0]!r}, which is missing from the binding's classes")

    label_map = np.array([classes.index(name) for name in dataset.classes], dtype=np.int64)
    test = dataset.test
    if test is not None:
        test = Examples(test.x, label_map[test.y], weights=test.weights, persons=test.persons)

    return replace(dataset, y=label_map[dataset.y], classes=classes, inferred_classes="", raw=raw, test=test)
