"""The rows on which the guest trains a model of its own: all that it has, except what would give the test rows away.

A guest needs no partner to learn from the customers whom no host knows. A baseline without them would credit the hosts
for a model that is worse than the one that the guest already has.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import final

import numpy as np
from msgspec import UNSET, structs

from hansa.core.examples import Examples, Shard
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.data.dataset import Dataset
from hansa.data.train_test_split import find_rows_held_out_with
from hansa.vertical.engine.aligned_labels import decode_class_names
from hansa.vertical.engine.aligned_rows import Aligned, Alignment
from hansa.vertical.engine.preprocessing import impute_without, restore_gaps
from hansa.vertical.engine.row_keys import are_dependent, choose_validation_rows
from hansa.vertical.engine.split import find_repeated_persons
from hansa.vertical.engine.training_schema import TrainedOn


@final
@dataclass(frozen=True, eq=False)
class OwnRows:
    """The guest's table as its own model sees it.

    Args:
        shard: the guest's data.
        schema: its features in the joint model.
        shared: the aligned rows, whose alignment marks the test rows.
        unshared: the indices of its other rows that may train.
    """

    shard: Shard
    schema: TrainedOn
    shared: Aligned
    unshared: Array

    @classmethod
    def of(cls, shard: Shard, schema: TrainedOn, alignment: Alignment, test: float, labels: Array) -> OwnRows:
        """Return the rows for a run that holds out the fraction ``test``; ``labels`` are those of the whole table."""
        alignment = structs.replace(alignment, is_test=Tensor(alignment.mask_test_rows(test)))

        table = shard.train
        _, held_out = Aligned(alignment, table).divided()
        x = _encode_features(shard, schema, held_out.rows)
        examples = Examples(x, labels, ids=table.ids, weights=table.weights, persons=table.persons)

        is_excluded = _find_related_rows(shard, held_out.rows)
        is_excluded[alignment.rows.array] = True
        unshared = np.flatnonzero(~is_excluded)

        # A table may be sorted by its target, and a learner may validate on the last rows.
        order = Key(alignment.order[:16]).child("unshared rows").permutation(len(unshared))
        return cls(shard, schema, Aligned(alignment, examples), unshared[order])

    def with_numbers(self) -> OwnRows:
        """Return the rows for a model of numbers, in which targets that were read as classes have their values."""
        return replace(self, shared=decode_class_names(self.shard.classes, self.shared))

    def with_shared_classes(self) -> OwnRows:
        """Return the rows for a classifier, without the classes for which the joint model has no output."""
        train, _ = self.shared.divided()
        labels = self.shared.own.y[self.unshared].reshape(len(self.unshared), train.y[0].size)
        has_output = (labels <= train.y.max()).all(axis=1)
        return replace(self, unshared=self.unshared[has_output])

    def divided(self, *, validation: float = 0.0) -> tuple[Aligned, Aligned]:
        """Return the training rows, of which the joint model's come last and in their order, and the run's test rows.

        With ``validation``, that fraction of the training rows is chosen for early stopping, and moved to their end.
        """
        train, test = self.shared.divided()
        rows = np.concatenate([self.unshared, train.rows, test.rows])
        is_test = np.arange(len(rows)) >= len(rows) - len(test)

        alignment = structs.replace(
            self.shared.alignment,
            common=len(rows),
            rows=Tensor(rows),
            positions=None,
            is_test=Tensor(is_test),
            is_validation=UNSET,
        )
        if validation:
            is_validation = choose_validation_rows(self.shard, rows[~is_test], validation)
            alignment = alignment.with_validation(is_validation, test=0.0)
        return Aligned(alignment, self.shared.own).divided()

    def needs_chosen_validation(self) -> bool:
        """Return whether the validation rows must respect keys, persons or time, as those of the joint model have."""
        return self.shared.alignment.is_validation is not UNSET or are_dependent(self.shard.dataset, self.shared.rows)


def _encode_features(shard: Shard, schema: TrainedOn, test_rows: Array) -> Array:
    """Return the features of all rows as the joint model reads them, which a feature selection may have chosen."""
    x = impute_without(shard, test_rows)
    if schema.is_woe_encoded:
        x = restore_gaps(shard, x)
    if schema.inputs != list(shard.features):
        x = x[:, [shard.features.index(name) for name in schema.inputs]]
    return schema.encode(x)


def _find_related_rows(shard: Shard, test_rows: Array) -> Array:
    """Return the mask of the rows that have a test row's ID or person, or that ``split_by`` puts on its side."""
    ids = shard.train.ids

    # np.isin is slow for strings, so the IDs are numbered first. A composite ID has several columns.
    codes = [np.unique(column, return_inverse=True)[1] for column in ids.reshape(len(ids), -1).T]
    entities = np.unique(np.column_stack(codes), axis=0, return_inverse=True)[1].ravel()
    is_related = np.isin(entities, entities[test_rows])

    table: Dataset | None = shard.dataset
    persons = find_repeated_persons(table, np.arange(len(ids)))
    if persons is not None:
        is_related |= np.isin(persons, persons[test_rows])
    if table is not None and table.split_by != "random" and len(test_rows):
        is_related |= find_rows_held_out_with(test_rows, len(ids), table.split_by, table.columns)
    return is_related
