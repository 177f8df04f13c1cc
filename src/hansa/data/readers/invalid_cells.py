"""Find the cells that row screening treats as invalid; see :mod:`hansa.data.readers.row_screening`.

A cell is invalid if the reader would reject it, or if it would change how its column is encoded. Where the options do
not declare a column's type or format, the majority of its cells decides it.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np
import numpy.typing as npt

from hansa.core.tensor import Array
from hansa.data.codebook import EMPTY_ENTRY
from hansa.data.read_context import ReadContext
from hansa.data.readers import categorical_columns, column_types
from hansa.data.readers.cells.typed import DateCells, DurationCells, NumberCells, are_labels, count_cells, match_cells
from hansa.data.readers.detection.durations import count_fields, may_be_ratio, parse_hours
from hansa.data.readers.detection.majority import read_by_majority
from hansa.data.readers.encoding.columns import MISSING_CATEGORY
from hansa.data.readers.encoding.target import MAX_INFERRED_CLASSES
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.value_format import ValueFormat

Mask = npt.NDArray[np.bool_]
_FLOAT32_MAX: Final = float(np.finfo(np.float32).max)


def _encodes_gaps(name: str, options: TableOptions, context: ReadContext) -> bool:
    """Return whether an empty cell of this column becomes a feature's value."""
    return name != options.target and (options.missing == "mean" or (options.missing == "keep" and context.keeps_gaps))


def find_nonfinite_rows(array: Array) -> Mask:
    """Return the mask of the rows that hold NaN, or a value that is infinite in float32."""
    is_finite = np.abs(array) <= _FLOAT32_MAX
    return ~np.asarray(is_finite.all(axis=tuple(range(1, array.ndim))))


def find_invalid_labels(targets: Array, context: ReadContext) -> Mask:
    """Return the mask of the labels that are negative or undeclared, or with which one row would add a class."""
    labels, inverse, counts = np.unique(targets, return_inverse=True, return_counts=True)
    are_strings = labels.dtype.kind == "U"
    is_invalid: Mask = np.zeros(len(labels), bool) if are_strings else labels < 0
    if context.classes:
        is_invalid |= ~np.isin(labels.astype(str), context.classes)
    elif context.drops_unique and are_strings:
        is_invalid |= counts == 1
    elif context.drops_unique:  # integer classes are numbered up to the largest label
        is_invalid |= labels > labels[counts > 1].max(initial=0)

    return is_invalid[inverse]


def find_invalid_cells(name: str, cells: Sequence[str], options: TableOptions, context: ReadContext) -> Mask:
    """Return the mask of the cells that the reader would reject, or that would change the column's encoding."""
    # The text of a typed number does not have the decimal mark that the options declare for the file.
    if isinstance(cells, NumberCells) and name not in options.spelling.date_columns:
        options = replace(options, spelling=ValueFormat(na_values=options.spelling.na_values))

    value_format = options.spelling
    codebook_entry = options.codebook.get(name, EMPTY_ENTRY)
    is_target = name == options.target
    has_classes = is_target and options.threshold is None and options.task != "regression" and not options.event
    accepts_missing = options.missing == "drop" or _encodes_gaps(name, options, context)
    if isinstance(cells, DateCells | DurationCells) and not options.is_categorical(name):
        return np.zeros(len(cells), bool) if accepts_missing else np.isnat(cells.values)

    declared = codebook_entry.categories
    if has_classes and not declared:
        declared = context.classes
    is_categorical = bool(declared) or name in options.encoded or (has_classes and options.task == "classification")
    is_categorical |= are_labels(cells) and name not in value_format.date_columns

    # The checks work on the distinct texts. Markers always mean a missing value, and placeholders only among numbers.
    markers = value_format.missing_markers(name, cells)
    counts = count_cells(cells)
    texts = counts.keys() - markers
    candidates = {text: counts[text] for text in texts - value_format.placeholders}
    numbers = {} if is_categorical else _read_numbers(name, candidates, options, has_classes)

    # Without a declaration the majority decides the type; only a tie can depend on one row.
    words = {text for text in texts if text not in numbers and not column_types.is_numeric_text(text, value_format)}
    rows_with_words = sum(count for text, count in candidates.items() if text in words)
    is_mostly_words = 2 * rows_with_words > sum(candidates.values())

    if is_categorical:
        valid = _select_valid_categories(name, texts, markers, counts, declared, options, context)
    elif is_mostly_words:
        valid = _select_valid_categories(name, words, markers, counts, declared, options, context)
    else:
        # A number must fit into float32 after the codebook's standardization, unless it is clipped to that range.
        valid = {
            text
            for text, number in numbers.items()
            if abs((number - codebook_entry.mean) / codebook_entry.std) <= _FLOAT32_MAX
            or (options.adjusts(name) and math.isfinite(number))
        }
        if is_target:  # the encoder neither scales nor clips it
            valid = {text for text in valid if abs(numbers[text]) <= _FLOAT32_MAX}
        if has_classes and context.drops_unique and not context.for_query:  # a query reads numbers as they are
            valid = _drop_unique_classes(valid, counts, options, context)
        if accepts_missing:
            valid |= markers | value_format.placeholders

    invalid = frozenset(counts.keys() - valid)
    return match_cells(cells, invalid) if invalid else np.zeros(len(cells), bool)


def _select_valid_categories(
    name: str,
    texts: set[str],
    markers: frozenset[str],
    counts: Mapping[str, int],
    declared: Sequence[str],
    options: TableOptions,
    context: ReadContext,
) -> set[str]:
    """Return the valid cells of a categorical column: those of ``texts`` that name a category, and missing values."""
    value_format = options.spelling

    # The reader matches cells only to a codebook, and not to the classes of the binding.
    match: Callable[[str], str | None]
    if options.codebook.get(name, EMPTY_ENTRY).categories:
        match = categorical_columns.build_matcher(declared, value_format)
    else:
        match = partial(categorical_columns.canonicalize, value_format=value_format)

    category_by_text = {text: match(text) or text for text in texts}
    if _encodes_gaps(name, options, context):
        category_by_text |= dict.fromkeys(markers, MISSING_CATEGORY)

    if options.adjusts_categories(name):  # the encoder accepts any category
        categories = set(category_by_text.values())
    elif declared:
        categories = set(categorical_columns.label_declared(declared, value_format))
    else:
        categories = _list_shared_values(category_by_text, counts, context)

    valid = {text for text, category in category_by_text.items() if category in categories}
    if options.missing == "drop":
        valid |= markers
    return valid


def _drop_unique_classes(
    texts: set[str], counts: Mapping[str, int], options: TableOptions, context: ReadContext
) -> set[str]:
    """Remove the values that only one row holds from a numeric target, if the target would be read as classes."""
    class_by_text = {text: categorical_columns.canonicalize(text, options.spelling) for text in texts}
    shared = _list_shared_values(class_by_text, counts, context)
    are_integers = all(value.removeprefix("-").isdecimal() for value in shared)
    if shared and are_integers and len(set(class_by_text.values())) <= MAX_INFERRED_CLASSES:
        return {text for text in texts if class_by_text[text] in shared}
    return texts


def _list_shared_values(values: Mapping[str, str], counts: Mapping[str, int], context: ReadContext) -> set[str]:
    """Return the values that may become classes or categories: all, or with ``drops_unique`` those of several rows.

    ``values`` maps each cell text to its value, since several spellings may name one.
    """
    totals = Counter[str]()
    for text, value in values.items():
        totals[value] += counts[text]

    min_rows = 2 if context.drops_unique else 1
    return {value for value, total in totals.items() if total >= min_rows}


def _read_numbers(name: str, counts: Mapping[str, int], options: TableOptions, has_classes: bool) -> dict[str, float]:
    """Return the value of each cell that is a number or date in the column's format."""
    value_format = options.spelling
    is_date = name in value_format.date_columns
    plain: dict[str, float] = {}
    for text in counts:
        with suppress(ValueError, OverflowError):
            plain[text] = value_format.parse_date(text) if is_date else value_format.parse_number(text)

    has_declared_format = is_date and value_format.date_format
    are_all_plain = len(plain) == len(counts) and not any("%" in text for text in plain)
    if has_declared_format or are_all_plain:
        return plain

    days = {} if is_date else _read_formatted_dates(counts, value_format)
    if days:
        return days

    hours = {} if is_date or has_classes else _read_durations(counts)
    return hours or read_by_majority(
        name, counts, plain, value_format.decimal_marks, is_date=is_date, units=not has_classes
    )


def _read_formatted_dates(counts: Mapping[str, int], value_format: ValueFormat) -> dict[str, float]:
    """Return the days of each cell that is a date in the options' ``date_format``, if most rows hold one."""
    if not value_format.date_format:
        return {}

    days = {}
    for text in counts:
        with suppress(ValueError, OverflowError):
            days[text] = value_format.parse_date(text)

    return days if 2 * sum(counts[text] for text in days) > sum(counts.values()) else {}


def _read_durations(counts: Mapping[str, int]) -> dict[str, float]:
    """Return the hours of each cell that is a duration, if most rows hold one that cannot be a ratio."""
    hours = {}
    for text in counts:
        value = parse_hours(text)
        if value is not None:
            hours[text] = value

    rows_with_durations = sum(counts[text] for text in hours if not may_be_ratio(text))
    if 2 * rows_with_durations <= sum(counts.values()):
        return {}

    # The reader rejects 59:30 beside 1:02:10, so the rarer form is invalid.
    rarer = min((2, 3), key=lambda fields: sum(counts[text] for text in hours if count_fields(text) == fields))
    return {text: value for text, value in hours.items() if count_fields(text) != rarer}
