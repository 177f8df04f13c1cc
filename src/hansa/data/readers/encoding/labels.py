"""Encoding of a plan's ``targets``, which are several columns that each say whether a row has one finding.

A cell is 1 or 0, or a truth word such as "yes". An empty cell is unknown, so its row counts for the other findings only.
Collections differ in what other values mean. CheXpert writes -1 for an uncertain finding, and others for an absent one. Such
a value is therefore rejected, and the plan's ``[variables]`` must say how to read it.
"""

from __future__ import annotations

import logging
import warnings
from collections.abc import Sequence
from typing import Final

import numpy as np

from hansa.core.examples import UNKNOWN_LABEL
from hansa.core.expressions.rendering import quote_text
from hansa.core.plurals import format_count
from hansa.core.table import Column, Table
from hansa.core.table.spelling import parse_boolean
from hansa.core.tensor import Array
from hansa.data.read_context import ReadContext
from hansa.data.readers.row_origins import RowOrigins
from hansa.errors import DataError, join_names

_log = logging.getLogger(__name__)

_INVALID: Final = -1


def encode_labels(
    table: Table, targets: Sequence[str], rows: Array, origins: RowOrigins, context: ReadContext
) -> Array:
    """Return 1, 0 or :data:`~hansa.core.examples.UNKNOWN_LABEL` for each row of a table and each target.

    Args:
        table: the site's whole table, with the plan's variables.
        targets: the table's spelling of their names.
        rows: the rows of the study cohort, which are the only ones to be checked.
        origins: where the table's rows come from.
        context: under DP, an invalid cell is read as unknown, because an error would reveal it.

    Raises:
        DataError: a cell has another value.
    """
    labels = np.column_stack([_read_column(table[name]) for name in targets])
    for name, column in zip(targets, labels.T, strict=True):
        is_invalid = column == _INVALID
        invalid_rows = rows[is_invalid[rows]]

        # Under DP, an error is safe if most rows are invalid. A variable is exempt, because its author could make all
        # of its rows depend on one person.
        is_defect_of_file = name not in table.variables and 2 * is_invalid.sum() > len(column)
        if context.is_private and is_defect_of_file:
            raise _explain_invalid(name, table[name], int(is_invalid.argmax()), origins)
        if len(invalid_rows) and not context.is_private:
            raise _explain_invalid(name, table[name], int(invalid_rows[0]), origins)
        if len(invalid_rows):
            error = _explain_invalid(name, table[name], int(invalid_rows[0]), origins)
            _log.warning(
                "read %d cells as unknown, because under DP an error would reveal them: %s", len(invalid_rows), error
            )

    _report_empty_cells(table, targets, rows, context)
    labels[labels == _INVALID] = UNKNOWN_LABEL
    return labels


def _read_column(column: Column) -> Array:
    # Labels such as "absent" and "present" are no truth words, but their codes may be 0 and 1.
    labels_are_words = column.labelled is not None and any(
        parse_boolean(label) is not None for _, label in column.labelled.dictionary.declared
    )
    if not labels_are_words:
        column = column.to_codes()

    if column.kind == "string":
        truths = [parse_boolean(text) for text in column.categories]
        by_category = np.array([_INVALID if truth is None else int(truth) for truth in truths] + [_INVALID])
        labels = by_category.take(column.values, mode="clip")  # the code of an empty cell is arbitrary
    else:
        labels = np.select([column.values == 0, column.values == 1], [0, 1], _INVALID)

    return np.where(column.valid, labels, UNKNOWN_LABEL).astype(np.int64)


def _explain_invalid(name: str, column: Column, row: int, origins: RowOrigins) -> DataError:
    value = column.values[row]
    text = quote_text(column.categories[value][:60]) if column.kind == "string" else f"{value:g}"
    return DataError(
        f"the target '{name}' holds {text} ({origins[row]}), but each of several targets must be 1 or 0, yes or no, or"
        f""" empty; derive it under [variables], where NULLIF("{name}", {text}) makes that value unknown"""
    )


def _report_empty_cells(table: Table, targets: Sequence[str], rows: Array, context: ReadContext) -> None:
    """Tell the table's owner of the targets' empty cells. Those of a variable are what its definition says."""
    counts = {name: int((~table[name].valid[rows]).sum()) for name in targets if name not in table.variables}
    incomplete = [f"'{name}' ({count:,})" for name, count in counts.items() if count]
    if incomplete:
        _tell_owner(
            f"of {format_count(len(rows), 'row')}, some have no value of {join_names(incomplete)}, and do not count for"
            " that target; if an empty cell means no, define the target as COALESCE(COLUMN, 0) under [variables]",
            context,
        )


def select_labelled(labels: Array, rows: Array, name: str, context: ReadContext) -> Array:
    """Return those of the rows of the table ``name`` that have a known label, and tell its owner of the others.

    Raises:
        DataError: no row has a known label. Under DP, the result is empty instead.
    """
    labelled: Array = rows[(labels[rows] != UNKNOWN_LABEL).any(axis=1)]
    if len(labelled) == len(rows):
        return rows
    if not len(labelled) and not context.is_private:
        raise DataError("no row has a value of any of the targets; check their names and definitions")

    count = format_count(len(rows) - len(labelled), "row")
    _tell_owner(f"{name}: left out {count} without a value of any of the targets", context)
    return labelled


def _tell_owner(message: str, context: ReadContext) -> None:
    """Issue a warning, or under DP only log it, as row screening does with what depends on single rows."""
    if context.is_private:
        _log.warning("%s", message)
    else:
        warnings.warn(message, stacklevel=3)
