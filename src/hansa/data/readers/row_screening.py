"""Row screening at a node under DP: invalid rows are skipped instead of making the whole table unusable.

A node's refusal reaches the hub, so it must not depend on one row. Within :func:`screen_rows`, the csv, parquet and npz
sources drop each row that they would reject, and log it for the owner. Defects of the file, or of most of its rows,
are still errors.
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
from hansa.data.codebook import Code
from hansa.data.raw import skips_features
from hansa.data.readers import column_types
from hansa.data.readers.cells.typed import DateCells, take_cells
from hansa.data.readers.detection.majority import read_by_majority
from hansa.data.readers.detection.names import match_columns
from hansa.data.readers.encoding.columns import MISSING_CATEGORY
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table import MAX_INFERRED_CLASSES, list_feature_columns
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
    token = _ACTIVE.set(_Screen(tuple(classes), unit == "example") if unit else None)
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
    if screen is not None and skips_features():
        return _screen_cells(table, options, screen)
    if screen is None or options.ids:
        return table
    if options.event or options.exposure:
        raise DataError("event= and exposure= are not supported under row-level differential privacy; remove them")

    table = match_columns(table, list_named_columns(options))
    table = replace(table, layouts=[replace(layout, is_screened=True) for layout in table.layouts])
    names = [*list_feature_columns(table, options), *({options.target} & table.columns.keys())]
    invalid = {name: _find_invalid_cells(name, table.columns[name], options, screen) for name in names}
    for name in {options.party, options.weight, get_split_column(options.split_by)} & table.columns.keys() - {""}:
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
    lenient = replace(
        options, missing="drop", codebook={name: Code(code.categories) for name, code in options.codebook.items()}
    )
    for name, cells in table.columns.items():
        columns[name] = cells
        if name in (*options.drop, *options.ids, options.party):
            continue

        # Only a target's classes are numbered by what occurs; a rare value in another column affects no other row.
        invalid = _find_invalid_cells(name, cells, lenient, screen if name == options.target else _Screen((), False))
        if 2 * sum(len(text) > 15 and text.lstrip("-").isdecimal() for text in cells) > sum(map(bool, cells)):
            # One other number would make the column real, and round all its integers.
            markers = options.spelling.missing_markers(name)
            invalid |= [
                text not in markers and not (re.fullmatch(r"-?\d{1,19}", text) and abs(int(text)) < 2**63)
                for text in cells
            ]

        if 0 < invalid.sum() < len(cells) / 2:
            _log.warning(
                "read %d cells of '%s' as missing (first: %s), because under DP an error would reveal them",
                invalid.sum(),
                name,
                table.origins[int(invalid.argmax())],
            )
            columns[name] = ["" if is_invalid else text for text, is_invalid in zip(cells, invalid, strict=True)]

    return replace(table, columns=columns)


def screen_arrays(arrays: Mapping[str, Array], x: str, y: str) -> Mapping[str, Array]:
    """Like :func:`screen_table`, for arrays with one entry per row; ``x`` and ``y`` name the features and targets."""
    screen = _ACTIVE.get()
    targets = arrays[y]
    if screen is None or any(not array.ndim or len(array) != len(targets) for array in arrays.values()):
        return arrays

    invalid = {
        name: ~np.asarray((np.abs(arrays[name]) <= _FLOAT32_MAX).all(axis=tuple(range(1, arrays[name].ndim))))
        for name in (x, y)
        if arrays[name].dtype.kind == "f"
    }
    if targets.ndim == 1 and targets.dtype.kind in "iuU":
        labels, inverse, counts = np.unique(targets, return_inverse=True, return_counts=True)
        unknown = labels < 0 if labels.dtype.kind != "U" else np.zeros(len(labels), bool)
        if screen.classes:
            unknown |= ~np.isin(labels.astype(str), screen.classes)
        elif screen.drops_unique and labels.dtype.kind == "U":
            unknown |= counts == 1
        elif screen.drops_unique:  # integer classes are numbered up to the largest label
            unknown |= labels > labels[counts > 1].max(initial=0)

        invalid[y] = unknown[inverse]

    rows = _select_valid_rows(invalid, len(targets), "row {}".format)
    if rows is None:
        return arrays
    return {name: array[rows] for name, array in arrays.items()}


def _select_valid_rows(
    invalid: Mapping[str, Mask], size: int, locate: Callable[[int], str]
) -> npt.NDArray[np.intp] | None:
    """Return the indices of the valid rows and log the others; None if all are valid, or at most half."""
    skipped = np.logical_or.reduce([np.zeros(size, bool), *invalid.values()])
    if not 0 < skipped.sum() < size / 2:  # a defect of most rows is one of the options, which the reader explains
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
    spelling = options.spelling
    code = options.codebook.get(name, Code())
    is_target = name == options.target
    has_classes = is_target and options.threshold is None and options.task != "real"
    declared = code.categories or (screen.classes if has_classes else ())
    accepts_missing = options.missing == "drop" or (options.missing == "mean" and not is_target)
    if isinstance(cells, DateCells) and not options.is_categorical(name):
        return np.isnat(cells.values) & (not accepts_missing)

    markers = spelling.missing_markers(name)
    counts = Counter(cells)
    placeholders = spelling.placeholders
    texts = counts.keys() - markers
    is_categorical = bool(declared) or name in options.encode or (has_classes and options.task == "classes")
    candidates = {text: counts[text] for text in texts - placeholders}
    numbers = {} if is_categorical else _read_numbers(name, candidates, options, has_classes)

    # Without a declaration the majority decides the type; only a tie can depend on one row.
    is_text = {text for text in texts if text not in numbers and not column_types.is_numeric_text(text, spelling)}
    votes = sum(count * (-1 if text in is_text else 1) for text, count in candidates.items())
    canonicalize = partial(column_types.canonicalize, value_format=spelling)
    if is_categorical or votes < 0:
        # The reader matches cells only to a codebook, and not to the classes of the binding.
        match = column_types.build_matcher(declared, spelling) if code.categories else canonicalize
        values = {text: match(text) or text for text in (texts if is_categorical else is_text)}
        if options.missing == "mean" and not is_target:
            values |= dict.fromkeys(markers, MISSING_CATEGORY)
        known = set(column_types.label_declared(declared, spelling)) or _list_shared_values(values, counts, screen)
        valid = {text for text, value in values.items() if value in known}
        valid |= markers if options.missing == "drop" else set()
    else:
        valid = {text for text, number in numbers.items() if abs((number - code.mean) / code.deviation) <= _FLOAT32_MAX}
        if has_classes and screen.drops_unique and not skips_features():  # a query reads numbers as they are
            values = {text: canonicalize(text) for text in valid}
            shared = _list_shared_values(values, counts, screen)
            are_integers = all(value.removeprefix("-").isdecimal() for value in shared)
            if shared and are_integers and len(set(values.values())) <= MAX_INFERRED_CLASSES:
                valid = {text for text in valid if values[text] in shared}
        valid |= markers | placeholders if accepts_missing else set()

    return np.fromiter((text not in valid for text in cells), bool, len(cells))


def _list_shared_values(values: Mapping[str, str], counts: Mapping[str, int], screen: _Screen) -> set[str]:
    """Return the values of an undeclared vocabulary; ``values`` maps each cell text to its value."""
    totals = Counter[str]()
    for text, value in values.items():
        totals[value] += counts[text]
    return {value for value, total in totals.items() if total > screen.drops_unique}


def _read_numbers(name: str, counts: Mapping[str, int], options: TableOptions, has_classes: bool) -> dict[str, float]:
    """Return the value of each cell that is a number or date in the column's format."""
    spelling = options.spelling
    is_date = name in spelling.parse_dates
    plain: dict[str, float] = {}
    for text in counts:
        with suppress(ValueError, OverflowError):
            plain[text] = spelling.parse_date(text) if is_date else spelling.parse_number(text)

    if (is_date and spelling.date_format) or (len(plain) == len(counts) and not any("%" in text for text in plain)):
        return plain
    return read_by_majority(name, counts, plain, spelling.decimal_marks, is_date=is_date, units=not has_classes)
