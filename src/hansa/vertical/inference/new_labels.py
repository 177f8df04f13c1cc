"""The guest's labels at inference time, matched by name to the classes of the model."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from hansa.core.examples import has_index_names, has_integer_names
from hansa.core.party import Party
from hansa.core.tensor import Array
from hansa.data.dataset import Dataset
from hansa.data.readers.encoding.columns import parse_column
from hansa.data.readers.encoding.source_table import SourceTable
from hansa.data.readers.table import build
from hansa.errors import DataError
from hansa.vertical.engine.metrics import Targets
from hansa.vertical.engine.training_schema import TrainedOn
from hansa.vertical.inference.new_rows import get_source


class Labels(NamedTuple):
    """The labels of some rows: a mask of the rows that have one, and the targets and weights of those."""

    known: Array
    y: Array
    weights: Array | None


def read_labels(me: Party, trained_on: TrainedOn, kind: Targets, positions: Array) -> Labels | None:
    """Return the labels of the table's rows at ``positions``, encoded as in training; None if they have none.

    Raises:
        DataError: a label is not a class of the model, or not a number for a model of numbers.
    """
    examples = me.data.train
    classes = me.data.classes
    is_numeric = kind != "classes" and has_integer_names(trained_on.classes)
    source = get_source(me.data.dataset)
    if source is not None:
        dataset = _read_targets(source, trained_on, is_numeric, me.data.dataset.name)
        if dataset is None:
            return None
        y = dataset.raw.unround_targets(dataset.y)
        weights = dataset.weights
        classes = dataset.classes
        kept = dataset.raw.kept
    elif examples.labelled:
        y = examples.y
        weights = examples.weights
        kept = None
    else:
        return None

    known = np.ones(len(positions), bool) if kept is None else np.isin(positions, kept)
    rows = positions if kept is None else np.searchsorted(kept, positions[known])
    if not len(rows):
        return None

    y = y[rows]
    if classes and is_numeric and has_integer_names(classes):
        y = np.array([float(name) for name in classes])[y]
    elif classes and trained_on.classes:
        y = _match_classes(y, classes, trained_on.classes, me.name)

    return Labels(known, y, None if weights is None else weights[rows])


def _read_targets(source: SourceTable, trained_on: TrainedOn, is_numeric: bool, name: str) -> Dataset | None:
    """Return a dataset of only the targets and weights, without the rows that lack one; None if no row has a target."""
    options = source.options
    fitted = trained_on.preprocessor
    if not options.target:
        return None

    threshold = options.threshold if fitted is None or fitted.threshold is None else fitted.threshold
    has_classes = not is_numeric and threshold is None and not (options.event or options.exposure)

    # Unlike a codebook's order, the names do not depend on which classes this table holds.
    options = replace(
        options,
        party="",
        drop=(),
        encode=(),
        ids=(),
        missing="drop",
        threshold=threshold,
        standardize="none",
        task="classification" if has_classes else "auto" if threshold is not None else "regression",
        codebook={},
        split_by="random",
        spelling=replace(
            options.spelling, parse_dates=(), na_values=tuple(options.spelling.missing_markers(options.target))
        ),
    )
    if not (trained_on.classes or is_numeric):  # a model of float targets 0 and 1 has no class names
        options = replace(options, task="auto" if threshold is not None else "regression")

    needed = {options.target, options.weight, options.event, options.exposure}
    table = replace(source.table, columns={key: cells for key, cells in source.table.columns.items() if key in needed})
    if parse_column(options.target, table, options).absent.all():
        return None
    return build(table, options, name)


def _match_classes(y: Array, names: Sequence[str], trained: Sequence[str], party: str) -> Array:
    """Return the model's class index for each label. Where one side only numbers its classes, the order decides."""
    indices = {name.casefold(): index for index, name in enumerate(trained)}
    indices |= {name: index for index, name in enumerate(trained)}
    matched: Array = np.array([indices.get(name, indices.get(name.casefold(), -1)) for name in names])[y]
    if (matched >= 0).all():
        return matched

    if has_integer_names(names) and not has_integer_names(trained):
        numbers: Array = np.array([int(name) for name in names])[y]
        if numbers.min() >= 0 and numbers.max() < len(trained):
            return numbers

    if has_index_names(trained) and not has_integer_names(names) and len(names) == len(trained):
        return y

    raise DataError(
        f"the table of '{party}' has the label '{names[y[matched.argmin()]][:60]}', but the model's classes are "
        f"{', '.join(trained[:10])}; correct the label, or remove target="
    )
