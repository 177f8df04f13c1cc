"""Row screening at a node under DP: invalid rows are skipped instead of making the whole table unusable.

A node's refusal reaches the hub, so it must not depend on one row. Within :func:`screen_rows`, the csv, parquet and npz
sources drop each row that they would reject, and log it for the owner. Defects of the file, or of most of its rows,
are still errors.

:func:`screen_table` marks the invalid cells of each column, and removes the rows that have one. A table that is read for
an analytics query keeps its rows instead, and its invalid cells become missing values.
"""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, final

import numpy as np
import numpy.typing as npt

from hansa.core.tensor import Array
from hansa.data.codebook import CodebookEntry
from hansa.data.raw import skips_features
from hansa.data.readers import column_types
from hansa.data.readers.cells.typed import DateCells, take_cells
from hansa.data.readers.detection.majority import read_by_majority
from hansa.data.readers.detection.names import match_columns
from hansa.data.readers.encoding.columns import MISSING_CATEGORY
from hansa.data.readers.encoding.target import MAX_INFERRED_CLASSES
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table import list_feature_columns
from hansa.data.readers.table_evidence import list_named_columns
from hansa.data.readers.table_options import TableOptions
from hansa.data.train_test_split import get_split_column
from hansa.errors import DataError

Mask = npt.NDArray[np.bool_]
_FLOAT32_MAX: Final = float(np.finfo(np.float32).max)
_log = logging.getLogger(__name__)


@final
@dataclass(frozen=True, slots=True)
class _Screen:
    """The settings of :func:`screen_rows`: the declared classes, and whether a value in only one row is invalid."""

    classes: tuple[str, ...]
    drops_unique: bool


_ACTIVE: Final[ContextVar[_Screen | None]] = ContextVar("row screen", default=None)


@contextmanager
def screen_rows(unit: str, classes: Sequence[str] = ()) -> Iterator[None]:
    """Screen the files that are read in this context, including those that a ``python:`` source reads.

    Args:
        unit: the DP unit; empty disables screening. With ``"example"``, a row is also skipped if it alone holds an
            undeclared class or category, which would change the model's shape.
        classes: the declared class names, if any.
    """
    screen = _Screen(tuple(classes), drops_unique=unit == "example") if unit else None
    token = _ACTIVE.set(screen)
    try:
        yield
    finally:
        _ACTIVE.reset(token)


def is_screening() -> bool:
    """Return whether rows are screened, in which case no single row may decide how the others are read."""
    return _ACTIVE.get() is not None


def screen_table(table: RawTable, options: TableOptions) -> RawTable:
    """Return ``table`` without its invalid rows; outside :func:`screen_rows`, return it unchanged."""
    screen = _ACTIVE.get()
    if screen is None:
        return table
    if skips_features():  # the table is read for a query
        return _screen_cells(table, options, screen)
    if options.ids:
        return table
    if options.event or options.exposure:
        raise DataError("event= and exposure= are not supported under row-level differential privacy; remove them")

    table = match_columns(table, list_named_columns(options))
    table = replace(table, layouts=[replace(layout, is_screened=True) for layout in table.layouts])

    names = list_feature_columns(table, options)
    if options.target in table.columns:
        names.append(options.target)
    invalid = {name: _find_invalid_cells(name, table.columns[name], options, screen) for name in names}

    # These columns are checked only for missing values.
    auxiliary_columns = {options.party, options.weight, get_split_column(options.split_by)}
    for name in auxiliary_columns & (table.columns.keys() - {""}):
        markers = options.spelling.missing_markers(name)
        invalid[name] = np.array([text in markers for text in table.columns[name]], bool)

    rows = _select_valid_rows(invalid, len(table.origins), lambda row: table.origins[row])
    if rows is None:
        return table

    columns = {name: take_cells(cells, rows) for name, cells in table.columns.items()}
    return replace(table, columns=columns, origins=table.origins.select(rows))


def _screen_cells(table: RawTable, options: TableOptions, screen: _Screen) -> RawTable:
    """Blank the invalid cells of a table for a query, which handles missing values per column and keeps the rows."""
    columns: dict[str, Sequence[str]] = {}
    categories_only = {name: CodebookEntry(code.categories) for name, code in options.codebook.items()}
    lenient_options = replace(options, missing="drop", codebook=categories_only)
    for name, cells in table.columns.items():
        columns[name] = cells
        if name in (*options.drop, *options.ids, options.party):
            continue

        # Only a target's classes are numbered by what occurs; a rare value in another column affects no other row.
        column_screen = screen if name == options.target else _Screen(classes=(), drops_unique=False)
        invalid = _find_invalid_cells(name, cells, lenient_options, column_screen)

        # One other number would make such a column real, and round all its integers.
        if _holds_mostly_long_integers(cells):
            markers = options.spelling.missing_markers(name)
            invalid |= [text not in markers and not _is_int64(text) for text in cells]

        if 0 < invalid.sum() < len(cells) / 2:
            _log.warning(
                "read %d cells of '%s' as missing (first: %s), because under DP an error would reveal them",
                invalid.sum(),
                name,
                table.origins[int(invalid.argmax())],
            )
            columns[name] = ["" if is_invalid else text for text, is_invalid in zip(cells, invalid, strict=True)]

    return replace(table, columns=columns)


def _holds_mostly_long_integers(cells: Sequence[str]) -> bool:
    """Return whether most cells that are not empty are integers that float64 may round."""
    long_integers = sum(len(text) > 15 and text.lstrip("-").isdecimal() for text in cells)
    nonempty = sum(map(bool, cells))
    return 2 * long_integers > nonempty


def _is_int64(text: str) -> bool:
    return bool(re.fullmatch(r"-?\d{1,19}", text)) and abs(int(text)) < 2**63


def screen_arrays(arrays: Mapping[str, Array], x: str, y: str) -> Mapping[str, Array]:
    """Like :func:`screen_table`, for arrays with one entry per row; ``x`` and ``y`` name the features and targets."""
    screen = _ACTIVE.get()
    targets = arrays[y]
    if screen is None or any(not array.ndim or len(array) != len(targets) for array in arrays.values()):
        return arrays

    invalid = {name: _find_nonfinite_rows(arrays[name]) for name in (x, y) if arrays[name].dtype.kind == "f"}
    if targets.ndim == 1 and targets.dtype.kind in "iuU":
        invalid[y] = _find_invalid_labels(targets, screen)

    rows = _select_valid_rows(invalid, len(targets), "row {}".format)
    if rows is None:
        return arrays
    return {name: array[rows] for name, array in arrays.items()}


def _find_nonfinite_rows(array: Array) -> Mask:
    """Return the mask of the rows that hold NaN, or a value that is infinite in float32."""
    is_finite = np.abs(array) <= _FLOAT32_MAX
    return ~np.asarray(is_finite.all(axis=tuple(range(1, array.ndim))))


def _find_invalid_labels(targets: Array, screen: _Screen) -> Mask:
    """Return the mask of the labels that are negative or undeclared, or with which one row would add a class."""
    labels, inverse, counts = np.unique(targets, return_inverse=True, return_counts=True)
    are_strings = labels.dtype.kind == "U"
    is_invalid: Mask = np.zeros(len(labels), bool) if are_strings else labels < 0
    if screen.classes:
        is_invalid |= ~np.isin(labels.astype(str), screen.classes)
    elif screen.drops_unique and are_strings:
        is_invalid |= counts == 1
    elif screen.drops_unique:  # integer classes are numbered up to the largest label
        is_invalid |= labels > labels[counts > 1].max(initial=0)

    return is_invalid[inverse]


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

    return np.flatnonzero(~skipped)


def _find_invalid_cells(name: str, cells: Sequence[str], options: TableOptions, screen: _Screen) -> Mask:
    """Return the mask of the cells that the reader would reject, or that would change the column's encoding."""
    value_format = options.spelling
    code = options.codebook.get(name, CodebookEntry())
    is_target = name == options.target
    has_classes = is_target and options.threshold is None and options.task != "regression"
    accepts_missing = options.missing == "drop" or (options.missing == "mean" and not is_target)
    if isinstance(cells, DateCells) and not options.is_categorical(name):
        return np.zeros(len(cells), bool) if accepts_missing else np.isnat(cells.values)

    declared = code.categories
    if has_classes and not declared:
        declared = screen.classes
    is_categorical = bool(declared) or name in options.encode or (has_classes and options.task == "classification")

    # The checks work on the distinct texts. Markers always mean a missing value, and placeholders only among numbers.
    markers = value_format.missing_markers(name)
    counts = Counter(cells)
    texts = counts.keys() - markers
    candidates = {text: counts[text] for text in texts - value_format.placeholders}
    numbers = {} if is_categorical else _read_numbers(name, candidates, options, has_classes)

    # Without a declaration the majority decides the type; only a tie can depend on one row.
    words = {text for text in texts if text not in numbers and not column_types.is_numeric_text(text, value_format)}
    rows_with_words = sum(count for text, count in candidates.items() if text in words)
    is_mostly_words = 2 * rows_with_words > sum(candidates.values())

    if is_categorical:
        valid = _select_valid_categories(name, texts, counts, declared, options, screen)
    elif is_mostly_words:
        valid = _select_valid_categories(name, words, counts, declared, options, screen)
    else:
        # A number must fit into float32 after the codebook's standardization.
        valid = {text for text, number in numbers.items() if abs((number - code.mean) / code.std) <= _FLOAT32_MAX}
        if has_classes and screen.drops_unique and not skips_features():  # a query reads numbers as they are
            valid = _drop_unique_classes(valid, counts, options, screen)
        if accepts_missing:
            valid |= markers | value_format.placeholders

    return np.fromiter((text not in valid for text in cells), bool, len(cells))


def _select_valid_categories(
    name: str,
    texts: set[str],
    counts: Mapping[str, int],
    declared: Sequence[str],
    options: TableOptions,
    screen: _Screen,
) -> set[str]:
    """Return the valid cells of a categorical column: those of ``texts`` that name a category, and missing values."""
    value_format = options.spelling
    markers = value_format.missing_markers(name)

    # The reader matches cells only to a codebook, and not to the classes of the binding.
    match: Callable[[str], str | None]
    if options.codebook.get(name, CodebookEntry()).categories:
        match = column_types.build_matcher(declared, value_format)
    else:
        match = partial(column_types.canonicalize, value_format=value_format)

    category_by_text = {text: match(text) or text for text in texts}
    if options.missing == "mean" and name != options.target:
        category_by_text |= dict.fromkeys(markers, MISSING_CATEGORY)

    if declared:
        categories = set(column_types.label_declared(declared, value_format))
    else:
        categories = _list_shared_values(category_by_text, counts, screen)

    valid = {text for text, category in category_by_text.items() if category in categories}
    if options.missing == "drop":
        valid |= markers
    return valid


def _drop_unique_classes(
    texts: set[str], counts: Mapping[str, int], options: TableOptions, screen: _Screen
) -> set[str]:
    """Remove the values that only one row holds from a numeric target, if the target would be read as classes."""
    class_by_text = {text: column_types.canonicalize(text, options.spelling) for text in texts}
    shared = _list_shared_values(class_by_text, counts, screen)
    are_integers = all(value.removeprefix("-").isdecimal() for value in shared)
    if shared and are_integers and len(set(class_by_text.values())) <= MAX_INFERRED_CLASSES:
        return {text for text in texts if class_by_text[text] in shared}
    return texts


def _list_shared_values(values: Mapping[str, str], counts: Mapping[str, int], screen: _Screen) -> set[str]:
    """Return the values that may become classes or categories: all, or with ``drops_unique`` those of several rows.

    ``values`` maps each cell text to its value, since several spellings may name one.
    """
    totals = Counter[str]()
    for text, value in values.items():
        totals[value] += counts[text]

    min_rows = 2 if screen.drops_unique else 1
    return {value for value, total in totals.items() if total >= min_rows}


def _read_numbers(name: str, counts: Mapping[str, int], options: TableOptions, has_classes: bool) -> dict[str, float]:
    """Return the value of each cell that is a number or date in the column's format."""
    value_format = options.spelling
    is_date = name in value_format.parse_dates
    plain: dict[str, float] = {}
    for text in counts:
        with suppress(ValueError, OverflowError):
            plain[text] = value_format.parse_date(text) if is_date else value_format.parse_number(text)

    has_declared_format = is_date and value_format.date_format
    are_all_plain = len(plain) == len(counts) and not any("%" in text for text in plain)
    if has_declared_format or are_all_plain:
        return plain
    return read_by_majority(name, counts, plain, value_format.decimal_marks, is_date=is_date, units=not has_classes)
