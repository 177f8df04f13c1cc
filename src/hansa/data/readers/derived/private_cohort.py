"""The encoding of a study table under DP, where neither an error nor the data's shape may depend on the cohort's rows.

The *study table* holds the columns that training reads; see :mod:`hansa.data.readers.derived.study_table`. A plan can narrow
its cohort to one person or to nobody, so whatever the encoder inferred from those rows could reveal that person. These steps
leave it nothing to infer, and nothing to reject:

1. :func:`settle_task` chooses between classification and regression.
2. :func:`settle_types` fixes each column's type and format.
3. :func:`select_usable_rows` leaves out the rows whose weight or split flag would cause an error.
4. :func:`make_placeholder` replaces an empty cohort by one row of the same types.

In each of them, ``whole_table`` is the site's typed table with all its rows, and with the plan's variables.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from hansa.core.table import Column, Table
from hansa.core.tensor import Array
from hansa.data.codebook import EMPTY_ENTRY
from hansa.data.readers.derived.cells import restrict_format, to_cells
from hansa.data.readers.encoding.target import MAX_INFERRED_CLASSES
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_options import TableOptions
from hansa.data.train_test_split import get_split_column, read_test_flags
from hansa.errors import DataError


def settle_task(options: TableOptions, whole_table: Table, learner_task: str) -> TableOptions:
    """Return the options with a task in place of ``auto``.

    A categorical target decides first, then the learner, and only then the target's values. ``learner_task`` is ``"auto"``
    for a learner that has both tasks, and empty if the plan cannot choose its rows, so that the encoder may decide.
    """
    is_declared = options.task != "auto" or options.threshold is not None
    if is_declared or not learner_task:
        return options

    target = options.target
    if options.is_categorical(target) or whole_table[target].kind == "string":
        return replace(options, task="classification")
    if learner_task != "auto":
        return replace(options, task=learner_task)

    # A variable's values are no evidence, because its author can make them depend on one row.
    has_classes = target not in whole_table.variables and _holds_classes(whole_table[target], whole_table.persons)
    return replace(options, task="classification" if has_classes else "regression")


def _holds_classes(column: Column, persons: Array | None) -> bool:
    """Return whether a column holds a few integers, apart from values that only one person has."""
    owners = np.arange(len(column.values)) if persons is None else persons
    held_values = np.unique(np.column_stack([column.values, owners])[column.valid], axis=0)[:, 0]

    values, holders = np.unique(held_values, return_counts=True)
    repeated_values = values[holders > 1]
    if len(values) > MAX_INFERRED_CLASSES or len(repeated_values) == 0:
        return False
    return bool((repeated_values == np.floor(repeated_values)).all())


def settle_types(
    study_table: RawTable, options: TableOptions, whole_table: Table, names: Sequence[str]
) -> tuple[RawTable, TableOptions]:
    """Return a study table and its options, such that any of its rows give the columns ``names`` the whole table's types.

    Raises:
        DataError: the target also weights or splits the rows.
    """
    if options.target and options.target in (options.weight, get_split_column(options.split_by)):
        raise DataError(
            f"under differential privacy, the target '{options.target}' cannot also weight or split the rows"
        )

    # A column of text is declared categorical, because the cohort's few cells might all look like numbers.
    undeclared = [name for name in names if not options.is_categorical(name)]
    text_columns = [name for name in undeclared if whole_table[name].kind == "string"]
    options = replace(options, encode=(*options.encode, *text_columns))

    # Numbers and dates are taken as the whole table has parsed them, so the file's format applies only to the rest.
    parsed = {name: to_cells(whole_table[name]) for name in undeclared if name not in text_columns}
    unparsed = [name for name in study_table.columns if name not in parsed and name not in whole_table.variables]
    options = replace(options, spelling=restrict_format(options.spelling, unparsed))

    return replace(study_table, columns={**study_table.columns, **parsed}), options


def select_usable_rows(study_table: RawTable, options: TableOptions, whole_table: Table, rows: Array) -> Array:
    """Return those of the rows whose weight and split flag are valid; none if that leaves nothing to train on."""
    if options.weight in whole_table:
        weights = whole_table[options.weight].to_float64()[rows]
        rows = rows[np.isfinite(weights) & (weights > 0)]

    if not options.split_by.startswith("column:"):
        return rows

    split_cells = study_table.columns[get_split_column(options.split_by)]
    flags = read_test_flags(split_cells)[rows]
    is_training_row = flags == 0
    has_valid_flag = flags >= 0
    return rows[has_valid_flag] if is_training_row.any() else rows[:0]


def make_placeholder(
    study_table: RawTable, options: TableOptions, whole_table: Table, names: Sequence[str], classes: Sequence[str]
) -> RawTable:
    """Return one training row, in which each of the columns ``names`` holds its first declared category, or else zero.

    ``classes`` are those that the binding declares. They apply to a target for which the codebook lists none.
    """
    # The other columns hold weights, groups or identifiers, and 1 is valid as any of those.
    columns: dict[str, Sequence[str]] = {name: ["1"] for name in study_table.columns}
    if options.split_by.startswith("column:"):
        columns[get_split_column(options.split_by)] = ["train"]

    for name in names:
        if options.is_categorical(name):
            columns[name] = [_get_first_category(name, options, classes)]
        else:
            columns[name] = _make_zero_cell(whole_table[name])

    first_row = np.zeros(1, np.intp)
    return replace(study_table, columns=columns, origins=study_table.origins.select(first_row))


def _get_first_category(name: str, options: TableOptions, classes: Sequence[str]) -> str:
    categories = options.codebook.get(name, EMPTY_ENTRY).categories
    if categories:
        return categories[0]
    return classes[0] if name == options.target and classes else "0"


def _make_zero_cell(column: Column) -> Sequence[str]:
    """Return one cell with the value zero, in the type of a column of numbers or dates."""
    zero = replace(column, values=np.zeros(1, column.values.dtype), valid=np.ones(1, bool))
    return to_cells(zero)
