"""Column type inference and cell parsing: numbers, categories, dates and missing values.

A column is numeric if all its values are numbers or all are dates, and categorical if none is. A mixed column is
rejected, and the error shows the odd cell. Cells that the options do not parse go to
:mod:`hansa.data.readers.detection`, one file at a time, so each party's file may have its own format.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import repeat
from operator import contains
from typing import Final, final

import numpy as np
import numpy.typing as npt

from hansa.data.conversion import find_case_collision
from hansa.data.readers.cells.typed import DateCells, DictionaryCells, NumberCells, match_cells, take_cells
from hansa.data.readers.detection import categories as spellings
from hansa.data.readers.detection.dates import infer_order
from hansa.data.readers.detection.evidence import ColumnFormat, split_by_file
from hansa.data.readers.detection.numbers import DECIMAL_MARKS, find_period_grouped, split_quantity
from hansa.data.readers.detection.record import require_same_units
from hansa.data.readers.detection.values import UNAMBIGUOUS, Cells, Reading, detect_dates, detect_numbers
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.value_format import BLANKS, MISSING, NUMERIC_MISSING, ValueFormat
from hansa.errors import DataError

Floats = npt.NDArray[np.float64]

MAX_CATEGORIES: Final = 1000
FEW_CATEGORIES: Final = 20
"""Up to this many distinct values are accepted as categories even if every row has a different one."""

_LEADING_ZERO: Final = re.compile(r"\n0[0-9]{2}")
_SAMPLE_ROWS: Final = 1000


@final
@dataclass(frozen=True, slots=True)
class Column:
    """A parsed column.

    Args:
        name: the column's name.
        absent: the missing-value mask, shape (n,).
        numbers: numeric values with NaN for missing ones, shape (n,); None for a categorical column.
        strings: categorical values, with numbers in canonical form; empty for a numeric column.
        formats: the detected format in each file; empty for plain numbers and categories.
    """

    name: str
    absent: npt.NDArray[np.bool_]
    numbers: Floats | None = None
    strings: Sequence[str] = ()
    formats: tuple[ColumnFormat, ...] = ()

    @property
    def is_date(self) -> bool:
        """Whether the numbers are days since 1970-01-01."""
        return any(column_format.dates for column_format in self.formats)

    def select(self, rows: npt.NDArray[np.intp]) -> Column:
        """Select rows by their sorted indices."""
        if len(rows) == len(self.absent):
            return self
        numbers = None if self.numbers is None else self.numbers[rows]
        texts = take_cells(self.strings, rows) if self.strings else ()
        return Column(name=self.name, absent=self.absent[rows], numbers=numbers, strings=texts, formats=self.formats)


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
    source = _Source(name=name, values=values, origins=origins, format=value_format, option=categorical_option)
    if categories and name not in value_format.parse_dates:
        return _read_categories(source, _index_cells(source), is_declared=True)

    column = _read_typed(name, values, value_format) or _read_plain(source)
    if column is not None and not _may_be_grouped(source, column):
        _warn_of_rounded_codes(source, column)
        return column

    cells = _index_cells(source)
    if _are_colliding_codes(source, cells):
        return _read_categories(source, cells, is_declared=True)

    has_many = len(cells.encoded.distinct) > FEW_CATEGORIES and not source.is_screened
    readings = [_read_file(source, texts, file, has_many) for file, texts in enumerate(cells.by_file)]
    if None not in readings:
        return _merge_readings(source, cells, list(filter(None, readings)))

    _require_categorical(source, cells, readings)
    if has_many and len(distinct := cells.encoded.distinct) <= min(MAX_CATEGORIES, len(values) // 2):
        _warn_of_unparsed_values(source, distinct)

    return _read_categories(source, cells, is_declared=False)


@final
@dataclass(frozen=True, slots=True)
class _Source:
    """The arguments of :func:`read`."""

    name: str
    values: Sequence[str]
    origins: RowOrigins
    format: ValueFormat
    option: str

    @property
    def remedy(self) -> str:
        return f"; {self.option} treats the column as categorical" if self.option else ""

    @property
    def is_screened(self) -> bool:
        """Whether DP applies, so that no rule may depend on a single cell's presence."""
        return any(layout.is_screened for layout in self.format.evidence.layouts)

    def locate(self, text: str, file: int | None = None) -> str:
        start = 0 if file is None else split_by_file(self.origins)[file].start
        row = start + int(match_cells(self.values, frozenset([text]))[start:].argmax())
        return f"'{text[:60]}' ({self.origins[row]})"


@final
@dataclass(frozen=True, slots=True)
class _IndexedCells:
    """A dictionary-encoded column, with each file's rows and its distinct cells that are not missing."""

    encoded: DictionaryCells
    rows: list[slice]
    by_file: list[list[str]]
    codes_by_file: list[list[int]]


def _index_cells(source: _Source) -> _IndexedCells:
    encoded = DictionaryCells.encode(source.values)
    rows = split_by_file(source.origins)
    missing = source.format.missing_markers(source.name)
    distinct = encoded.distinct
    used = [range(len(distinct))] if len(rows) == 1 else [np.unique(encoded.codes[part]).tolist() for part in rows]
    codes = [[code for code in part if distinct[code] not in missing] for part in used]

    return _IndexedCells(encoded, rows, [[distinct[code] for code in part] for part in codes], codes)


def _read_plain(source: _Source) -> Column | None:
    """Read a column of plain numbers without hashing its cells, or return None."""
    value_format = source.format
    values = source.values
    if value_format != ValueFormat(na_values=value_format.na_values) or isinstance(values, DictionaryCells):
        return None

    floats = _parse_plain_numbers(values, value_format.missing_markers(source.name))
    if floats is None or _LEADING_ZERO.search("\n" + "\n".join(values)):
        return None
    return _mask_missing_codes(source, floats)


def _mask_missing_codes(source: _Source, floats: Floats, formats: tuple[ColumnFormat, ...] = ()) -> Column:
    absent = np.isnan(floats)
    if not any(column_format.dates for column_format in formats):
        for text in source.format.missing_markers(source.name) - MISSING:  # a code such as -9 may be written as -9.0
            with suppress(ValueError):
                absent |= floats == source.format.parse_number(text)

    floats[absent] = np.nan
    return Column(source.name, absent, floats, formats=formats)


def _may_be_grouped(source: _Source, column: Column) -> bool:
    """Return whether the periods of a column of plain numbers, such as 21.500, may be thousands separators."""
    is_typed = isinstance(source.values, NumberCells) and not source.values.is_text
    if column.numbers is None or column.is_date or is_typed or "," not in source.format.decimal_marks:
        return False

    evidence = source.format.evidence
    for file, rows in enumerate(split_by_file(source.origins)):
        if not evidence.may_have_decimal_commas(file):
            continue
        numbers = column.numbers[rows][~column.absent[rows]]
        if len(numbers) and np.abs(numbers).max() < 1000 and (numbers == numbers.round(3)).all():
            head = source.values[rows.start : min(rows.stop, rows.start + _SAMPLE_ROWS)]
            if find_period_grouped(head) or ((numbers % 1).any() and not any("." in text[1:] for text in head)):
                return True

    return False


def _warn_of_rounded_codes(source: _Source, column: Column) -> None:
    """Warn of scientific notation in a column of numbers that all have the same twelve or more digits."""
    if column.numbers is None or not column.numbers[int(column.absent.argmin())] >= 1e11:
        return

    numbers = column.numbers[~column.absent]
    has_one_length = np.isfinite(numbers.max()) and len(f"{numbers.min():.0f}") == len(f"{numbers.max():.0f}")
    if (
        has_one_length
        and (numbers % 1e6 == 0).any()
        and (code := next(filter(spellings.is_rounded_code, source.values), ""))
    ):
        warnings.warn(
            f"column '{source.name}' holds {source.locate(code)}; if it is a code, a spreadsheet has rounded it, so "
            "export the column again as text",
            stacklevel=2,
        )


def _are_colliding_codes(source: _Source, cells: _IndexedCells) -> bool:
    """Return whether a column of digits holds codes, such as 042 and 0042, that are equal as numbers."""
    if source.is_screened or source.name in (*source.format.evidence.numeric, *source.format.parse_dates):
        return False

    for texts in cells.by_file:
        codes = [text for text in texts if len(text) > 2]
        if not any(map(spellings.is_zero_padded, codes)) or not are_numbers(texts, source.format.placeholders):
            continue
        if spellings.find_numeric_collision(text for text in codes if text.isdigit()):
            return True

        padded = next((text for text in codes if text.isdigit() and text[0] == "0" and len(text) > 3), "")
        if padded and source.option:
            warnings.warn(
                f"column '{source.name}' is read as numbers, but {source.locate(padded)} looks like a code{source.remedy}",
                stacklevel=2,
            )

    return False


def _read_file(source: _Source, texts: Sequence[str], file: int, has_many: bool) -> Reading | None:
    """Read one file's distinct cells as numbers or dates; return None if they are categories."""
    value_format = source.format
    name = source.name
    evidence = source.format.evidence
    placeholders = value_format.placeholders
    texts = [text for text in texts if text not in placeholders]
    cells = Cells(name, texts, file, evidence, partial(source.locate, file=file), source.remedy, has_many)
    if not texts:
        return Reading({}, ColumnFormat())

    if name in value_format.parse_dates:
        days = _parse_all(value_format.parse_date, texts)
        if len(days) == len(texts):
            return Reading(days, ColumnFormat(dates=UNAMBIGUOUS))
        if value_format.date_format and evidence.recorded is None:
            raise DataError(
                f"column '{name}': {cells.locate(texts[len(days)])} is not a date in the format "
                f"{value_format.date_format}; correct it, or change or remove date_format="
            )

        return detect_dates(cells, is_required=True)

    numbers = _parse_all(value_format.parse_number, texts)
    marks = value_format.decimal_marks
    if len(numbers) == len(texts) and not (len(marks) > 1 and find_period_grouped(texts)):
        bare = [text for text in texts if not text.endswith("%")]
        if 0 < len(bare) < len(texts):
            raise DataError(
                f"column '{name}' holds percentages, but {cells.locate(bare[0])} has no % sign; use one format"
            )
        return Reading(numbers, ColumnFormat(unit="" if bare else "%"))

    if marks and (reading := detect_numbers(cells, marks)):
        return reading
    if len(numbers) == len(texts):
        return Reading(numbers, ColumnFormat())
    if value_format.date_format and len(days := _parse_all(value_format.parse_date, texts)) == len(texts):
        return Reading(days, ColumnFormat(dates=infer_order(value_format.date_format) or UNAMBIGUOUS))
    return detect_dates(cells, is_required=False)


def _parse_all(parse: Callable[[str], float], texts: Iterable[str]) -> dict[str, float]:
    """Parse cells up to the first that fails."""
    values: dict[str, float] = {}
    with suppress(ValueError, OverflowError):
        for text in texts:
            values[text] = parse(text)
    return values


def _merge_readings(source: _Source, cells: _IndexedCells, readings: Sequence[Reading]) -> Column:
    """Combine the files' readings into one numeric column, after checking that they measure the same."""
    name = source.name
    evidence = source.format.evidence
    floats = np.empty(len(source.values))
    lookup = np.full(len(cells.encoded.distinct), np.nan)
    for rows, texts, codes, reading in zip(cells.rows, cells.by_file, cells.codes_by_file, readings, strict=True):
        lookup[codes] = [reading.values.get(text, np.nan) for text in texts]
        floats[rows] = lookup[cells.encoded.codes[rows]]

    used = {file: reading for file, reading in enumerate(readings) if reading.values}
    examples = {bool(reading.format.dates): (next(iter(reading.values)), file) for file, reading in used.items()}
    if len(examples) > 1:
        date = source.locate(*examples[True])
        number = source.locate(*examples[False])
        raise DataError(f"column '{name}' holds dates such as {date}, but {number} is a number; write it as a date")

    if True in examples and evidence.recorded is not None and name not in source.format.parse_dates:
        raise DataError(f"column '{name}' holds the date {source.locate(*examples[True])}, but was numeric in training")

    if len({reading.format.unit for reading in used.values()}) > 1:
        places = {source.origins.files[file].rpartition(",")[0]: reading.format.unit for file, reading in used.items()}
        require_same_units(name, places)

    column = _mask_missing_codes(source, floats, tuple(reading.format for reading in readings))
    unknown = next((text for text in cells.encoded.distinct if text.lower() == "unknown"), "")
    if unknown and name == evidence.target and unknown not in source.format.missing_markers(name):
        labels = np.unique(floats[~column.absent])
        if 0 < len(labels) <= FEW_CATEGORIES and not (labels % 1).any() and not source.is_screened:
            raise DataError(
                f"target '{name}' holds {source.locate(unknown)} among numbered classes; set na_values={unknown} if it "
                "means a missing label, or task=classes if it is a class"
            )

    return column


def _require_categorical(source: _Source, cells: _IndexedCells, readings: Sequence[Reading | None]) -> None:
    """Reject a column that mixes strings with numbers, unless all are truth values."""
    name = source.name
    placeholders = source.format.placeholders
    texts = list(dict.fromkeys(text for part in cells.by_file for text in part if text not in placeholders))
    if all(spellings.parse_boolean(text) is not None for text in texts):
        return

    parsed = {text for reading in readings if reading for text in reading.values}
    is_number = {text: text in parsed or is_numeric_text(text, source.format) for text in texts}
    numbers, strings = ([text for text in texts if is_number[text] == wanted] for wanted in (True, False))
    if len(strings) > len(numbers) > 0:
        raise DataError(f"column '{name}' holds strings, but {source.locate(numbers[0])} is a number{source.remedy}")

    if numbers:
        odd = (strings or numbers)[0]
        raise DataError(
            f"column '{name}' holds numbers, but {source.locate(odd)} is not numeric: correct it, or set "
            f"na_values={odd[:60]} if it means a missing value{source.remedy}"
        )


def _warn_of_unparsed_values(source: _Source, texts: Sequence[str]) -> None:
    example = spellings.find_unparsed_value(texts)
    if example:
        warnings.warn(
            f"column '{source.name}' is read as {len(texts)} categories, but {source.locate(example)} looks like a number "
            f"or date in an unknown format; convert it, or set {source.option} to confirm the categories",
            stacklevel=2,
        )


def is_numeric_text(text: str, value_format: ValueFormat) -> bool:
    """Return whether a cell is a number without a unit, in the options' format or with any separators."""
    if _parse_all(value_format.parse_number, [text]):
        return True
    quantity = split_quantity(text)
    is_bare = quantity is not None and not quantity.unit and not text.startswith("(")
    return is_bare and quantity is not None and any(quantity.parse(mark) is not None for mark in DECIMAL_MARKS)


def _read_categories(source: _Source, cells: _IndexedCells, is_declared: bool) -> Column:
    """Label a column's cells; ``is_declared`` says that it is categorical even where its cells are numbers."""
    value_format = source.format
    name = source.name
    texts = list(dict.fromkeys(text for part in cells.by_file for text in part))

    labels = list[dict[str, str]]()
    canonical = partial(canonicalize, value_format=value_format)
    declared = value_format.evidence.declared.get(name)
    if declared:
        match = build_matcher(declared, value_format)
        blank = BLANKS & value_format.placeholders if name == value_format.evidence.target else frozenset()
        labels = [{text: match(text) or ("" if text in blank else text) for text in texts}] * len(cells.by_file)
    else:
        blank = frozenset(() if is_declared else _find_missing_labels(source, texts))
        rounded = "" if source.is_screened else next(filter(spellings.is_rounded_code, texts), "")
        if rounded:
            raise DataError(
                f"column '{name}' holds {source.locate(rounded)}, a code that a spreadsheet has rounded to scientific "
                "notation; export the column again as text"
            )

        for part in cells.by_file:
            if source.is_screened:
                labels.append({text: canonical(text) if is_declared else text for text in part})
            elif is_declared:
                labels.append(spellings.label_cells(part, canonical))
            else:
                labels.append(spellings.merge_stray_spellings([t for t in part if t not in blank], NUMERIC_MISSING))

        aligned = spellings.align_vocabularies([dict.fromkeys(part.values()) for part in labels])
        labels = [{text: aligned[label] for text, label in part.items()} for part in labels]

    dictionary = {
        label: code for code, label in enumerate(dict.fromkeys(["", *(v for part in labels for v in part.values())]))
    }
    codes = np.empty(len(source.values), np.int32)
    lookup = np.zeros(len(cells.encoded.distinct), np.int32)
    for rows, part, part_codes, part_labels in zip(cells.rows, cells.by_file, cells.codes_by_file, labels, strict=True):
        lookup[part_codes] = [dictionary[part_labels.get(text, "")] for text in part]
        codes[rows] = lookup[cells.encoded.codes[rows]]

    order = tuple(labels[0].get(text, text) for text in cells.encoded.order)
    return Column(name, codes == 0, None, DictionaryCells.of(list(dictionary), codes, order))


def _find_missing_labels(source: _Source, texts: Collection[str]) -> set[str]:
    """Return the placeholders in a text target that mean a missing label, and warn of those that may."""
    placeholders = source.format.placeholders.intersection(texts)
    if source.name != source.format.evidence.target or not placeholders:
        return set()

    others = [text for text in texts if text not in placeholders]
    missing = set() if any("+" in text or "*" in text for text in others) else set(placeholders & BLANKS)
    if all(spellings.parse_boolean(text) is not None for text in others):
        missing |= {text for text in placeholders if text.lower() in ("none", "missing")}

    for text in sorted(placeholders - missing - BLANKS):
        warnings.warn(
            f"target '{source.name}' holds {source.locate(text)}, which is read as a class; set na_values={text} if it "
            "means a missing label, or task=classes to confirm it",
            stacklevel=2,
        )

    return missing


def label_declared(categories: Sequence[str], value_format: ValueFormat) -> tuple[str, ...]:
    """Return a codebook's categories in canonical form. Those that are equal as numbers stay as written."""
    labels = tuple(canonicalize(text, value_format) for text in categories)
    return labels if len(set(labels)) == len(labels) else tuple(categories)


def build_matcher(categories: Sequence[str], value_format: ValueFormat) -> Callable[[str], str | None]:
    """Return a function from a cell to the category of :func:`label_declared` that it means, or None."""
    declared = spellings.DeclaredCategories(label_declared(categories, value_format))
    return lambda text: declared.match(text) or declared.match(canonicalize(text, value_format))


def _read_typed(name: str, values: Sequence[str], value_format: ValueFormat) -> Column | None:
    """Read typed numbers or dates without their text; return None if the options need the text."""
    custom = value_format.missing_markers(name) - MISSING
    if isinstance(values, DateCells) and not any(text[:4].isdigit() and "-" in text for text in custom):
        days = values.to_days()
        return Column(name, np.isnan(days), days, formats=(ColumnFormat(dates=UNAMBIGUOUS),))

    if not isinstance(values, NumberCells) or name in value_format.parse_dates:
        return None

    numbers = values.to_float64()
    absent = values.absent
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


def are_numbers(values: Sequence[str], missing: frozenset[str]) -> bool:
    """Return whether all values that are not missing are plain numbers."""
    return isinstance(values, NumberCells) or _parse_plain_numbers(values, missing) is not None


def canonicalize(text: str, value_format: ValueFormat) -> str:
    """Canonicalize a category, so that equal numbers have the same string. Codes such as 042 keep their zeros.

    >>> canonicalize("1.0", ValueFormat()), canonicalize("2.50", ValueFormat()), canonicalize("1a", ValueFormat())
    ('1', '2.5', '1a')
    """
    if spellings.is_verbatim_code(text):
        return text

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
        return tuple(sorted(distinct, key=lambda text: (text == last, 0.0 if text == last else float(text), text)))
    except ValueError:
        return tuple(sorted(distinct))


def require_categories(name: str, categories: Sequence[str], rows: int, hint: str, categorical_option: str) -> None:
    """Reject implausible categories: case variants of one word, names and free text.

    Args:
        name: the column's name.
        categories: its distinct values.
        rows: the number of rows in the table.
        hint: the hint to show for a high-cardinality column.
        categorical_option: the option that accepts all values as categories, for error messages.

    Raises:
        DataError: two values differ only in case, or the cardinality is too high.
    """
    pair = find_case_collision(categories)
    if pair:
        raise DataError(
            f"column '{name}' holds '{pair[0]}' and '{pair[1]}', which differ only in case; "
            f"use one spelling, or set {categorical_option} if they are distinct categories"
        )
    if len(categories) <= FEW_CATEGORIES or len(categories) <= min(MAX_CATEGORIES, rows // 2):
        return

    raise DataError(
        f"column '{name}' has {len(categories)} distinct values in {rows} rows, such as '{categories[0][:60]}', too many for "
        f"a categorical column: {hint}"
    )
