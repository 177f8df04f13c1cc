"""Labels: the values by which a plan names groups, factor levels and events.

A plan stores a label as a float or a string, but each party's column may hold integers, reals, dates, booleans or
strings. :func:`encode_levels` matches the two, so that the level ``1`` also selects the rows with ``"1"`` or ``true``.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from datetime import UTC, date, datetime, timedelta
from typing import Final

import numpy as np

from hansa.analytics.spelling_rules import find_other_spellings
from hansa.analytics.table import Label as Label  # noqa: PLC0414 - queries import it with the functions below
from hansa.analytics.table import Table
from hansa.core.table import Column
from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECONDS_PER_DAY: Final = 86_400_000
_MAX_EXACT_INTEGER: Final = 2**53
"""Above this magnitude, a float cannot hold every integer."""


def normalize_label(setting: str, value: object) -> float | str:
    """Return a label in the form that a plan stores: a float if that is exact, else a string.

    >>> [normalize_label("groups", value) for value in (2, 2**53 + 1, date(2024, 1, 31), "drug")]
    [2.0, '9007199254740993', '2024-01-31', 'drug']

    Raises:
        ConfigError: it is no string, date or finite number.
    """
    if isinstance(value, date):
        return value.isoformat()
    is_large_integer = isinstance(value, int) and abs(value) > _MAX_EXACT_INTEGER
    if isinstance(value, str) or is_large_integer:
        return str(value)
    if isinstance(value, int | float) and math.isfinite(value):
        return float(value)
    raise ConfigError(f"{setting} must be finite numbers, strings or dates, not {value!r}")


def normalize_labels(setting: str, values: Iterable[object], minimum: int = 1) -> tuple[float | str, ...]:
    """Normalize a list of labels, which may be empty.

    Raises:
        ConfigError: a label is invalid or repeated, or there are some but fewer than ``minimum``.
    """
    labels = tuple(normalize_label(setting, value) for value in values)
    has_duplicates = len(set(map(format_level, labels))) < len(labels)
    if has_duplicates or 0 < len(labels) < minimum:
        quantity = "at least two " if minimum > 1 else ""
        raise ConfigError(f"{setting} must be {quantity}different numbers, strings or dates")
    return labels


def format_level(label: Label) -> str:
    """Format a label without losing a digit.

    >>> format_level(41000120.0), format_level(0.1), format_level("drug")
    ('41000120', '0.1', 'drug')
    """
    if not isinstance(label, float):
        return str(label)

    is_exact_integer = label.is_integer() and abs(label) <= _MAX_EXACT_INTEGER
    return str(int(label)) if is_exact_integer else repr(label)


def format_number(value: float) -> str:
    """Format a number from the data. One that float32 holds exactly gets its shortest float32 spelling."""
    is_float32 = not value.is_integer() and float(np.float32(value)) == value
    return str(np.float32(value)) if is_float32 else format_level(value)


def sort_levels(levels: Iterable[str]) -> list[str]:
    """Sort labels as pandas sorts categories: by value if all are numbers, else by code point."""
    ordered = sorted(levels)
    try:
        return sorted(ordered, key=lambda text: int(text) if text.isdecimal() else float(text))
    except ValueError:
        return ordered


def factorize(column: Column) -> tuple[list[str], Array]:
    """Return a column's distinct values as strings, and each row's index into them; -1 where it is missing."""
    if column.kind == "string":  # The values are small indices, so they need no sorting.
        missing = len(column.categories)
        indices = column.values.astype(np.intp)
        indices[~column.valid] = missing
        occurring = np.bincount(indices)[:missing].nonzero()[0]

        code_of_index = np.full(missing + 1, -1)
        code_of_index[occurring] = np.arange(len(occurring))
        return [column.categories[index] for index in occurring.tolist()], code_of_index[indices]

    values, inverse = np.unique(column.values[column.valid], return_inverse=True)
    codes = np.full(len(column), -1)
    codes[column.valid] = inverse

    if column.kind == "date":
        labels = [_format_date(days) for days in values.tolist()]
    elif column.kind == "integer":
        labels = [str(value) for value in values.tolist()]
    else:
        labels = [format_number(value) for value in values.tolist()]
    return labels, codes


def _format_date(days: float) -> str:
    """Format days since 1970 in ISO 8601, without the time at midnight."""
    moment = _EPOCH + timedelta(milliseconds=round(days * _MILLISECONDS_PER_DAY))
    return moment.replace(tzinfo=None).isoformat().removesuffix("T00:00:00")


def encode_levels(table: Table, name: str, levels: Sequence[Label]) -> Array:
    """Return each row's index into ``levels``; -1 if its value is missing or not among them."""
    column = table.read_column(name)
    if column.labelled is None:
        return _encode_values(table, name, levels)

    # A level that names a code is not also a label that looks like that code.
    dictionary = column.labelled.dictionary
    texts = list(map(format_level, levels))
    values = [level if isinstance(level, float) else text for level, text in zip(levels, texts, strict=True)]
    matches = dictionary.match(values).entries

    shown = dictionary.labels if dictionary.shows_labels else dictionary.code_texts
    plain = [
        index
        for index, (level, entries) in enumerate(zip(levels, matches, strict=True))
        if isinstance(level, str) and (not entries or any(shown[entry] == level for entry in entries))
    ]
    by_spelling = np.array([*plain, -1])[_encode_values(table, name, [levels[index] for index in plain])]

    by_entry = column.labelled.find_first(matches, unmatched=-1)
    return np.where((by_spelling < 0) & column.valid, by_entry, by_spelling)


def _encode_values(table: Table, name: str, levels: Sequence[Label]) -> Array:
    """Do as :func:`encode_levels` does, by the values that the column shows."""
    column = table.read_column(name)
    texts, codes = factorize(column)
    code_of = {text: code for code, text in enumerate(texts)}

    def match_rows(level: Label) -> Array:
        """Return the mask of the rows that have a level which no row spells exactly."""
        mask: Array
        if isinstance(level, str):
            # The table accepts other spellings, such as another case or "1.0" for 1.
            mask = table.matches(name, level)
        elif _holds_booleans(column):
            # The levels 1 and 0 stand for true and false.
            matching_codes = [code for text, code in code_of.items() if (text.lower() == "true") == level]
            mask = np.isin(codes, matching_codes)
        elif holds_text(table, name):
            # The level is a number among words, such as 1, 2 and "other", so it is compared as a string.
            unused_code = len(texts)
            mask = codes == code_of.get(format_level(level), unused_code)
        else:
            value = level if isinstance(level, float) else str(level)
            mask = table.matches(name, value)
        return mask

    # The first level that matches a row wins. Exact spellings go first, so that "AA" does not take the rows of "aa".
    level_of_code = np.full(len(texts) + 1, -1)  # the code -1 of a missing value selects the last entry
    for index, level in reversed(list(enumerate(levels))):
        if isinstance(level, str) and level in code_of:
            level_of_code[code_of[level]] = index
    encoded: Array = level_of_code[codes]

    has_unmatched_rows = (level_of_code[:-1] < 0).any()
    for index, level in enumerate(levels):
        # A number is matched in any case, because that records how the column is read.
        if not isinstance(level, str) or (has_unmatched_rows and level not in code_of):
            encoded[match_rows(level) & (encoded < 0)] = index

    return encoded


def find_level(label: Label, levels: Sequence[Label]) -> int | None:
    """Return the index of the level that a label names, in any unambiguous spelling; None if there is none.

    >>> find_level("female", ["Male", "Female"]), find_level(2.0, ["1", "2"]), find_level("x", ["a"])
    (1, 1, None)
    """
    text = format_level(label)
    texts = list(map(format_level, levels))
    matches = [text] if text in texts else find_other_spellings(text, texts)
    return texts.index(matches[0]) if matches else None


def _holds_booleans(column: Column) -> bool:
    words = {text.lower() for text in column.categories}
    return bool(words) and words <= {"false", "true"}


def read_numeric_covariates(table: Table, names: Sequence[str]) -> Array:
    """Return the covariates in which no party has found strings, shape (rows, len(names)).

    A column of strings is among them if none of the query's rows has a value in it, as in a group that did not record it.
    All its values are then missing.
    """
    values = np.full((len(table), len(names)), np.nan)
    for index, name in enumerate(names):
        is_empty_text = holds_text(table, name) and not table.read_column(name).valid.any()
        if not is_empty_text:
            values[:, index] = table.columns([name])[:, 0]
    return values


def holds_text(table: Table, name: str) -> bool:
    """Return whether a column holds strings that have no numeric reading."""
    if table.read_column(name).kind != "string":
        return False
    if table.holds_only_labels(name):
        return True

    try:
        table.columns([name])
    except DataError:
        return True

    return False
