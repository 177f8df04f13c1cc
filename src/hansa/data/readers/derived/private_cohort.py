"""The encoding of a study table under DP, where neither an error nor the data's shape may depend on the cohort's rows.

A plan can narrow its cohort to one person or to nobody. So each column's type and format come from the whole table, and
the task from the declarations, the learner or the whole table. An empty cohort becomes a placeholder of the same types.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from typing import Final

import numpy as np

from hansa.core.table import Column, Table
from hansa.core.tensor import Array
from hansa.data.codebook import EMPTY_ENTRY
from hansa.data.readers.derived.cells import restrict_format, to_cells
from hansa.data.readers.encoding.target import MAX_INFERRED_CLASSES
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.row_screening import get_declared_classes
from hansa.data.readers.table_options import TableOptions
from hansa.data.train_test_split import get_split_column, read_test_flags
from hansa.errors import DataError

_LEARNER_TASK: Final[ContextVar[str]] = ContextVar("task of the learner", default="")


@contextmanager
def assume_task(task: str) -> Iterator[None]:
    """Give the tables that are read in this context the :attr:`~hansa.data.site.request.DataRequest.task` of a plan."""
    token = _LEARNER_TASK.set(task)
    try:
        yield
    finally:
        _LEARNER_TASK.reset(token)


def settle_task(options: TableOptions, source: Table) -> TableOptions:
    """Return the options with a task in place of ``auto``, within :func:`assume_task`."""
    task = _LEARNER_TASK.get()
    if not task or options.task != "auto" or options.threshold is not None:
        return options

    target = options.target
    if options.is_categorical(target) or source[target].kind == "string":
        task = "classification"
    elif task == "auto":
        # A variable's values are no evidence, because its author can make them depend on one row.
        has_classes = target not in source.variables and _holds_classes(source[target])
        task = "classification" if has_classes else "regression"

    return replace(options, task=task)


def _holds_classes(column: Column) -> bool:
    """Return whether a column holds a few integers, apart from values that only one row has."""
    values, counts = np.unique(column.values[column.valid], return_counts=True)
    shared = values[counts > 1]
    return len(values) <= MAX_INFERRED_CLASSES and len(shared) > 0 and bool((shared == np.floor(shared)).all())


def settle_types(
    table: RawTable, options: TableOptions, source: Table, names: Sequence[str]
) -> tuple[RawTable, TableOptions]:
    """Return a study table and its options, such that any of its rows give these columns the types that ``source`` has."""
    if options.target in (options.weight, get_split_column(options.split_by)):
        raise DataError(
            f"under differential privacy, the target '{options.target}' cannot also weight or split the rows"
        )

    undeclared = [name for name in names if not options.is_categorical(name)]
    texts = [name for name in undeclared if source[name].kind == "string"]
    parsed = {name: to_cells(source[name]) for name in undeclared if name not in texts}
    unparsed = [name for name in table.columns if name not in parsed and name not in source.variables]

    options = replace(options, encode=(*options.encode, *texts), spelling=restrict_format(options.spelling, unparsed))
    return replace(table, columns={**table.columns, **parsed}), options


def select_usable_rows(table: RawTable, options: TableOptions, source: Table, rows: Array) -> Array:
    """Return those of the rows whose weight and split flag are valid; none if that leaves nothing to train on."""
    if options.weight in source:
        weights = source[options.weight].to_float64()[rows]
        rows = rows[np.isfinite(weights) & (weights > 0)]

    if not options.split_by.startswith("column:"):
        return rows

    flags = read_test_flags(table.columns[get_split_column(options.split_by)])[rows]
    return rows[flags >= 0] if (flags == 0).any() else rows[:0]


def make_placeholder(table: RawTable, options: TableOptions, source: Table, names: Sequence[str]) -> RawTable:
    """Return one training row, in which each of these columns holds its first declared category, or else zero."""
    columns: dict[str, Sequence[str]] = {name: ["1"] for name in table.columns}
    if options.split_by.startswith("column:"):
        columns[get_split_column(options.split_by)] = ["train"]

    for name in names:
        declared = options.codebook.get(name, EMPTY_ENTRY).categories
        if name == options.target and not declared:
            declared = get_declared_classes()

        if options.is_categorical(name):
            columns[name] = [declared[0] if declared else "0"]
        else:
            column = source[name]
            columns[name] = to_cells(replace(column, values=np.zeros(1, column.values.dtype), valid=np.ones(1, bool)))

    return replace(table, columns=columns, origins=table.origins.select(np.zeros(1, np.intp)))
