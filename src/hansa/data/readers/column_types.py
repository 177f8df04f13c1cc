"""Column type inference and cell parsing: numbers, categories, dates and missing values.

A column is numeric if all its values are numbers, and categorical if none is. A mixed column is rejected, and the error
shows the odd cell. Numbers and dates in a format that the options do not specify are rejected too, rather than being
mistaken for categories.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from itertools import repeat
from operator import contains
from typing import Final, final

import numpy as np
import numpy.typing as npt

from hansa.data.conversion import find_case_collision
from hansa.data.readers.cells.typed import DateCells, DictionaryCells, NumberCells, take_cells
from hansa.data.readers.row_origins import RowOrigins
from hansa.errors import DataError

Floats = npt.NDArray[np.float64]

MISSING: Final = frozenset((
    "", "?", "NA", "N/A", "n/a", "na", "NaN", "nan", "NAN", "Nan", "-NaN", "-nan", "NaT", "NULL", "null", "<NA>",
    "#N/A", "#NA", "#N/A N/A", "1.#QNAN", "-1.#QNAN", "1.#IND", "-1.#IND",
))  # fmt: skip
"""Strings that mean a missing value in any column."""
NUMERIC_MISSING: Final = frozenset(
    [".", "..", "-", "--", "---", "*", "None", "none", "NONE", "Missing", "missing", "Unknown", "unknown"]
)
"""Strings that mean a missing value in a numeric column, but may be categories in a categorical one."""
MAX_CATEGORIES: Final = 1000
FEW_CATEGORIES: Final = 20
"""Up to this many distinct values are accepted as categories even if every row has a different one."""

_TIME = r"([T ]+\d{1,2}:\d{2}\S*( ?[AaPp][Mm])?)?"
_DATE = re.compile(rf"(\d{{4}}([-/.]\d{{1,2}}){{1,2}}|\d{{1,2}}([-/.])\d{{1,2}}\3(\d{{4}}|\d{{2}})){_TIME}")
_LOCALIZED_NUMBER = re.compile(r"[-+]?(\d{1,3}(([.,'’\s])\d{3})(\3\d{3})*([.,]\d+)?|\d*[.,]\d+)")
_YEAR_FIRST = re.compile(r"^(\d{4})[-/.](\d{1,2})[-/.](\d{1,2})(?!\d)")
_NUMBER_WITH_UNIT = re.compile(r"([$€£¥]?) ?[-+]?\d[\d.,]* ?([^\d\s]{0,12})")


@final
@dataclass(frozen=True, slots=True)
class ValueFormat:
    """The format of a table's numbers, dates and missing values. The option names follow ``pandas.read_csv``.

    Args:
        decimal: the decimal separator.
        thousands: the thousands separator; empty for none.
        na_values: additional strings that mean a missing value; a mapping sets them per column.
        keep_default_na: whether :data:`MISSING` and :data:`NUMERIC_MISSING` also mean a missing value.
        parse_dates: date columns, converted to days since 1970-01-01.
        date_format: their ``strptime`` format; empty for ISO 8601.

    Raises:
        DataError: a separator is not a single character, or both are the same.
    """

    decimal: str = "."
    thousands: str = ""
    na_values: tuple[str, ...] | Mapping[str, Sequence[str]] = ()
    keep_default_na: bool = True
    parse_dates: tuple[str, ...] = ()
    date_format: str = ""
    _translation: Mapping[int, str | None] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        if len(self.decimal) != 1 or self.decimal.isdigit():
            raise DataError(f"decimal must be a single character such as '.' or ',', not {self.decimal!r}")
        if len(self.thousands) > 1 or self.thousands.isdigit() or self.thousands == self.decimal:
            raise DataError(f"thousands must be empty or a single character other than decimal, not {self.thousands!r}")
        marks: dict[int, str | None] = {ord("\N{MINUS SIGN}"): "-"}
        if self.decimal != ".":
            marks |= {ord("."): "_", ord(self.decimal): "."}  # makes a period invalid in a number
        object.__setattr__(self, "_translation", marks)

    def missing_markers(self, column: str) -> frozenset[str]:
        """Return the strings that mean a missing value in a column."""
        custom = self.na_values.get(column, ()) if isinstance(self.na_values, Mapping) else self.na_values
        return frozenset(str(text).strip() for text in custom) | (MISSING if self.keep_default_na else {""})

    def parse_number(self, text: str) -> float:
        """Parse a number; 12% is 0.12.

        >>> ValueFormat(decimal=",", thousands=".").parse_number("1.234,5")
        1234.5

        Raises:
            ValueError: the string is not a number in this format.
        """
        thousands = " " if self.thousands.isspace() else self.thousands
        if thousands and thousands in (text := re.sub(r"\s", " ", text)):
            mark, point = re.escape(thousands), re.escape(self.decimal)
            if not re.fullmatch(rf"\D?\d{{1,3}}({mark}\d{{3}})+({point}\d*)?%?", text):
                raise ValueError(text)
            text = text.replace(thousands, "")
        text = text.translate(self._translation)
        if "_" in text:  # Python reads 1_000 as a number
            raise ValueError(text)
        return float(text[:-1]) / 100 if text.endswith("%") else float(text)

    def parse_date(self, text: str) -> float:
        """Parse a date as days since 1970-01-01, assuming UTC if it has no time zone.

        >>> ValueFormat().parse_date("1970-01-02 12:00")
        1.5

        Raises:
            ValueError: the string is not a date in this format.
        """
        if self.date_format:
            moment = datetime.strptime(text, self.date_format)
        else:
            moment = datetime.fromisoformat(
                _YEAR_FIRST.sub(lambda part: "{}-{:0>2}-{:0>2}".format(*part.groups()), text)
            )
        moment = moment if moment.tzinfo else moment.replace(tzinfo=UTC)
        return moment.timestamp() / 86400


@final
@dataclass(frozen=True, slots=True)
class Column:
    """A parsed column.

    Args:
        name: the column's name.
        absent: the missing-value mask, shape (n,).
        numbers: numeric values with NaN for missing ones, shape (n,); None for a categorical column.
        strings: categorical values, with numbers in canonical form; empty for a numeric column.
    """

    name: str
    absent: npt.NDArray[np.bool_]
    numbers: Floats | None = None
    strings: Sequence[str] = ()

    def select(self, rows: npt.NDArray[np.intp]) -> Column:
        """Select rows by their sorted indices."""
        if len(rows) == len(self.absent):
            return self
        numbers = None if self.numbers is None else self.numbers[rows]
        texts = take_cells(self.strings, rows) if self.strings else ()
        return Column(self.name, self.absent[rows], numbers, texts)


def read(
    name: str,
    values: Sequence[str],
    origins: RowOrigins,
    value_format: ValueFormat,
    categories: bool,
    categorical_option: str,
) -> Column:
    """Parse a column of strings as numeric or categorical.

    Args:
        name: the column's name.
        values: n strings, stripped of whitespace.
        origins: each value's file and line, for error messages.
        value_format: the table's value format.
        categories: treat the column as categorical even if it is numeric.
        categorical_option: the option that sets ``categories``, for error messages.

    Raises:
        DataError: a value's type differs from the rest; the message shows it.
    """
    if not categories and (typed := _read_typed(name, values, value_format)) is not None:
        return typed
    if isinstance(values, NumberCells) and categories:
        values = DictionaryCells.encode(values)
    if isinstance(values, DictionaryCells):  # parse each distinct string once
        first = origins.select(values.first_rows)
        column, codes = read(name, values.distinct, first, value_format, categories, categorical_option), values.codes
        if column.numbers is not None:
            return replace(column, absent=column.absent[codes], numbers=column.numbers[codes])
        strings = (
            values if column.strings == values.distinct else DictionaryCells.of(column.strings, codes, values.order)
        )
        return replace(column, absent=column.absent[codes], strings=strings)
    missing = value_format.missing_markers(name)
    if name in value_format.parse_dates:
        return _parse_dates(name, values, origins, value_format, missing)
    if categories:
        canonical = {value: canonicalize(value, value_format) for value in set(values) - missing}
        absent = np.fromiter((value in missing for value in values), bool, len(values))
        return Column(name, absent, None, [canonical.get(value, "") for value in values])
    floats = (
        _parse_plain_numbers(values, missing) if value_format == ValueFormat(na_values=value_format.na_values) else None
    )
    if floats is not None:
        absent = np.isnan(floats)
    else:
        parsed: dict[str, float] = dict.fromkeys(missing, np.nan)
        unparsed: list[str] = []
        for value in dict.fromkeys(values):
            if value not in parsed:
                try:
                    parsed[value] = value_format.parse_number(value)
                except ValueError:
                    unparsed.append(value)
        numbers = [value for value in parsed if value not in missing]
        if unparsed and value_format.keep_default_na and NUMERIC_MISSING.issuperset(unparsed):
            parsed.update(dict.fromkeys(unparsed, np.nan))
            missing, unparsed = missing | set(unparsed), []
        absent = np.fromiter(map(missing.__contains__, values), bool, len(values))
        if unparsed:
            _require_categorical(name, values, origins, unparsed, numbers, categorical_option)
            return Column(name, absent, None, values)
        _reject_mixed_percentages(name, values, origins, numbers)
        floats = np.fromiter(map(parsed.__getitem__, values), np.float64, len(values))
    for text in missing - MISSING - NUMERIC_MISSING:  # a code such as -9 may be written as -9.0
        try:
            absent |= floats == value_format.parse_number(text)
        except ValueError:
            continue
    floats[absent] = np.nan
    return Column(name, absent, floats)


def _read_typed(name: str, values: Sequence[str], value_format: ValueFormat) -> Column | None:
    """Read typed numbers or dates without their text; return None if the options need the text."""
    custom = value_format.missing_markers(name) - MISSING
    if isinstance(values, DateCells) and not any(text[:4].isdigit() and "-" in text for text in custom):
        days = values.to_days()
        return Column(name, np.isnan(days), days)
    if not isinstance(values, NumberCells) or name in value_format.parse_dates:
        return None
    numbers, absent = values.to_float64(), values.absent
    if values.is_text and not value_format.keep_default_na and absent.any():
        return None
    if values.is_text and (value_format.decimal != "." or value_format.thousands == "."):
        return None
    for text in custom:
        with suppress(ValueError):
            absent |= numbers == value_format.parse_number(text)
    return Column(name, absent, np.where(absent, np.nan, numbers) if custom else numbers)


def _parse_plain_numbers(values: Sequence[str], missing: frozenset[str]) -> Floats | None:
    """Parse all values with ``float``, or return None. This is the fast path for the common case."""
    if any(map(contains, values, repeat("_"))):
        return None
    try:
        return np.fromiter(map(float, values), np.float64, len(values))
    except ValueError:
        pass
    try:
        return np.fromiter((np.nan if value in missing else float(value) for value in values), np.float64, len(values))
    except ValueError:
        return None


def _reject_mixed_percentages(name: str, values: Sequence[str], origins: RowOrigins, numbers: list[str]) -> None:
    """Reject a column that mixes percentages and plain numbers."""
    bare = [value for value in numbers if not value.endswith("%")]
    if 0 < len(bare) < len(numbers):
        cell = _describe_cell(bare[0], values, origins)
        raise DataError(f"column '{name}' holds percentages, but {cell} has no % sign; use one format")


def are_numbers(values: Sequence[str], missing: frozenset[str]) -> bool:
    """Return whether all values that are not missing are plain numbers."""
    return isinstance(values, NumberCells) or _parse_plain_numbers(values, missing) is not None


def canonicalize(text: str, value_format: ValueFormat) -> str:
    """Canonicalize a category, so that equal numbers have the same string.

    >>> canonicalize("1.0", ValueFormat()), canonicalize("2.50", ValueFormat()), canonicalize("1a", ValueFormat())
    ('1', '2.5', '1a')
    """
    try:
        if re.fullmatch(r"[-+]?[0-9]{1,400}", text):  # a float would lose the last digits of a long one
            return str(int(text))
        number = value_format.parse_number(text)
    except ValueError:
        return text
    if text.endswith("%") or not np.isfinite(number):
        return text
    return str(int(number)) if number.is_integer() else str(number)


def sort_categories(values: Iterable[str], last: str = "") -> tuple[str, ...]:
    """Sort distinct categories numerically, with ``last`` at the end, if all are numbers; otherwise lexicographically.

    >>> sort_categories(["10", "missing", "9", "9"], "missing"), sort_categories(["b", "a", "10"])
    (('9', '10', 'missing'), ('10', 'a', 'b'))
    """
    distinct = set(values)
    try:
        return tuple(sorted(distinct, key=lambda text: (text == last, 0.0 if text == last else float(text))))
    except ValueError:
        return tuple(sorted(distinct))


def require_categories(name: str, categories: Sequence[str], rows: int, hint: str, categorical_option: str) -> None:
    """Reject implausible categories: case variants of one word, names, free text, and numbers with units.

    Args:
        name: the column's name.
        categories: its distinct values.
        rows: the number of rows in the table.
        hint: the hint to show for a high-cardinality column.
        categorical_option: the option that accepts all values as categories, for error messages.

    Raises:
        DataError: two values differ only in case, or the cardinality is too high.
    """
    if pair := find_case_collision(categories):
        raise DataError(
            f"column '{name}' holds '{pair[0]}' and '{pair[1]}', which differ only in case; "
            f"use one spelling, or set {categorical_option} if they are distinct categories"
        )
    if len(categories) <= FEW_CATEGORIES or len(categories) <= min(MAX_CATEGORIES, rows // 2):
        return
    units = {match.groups() if (match := _NUMBER_WITH_UNIT.fullmatch(text)) else None for text in categories}
    unit_hint = "remove the unit from its numbers, or " if len(units) == 1 and None not in units else ""
    raise DataError(
        f"column '{name}' has {len(categories)} distinct values in {rows} rows, such as '{categories[0][:60]}', too many for "
        f"a categorical column: {unit_hint}{hint}"
    )


def _parse_dates(
    name: str, values: Sequence[str], origins: RowOrigins, value_format: ValueFormat, missing: frozenset[str]
) -> Column:
    parsed: dict[str, float] = dict.fromkeys(missing, np.nan)
    for value in dict.fromkeys(values):
        if value not in parsed:
            try:
                parsed[value] = value_format.parse_date(value)
            except (ValueError, OverflowError):
                expected = value_format.date_format or "YYYY-MM-DD"
                raise DataError(
                    f"column '{name}': {_describe_cell(value, values, origins)} is not a date in the format {expected}; "
                    "correct it, or set date_format=, such as %d/%m/%Y"
                ) from None
    days = np.fromiter((parsed[value] for value in values), np.float64, len(values))
    return Column(name, np.isnan(days), days)


def _require_categorical(
    name: str,
    values: Sequence[str],
    origins: RowOrigins,
    unparsed: list[str],
    numbers: list[str],
    categorical_option: str,
) -> None:
    """Reject dates or numbers in an unconfigured format, and columns that mix strings with numbers."""
    cell = _describe_cell(unparsed[0], values, origins)
    if hint := _suggest_format(name, unparsed, numbers):
        raise DataError(f"column '{name}' holds {cell}: {hint}; {categorical_option} treats the column as categorical")
    if len(unparsed) > len(numbers) > 0:
        cell = _describe_cell(numbers[0], values, origins)
        raise DataError(
            f"column '{name}' holds strings, but {cell} is a number; {categorical_option} treats the column as categorical"
        )
    if numbers:
        raise DataError(
            f"column '{name}' holds numbers, but {cell} is not numeric: correct it, or set na_values={unparsed[0][:60]} if it means a "
            f"missing value; {categorical_option} treats the column as categorical"
        )


def _suggest_format(name: str, unparsed: Sequence[str], numbers: Sequence[str]) -> str:
    """Suggest the option that would parse the strings, if all look like dates or localized numbers; else return ""."""
    if not numbers and all(_DATE.fullmatch(text) for text in unparsed):
        return f"parse_dates={name} converts dates to days, drop={name} excludes them"
    if not all(_LOCALIZED_NUMBER.fullmatch(text) for text in unparsed):
        return ""
    decimals, groups, mark = set(), set(), ""
    for text in [*unparsed, *filter(_LOCALIZED_NUMBER.fullmatch, numbers)]:
        marks = re.sub(r"[-+\d]", "", text)
        if len(set(marks)) > 1:
            groups.add(marks[0])
            decimals.add(marks[-1])
        elif len(marks) > 1 or marks not in ".,":
            groups.add(marks[0])
        elif re.fullmatch(r"[-+]?\d{1,3}\D\d{3}", text):
            mark = mark or marks
        else:
            decimals.add(marks)
    if decimals and mark:
        groups |= {mark} - decimals
    if len(decimals) > 1 or len(groups) > 1 or decimals & groups:
        return "its numbers use inconsistent separators; use one format"
    if not decimals | groups:
        return f"set thousands={mark} if '{unparsed[0]}' is an integer, decimal={mark} if it is a fraction"
    options = [f"decimal={mark}" for mark in decimals] + [
        f"thousands={repr(' ') if mark.isspace() else mark}" for mark in groups
    ]
    return "set " + " and ".join(options)


def _describe_cell(value: str, values: Sequence[str], origins: RowOrigins) -> str:
    return f"'{value[:60]}' ({origins[list(values).index(value)]})"
