"""Row screening at a node under DP: invalid rows are skipped instead of making the whole table unusable.

A node's refusal reaches the hub, so it must not depend on one row. If the read context is private, the table and npz
sources drop each row that they would reject, and log it for the owner. Defects of the file, or of most of its rows,
are still errors.

:func:`screen_table` marks the invalid cells of each column (see :mod:`hansa.data.readers.invalid_cells`), and removes the
rows that have one. A table that is read for an analytics query keeps its rows instead, and its invalid cells become
missing values.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final

import numpy as np
import numpy.typing as npt

from hansa.core.tensor import Array
from hansa.data.codebook import CodebookEntry
from hansa.data.read_context import ReadContext
from hansa.data.readers.cells.typed import DateCells, NumberCells, are_labels, blank_cells, count_cells, take_cells
from hansa.data.readers.detection.names import match_columns
from hansa.data.readers.encoding.outcomes import find_invalid_follow_up
from hansa.data.readers.invalid_cells import (
    Mask,
    find_invalid_cells,
    find_invalid_labels,
    find_nonfinite_rows,
)
from hansa.data.readers.persons import hash_persons
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table import list_feature_columns
from hansa.data.readers.table_evidence import list_named_columns
from hansa.data.readers.table_options import TableOptions
from hansa.data.train_test_split import get_split_column
from hansa.errors import DataError

_log = logging.getLogger(__name__)

_MAX_ORDINARY: Final = 1e14
"""A smaller number fits into float32, and is no long integer."""


def hash_source_persons(tables: Sequence[RawTable], options: TableOptions) -> frozenset[int]:
    """Return a hash of each person in tables from which no row has been skipped yet; none if they name no persons."""
    if not options.person:
        return frozenset()

    persons: set[int] = set()
    for table in tables:
        matched = match_columns(table, list_named_columns(options))
        if options.person in matched.columns:  # otherwise the reader reports the missing column
            persons.update(hash_persons(matched, options).tolist())
    return frozenset(persons)


def screen_table(table: RawTable, options: TableOptions, context: ReadContext) -> RawTable:
    """Return ``table`` without its invalid rows; without DP, return it unchanged."""
    if not context.is_private:
        return table
    if context.for_query:
        return _screen_cells(table, options, context)
    if options.ids:
        return table
    _reject_exposure(options)

    table = mark_screened(match_columns(table, list_named_columns(options)), context)
    invalid = _find_invalid(table, options, context)
    rows = _select_valid_rows(invalid, len(table.origins), lambda row: table.origins[row])
    if rows is None:
        return table

    columns = {name: take_cells(cells, rows) for name, cells in table.columns.items()}
    return replace(table, columns=columns, origins=table.origins.select(rows))


def screen_cells(table: RawTable, options: TableOptions, context: ReadContext) -> RawTable:
    """Blank the invalid cells of a table that expressions will read; without DP, return it unchanged."""
    if not context.is_private:
        return table
    return mark_screened(_screen_cells(table, options, context), context)


def find_valid_rows(table: RawTable, options: TableOptions, context: ReadContext) -> Mask:
    """Return the mask of a study table's valid rows under DP.

    A plan decides which rows and values this table has. So there is no error even if most rows are invalid, unlike in
    :func:`screen_table`.
    """
    _reject_exposure(options)

    # The encoder would drop the incomplete rows too, but it fails if none is left.
    if options.missing == "drop":
        options = replace(options, missing="error")

    invalid = _find_invalid(table, options, context)
    _log_skipped_rows(invalid, len(table.origins), lambda row: table.origins[row])
    is_invalid: Mask = np.logical_or.reduce([np.zeros(len(table.origins), bool), *invalid.values()])
    return ~is_invalid


def mark_screened(table: RawTable, context: ReadContext) -> RawTable:
    """Under DP, tell the parsers that no single cell may decide how the others are read."""
    if not context.is_private:
        return table
    return replace(table, layouts=[replace(layout, is_screened=True) for layout in table.layouts])


def _reject_exposure(options: TableOptions) -> None:
    if options.exposure:
        raise DataError("exposure= is not supported under row-level differential privacy; remove it")


def _find_invalid(table: RawTable, options: TableOptions, context: ReadContext) -> dict[str, Mask]:
    """Return the mask of the invalid cells of each column that training reads."""
    names = list_feature_columns(table, options)
    if options.target in table.columns:
        names.append(options.target)
    invalid = {name: find_invalid_cells(name, table.columns[name], options, context) for name in names}

    # These columns are checked only for missing values.
    auxiliary_columns = {options.party, options.weight, get_split_column(options.split_by)}
    for name in auxiliary_columns & (table.columns.keys() - {""}):
        markers = options.spelling.missing_markers(name, table.columns[name])
        invalid[name] = np.array([text in markers for text in table.columns[name]], bool)

    if {options.event, options.target} <= table.columns.keys():
        invalid[options.event] = find_invalid_follow_up(table, options, invalid[options.target])
    return invalid


def _screen_cells(table: RawTable, options: TableOptions, context: ReadContext) -> RawTable:
    """Blank the invalid cells of a table for a query, which handles missing values per column and keeps the rows."""
    # A query handles missing values itself and does not standardize, so neither can make a cell invalid.
    categories_only = {name: CodebookEntry(code.categories) for name, code in options.codebook.items()}
    lenient_options = replace(options, missing="drop", codebook=categories_only)

    columns: dict[str, Sequence[str]] = {}
    for name, cells in table.columns.items():
        columns[name] = cells
        if name in (*options.drop, *options.ids, options.party) or _are_ordinary_values(name, cells, options):
            continue

        # Only a target's classes are numbered by what occurs; a rare value in another column affects no other row.
        column_context = context if name == options.target else replace(context, drops_unique=False)
        invalid = find_invalid_cells(name, cells, lenient_options, column_context)

        # In a column of long integers, one other number would change the type to float, and round all of them.
        if not are_labels(cells) and _holds_mostly_long_integers(cells):
            markers = options.spelling.missing_markers(name)
            invalid |= [text not in markers and not _is_int64(text) for text in cells]

        # If half the cells or more are invalid, the options are at fault, and the reader's error is left to say so.
        if 0 < invalid.sum() < len(cells) / 2:
            _log.warning(
                "read %d cells of '%s' as missing (first: %s), because under DP an error would reveal them",
                invalid.sum(),
                name,
                table.origins[int(invalid.argmax())],
            )
            columns[name] = blank_cells(cells, invalid)

    return replace(table, columns=columns)


def _are_ordinary_values(name: str, cells: Sequence[str], options: TableOptions) -> bool:
    """Return whether a typed column has no invalid cell for a query, judged without the cost of each cell's text."""
    if name == options.target or options.is_categorical(name):
        return False
    if isinstance(cells, NumberCells) and name not in options.spelling.date_columns:
        return not (np.abs(cells.to_float64()) >= _MAX_ORDINARY).any()
    return isinstance(cells, DateCells)


def _holds_mostly_long_integers(cells: Sequence[str]) -> bool:
    """Return whether most cells that are not empty are integers that float64 may round."""
    counts = count_cells(cells)
    long_integers = sum(count for text, count in counts.items() if len(text) > 15 and text.lstrip("-").isdecimal())
    nonempty = len(cells) - counts.get("", 0)
    return 2 * long_integers > nonempty


def _is_int64(text: str) -> bool:
    return bool(re.fullmatch(r"-?\d{1,19}", text)) and abs(int(text)) < 2**63


def screen_arrays(arrays: Mapping[str, Array], x: str, y: str, context: ReadContext) -> Mapping[str, Array]:
    """Like :func:`screen_table`, for arrays with one entry per row; ``x`` and ``y`` name the features and targets."""
    targets = arrays[y]
    if not context.is_private or any(not array.ndim or len(array) != len(targets) for array in arrays.values()):
        return arrays

    invalid = {name: find_nonfinite_rows(arrays[name]) for name in (x, y) if arrays[name].dtype.kind == "f"}
    if targets.ndim == 1 and targets.dtype.kind in "iuU":
        invalid[y] = find_invalid_labels(targets, context)

    rows = _select_valid_rows(invalid, len(targets), "row {}".format)
    if rows is None:
        return arrays
    return {name: array[rows] for name, array in arrays.items()}


def _select_valid_rows(
    invalid: Mapping[str, Mask], size: int, locate: Callable[[int], str]
) -> npt.NDArray[np.intp] | None:
    """Return the indices of the valid rows, and log the others; None to keep all rows.

    All are kept if none is invalid, and also if half or more are. A defect of so many rows lies in the options rather
    than in the data, and the reader's error explains it.

    Args:
        invalid: the mask of the invalid cells of each column.
        size: the number of rows.
        locate: describes where a row comes from.
    """
    skipped = np.logical_or.reduce([np.zeros(size, bool), *invalid.values()])
    if not 0 < skipped.sum() < size / 2:
        return None

    _log_skipped_rows(invalid, size, locate)
    return np.flatnonzero(~skipped)


def _log_skipped_rows(invalid: Mapping[str, Mask], size: int, locate: Callable[[int], str]) -> None:
    """Tell the owner of each column's invalid cells; the arguments are those of :func:`_select_valid_rows`."""
    for name, mask in invalid.items():
        if mask.any():
            _log.warning(
                "skipped %d of %d rows (first: %s), because under DP an error would reveal them: '%s' is missing or"
                " invalid, or holds a class or category that classes= and the codebook do not list",
                mask.sum(),
                size,
                locate(int(mask.argmax())),
                name,
            )
