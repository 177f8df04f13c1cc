"""Column type inference and cell parsing: numbers, categories, dates and missing values.

A column is numeric if all its values are numbers or all are dates, and categorical if none is. A mixed column is
rejected, and the error shows the odd cell. Cells that the options do not parse go to
:mod:`hansa.data.readers.detection`, one file at a time, so each party's file may have its own format.

:func:`read` tries the cheapest way first:

1. Typed labels are categories. Typed or plain numbers are converted directly (:func:`_read_typed`, :func:`_read_plain`).
2. The common spellings of dates, decimal commas and placeholders are parsed with NumPy (:func:`_read_in_bulk`). This gives
   what the next step would, and leaves every doubt and every error to it.
3. Otherwise the column is dictionary-encoded, and only each file's distinct cells are parsed. A file's *reading* maps
   those cells to numbers or dates. If every file has one, the column is numeric (:func:`_merge_readings`).
4. Otherwise the column is categorical; see :mod:`hansa.data.readers.categorical_columns`.

A *missing marker* is a cell that is missing in any column, such as ``NA``. A *placeholder*, such as ``-``, is missing in a
numeric column, but may be a category. A table is *screened* if DP applies to it; rules that let one cell change how the
others are read are then switched off.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import numpy as np
import numpy.typing as npt

from hansa.data.readers import bulk_dates, bulk_numbers
from hansa.data.readers.categorical_columns import (
    FEW_CATEGORIES,
    MAX_CATEGORIES,
    find_rounded_code,
    read_categories,
)
from hansa.data.readers.cells.typed import DateCells, DictionaryCells, DurationCells, NumberCells, are_labels
from hansa.data.readers.column_source import Column, ColumnSource, Floats, IndexedCells, index_cells
from hansa.data.readers.detection import categories as spellings
from hansa.data.readers.detection.date_format import detect_dates
from hansa.data.readers.detection.dates import infer_order
from hansa.data.readers.detection.durations import parse_hours
from hansa.data.readers.detection.evidence import HOURS, ColumnFormat, split_by_file
from hansa.data.readers.detection.number_format import detect_numbers
from hansa.data.readers.detection.numbers import DECIMAL_MARKS, find_period_grouped, split_quantity
from hansa.data.readers.detection.record import require_same_units
from hansa.data.readers.detection.values import UNAMBIGUOUS, Cells, Reading
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.value_format import MISSING, ValueFormat
from hansa.errors import DataError

_MIN_BULK_ROWS: Final = 1000
"""The general parsers read a shorter column in less time than it takes to import PyArrow's kernels."""
_LEADING_ZERO: Final = re.compile(r"\n0[0-9]{2}")
"""Finds a cell such as 042 in a column that is joined by newlines."""
_PROBED_ROWS: Final = 16
_SAMPLE_ROWS: Final = 1000
_MIN_LONG_CODE: Final = 1e11
"""The smallest number with twelve digits, from which a spreadsheet shows numbers in scientific notation."""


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
    source = ColumnSource(
        name=name, values=values, origins=origins, format=value_format, categorical_option=categorical_option
    )
    if (categories or are_labels(values)) and name not in value_format.date_columns:
        return read_categories(source, index_cells(source), is_declared=True)

    # Most columns hold plain numbers, which need neither a dictionary nor detection.
    column = _read_typed(name, values, value_format) or _read_plain(source)
    if column is not None and not _may_be_grouped(source, column):
        _warn_of_rounded_codes(source, column)
        return column

    column = _read_in_bulk(source)
    if column is not None:
        return column

    cells = index_cells(source)
    if _are_colliding_codes(source, cells):
        return read_categories(source, cells, is_declared=True)

    # The column is numeric if every file has a reading as numbers or dates.
    distinct = cells.encoded.distinct
    has_many = len(distinct) > FEW_CATEGORIES and not source.is_screened  # too many to be obvious categories
    readings = [_read_file(source, texts, file, has_many) for file, texts in enumerate(cells.by_file)]
    numeric_readings = [reading for reading in readings if reading is not None]
    if len(numeric_readings) == len(readings):
        return _merge_readings(source, cells, numeric_readings)

    _require_categorical(source, cells, numeric_readings)

    # With more categories than this, the encoder rejects the column, and a warning would be redundant.
    max_categories = min(MAX_CATEGORIES, len(values) // 2)
    if has_many and len(distinct) <= max_categories:
        _warn_of_unparsed_values(source, distinct)
    return read_categories(source, cells, is_declared=False)


def _read_plain(source: ColumnSource) -> Column | None:
    """Read a column of plain numbers without hashing its cells, or return None."""
    value_format = source.format
    values = source.values
    is_default_format = value_format == ValueFormat(na_values=value_format.na_values)
    if not is_default_format or isinstance(values, DictionaryCells):
        return None

    # Most text fails in its first cells, which are cheaper to try than a whole chunk.
    markers = value_format.missing_markers(source.name)
    if not are_numbers(values[:_PROBED_ROWS], markers):
        return None

    # A number with a leading zero may be a code, which only the slower path can tell.
    texts = list(values)
    floats = _parse_plain_numbers(texts, markers)
    if floats is None or _LEADING_ZERO.search("\n" + "\n".join(texts)):
        return None
    return _mask_missing_codes(source, floats)


def _read_in_bulk(source: ColumnSource) -> Column | None:
    """Read a column of commonly spelled dates or numbers without examining each cell, or return None."""
    if len(source.values) < _MIN_BULK_ROWS:
        return None

    dates = bulk_dates.read_dates(source)
    if dates is not None:
        return _mask_missing_codes(source, *dates)

    numbers = bulk_numbers.read_numbers(source)
    if numbers is not None:
        return _mask_missing_codes(source, *numbers)
    return None


def _mask_missing_codes(source: ColumnSource, floats: Floats, formats: tuple[ColumnFormat, ...] = ()) -> Column:
    """Build a numeric column in which the user's missing-value codes are NaN. This modifies ``floats``."""
    absent = np.isnan(floats)
    if not any(column_format.dates or column_format.unit == HOURS for column_format in formats):
        for text in source.format.missing_markers(source.name) - MISSING:  # a code such as -9 may be written as -9.0
            with suppress(ValueError):
                absent |= floats == source.format.parse_number(text)

    floats[absent] = np.nan
    return Column(source.name, absent, floats, formats=formats)


def _may_be_grouped(source: ColumnSource, column: Column) -> bool:
    """Return whether the periods of a column of plain numbers, such as 21.500, may be thousands separators."""
    is_typed = isinstance(source.values, NumberCells) and not source.values.is_text
    if column.numbers is None or column.formats or is_typed or "," not in source.format.decimal_marks:
        return False

    evidence = source.format.evidence
    for file, rows in enumerate(split_by_file(source.origins)):
        if not evidence.may_have_decimal_commas(file):
            continue

        # Grouped integers that were misread as decimals are below 1000, and have at most three decimal places.
        numbers = column.numbers[rows][~column.absent[rows]]
        fits_grouping = len(numbers) and np.abs(numbers).max() < 1000 and (numbers == numbers.round(3)).all()
        if not fits_grouping:
            continue

        head = source.values[rows.start : min(rows.stop, rows.start + _SAMPLE_ROWS)]
        if find_period_grouped(head):
            return True

        # If the periods only appear after the sample, the sample cannot rule grouping out.
        has_periods_in_sample = any("." in text[1:] for text in head)
        if not has_periods_in_sample and (numbers % 1).any():
            return True

    return False


def _warn_of_rounded_codes(source: ColumnSource, column: Column) -> None:
    """Warn of scientific notation in a column of numbers that all have the same twelve or more digits."""
    if column.numbers is None:
        return

    first_number = column.numbers[int(column.absent.argmin())]
    is_long = first_number >= _MIN_LONG_CODE  # false for NaN
    if not is_long:
        return

    numbers = column.numbers[~column.absent]
    has_one_length = np.isfinite(numbers.max()) and len(f"{numbers.min():.0f}") == len(f"{numbers.max():.0f}")
    if not has_one_length or not (numbers % 1e6 == 0).any():  # rounding leaves at least six trailing zeros
        return

    code = find_rounded_code(source.values)
    if code:
        warnings.warn(
            f"column '{source.name}' holds {source.locate(code)}; if it is a code, a spreadsheet has rounded it, so "
            "export the column again as text",
            stacklevel=2,
        )


def _are_colliding_codes(source: ColumnSource, cells: IndexedCells) -> bool:
    """Return whether a column of digits holds codes, such as 042 and 0042, that are equal as numbers.

    If a file has zero-padded codes that do not collide, the column stays numeric, and this warns of it.
    """
    if source.is_screened or source.name in source.format.evidence.numeric or source.name in source.format.date_columns:
        return False

    for texts in cells.by_file:
        codes = [text for text in texts if len(text) > 2]
        if not any(map(spellings.is_zero_padded, codes)) or not are_numbers(texts, source.format.placeholders):
            continue
        if spellings.find_numeric_collision(text for text in codes if text.isdigit()):
            return True

        padded_codes = (text for text in codes if text.isdigit() and text[0] == "0" and len(text) > 3)
        example = next(padded_codes, "")
        if example and source.categorical_option:
            warnings.warn(
                f"column '{source.name}' is read as numbers, but {source.locate(example)} looks like a code{source.remedy}",
                stacklevel=2,
            )

    return False


def _read_file(source: ColumnSource, texts: Sequence[str], file: int, has_many: bool) -> Reading | None:
    """Read one file's distinct cells as numbers or dates; return None if they are categories.

    ``has_many`` says that the column has too many distinct cells to be presumed categorical.
    """
    placeholders = source.format.placeholders
    texts = [text for text in texts if text not in placeholders]
    if not texts:
        return Reading({}, ColumnFormat())

    cells = Cells(
        name=source.name,
        texts=texts,
        file=file,
        evidence=source.format.evidence,
        locate=partial(source.locate, file=file),
        remedy=source.remedy,
        has_many=has_many,
    )
    if source.name in source.format.date_columns:
        return _read_declared_dates(cells, source.format)
    return _read_numbers(cells, source.format) or _read_undeclared_dates(cells, source.format)


def _read_declared_dates(cells: Cells, value_format: ValueFormat) -> Reading | None:
    """Read a column of ``parse_dates`` in the options' format, or else in a detected one."""
    days = _parse_all(value_format.parse_date, cells.texts)
    if len(days) == len(cells.texts):
        return Reading(days, ColumnFormat(dates=UNAMBIGUOUS))

    # New rows need not use the date format of the training data.
    is_training = cells.evidence.recorded is None
    if value_format.date_format and is_training:
        first_invalid = cells.texts[len(days)]
        raise DataError(
            f"column '{cells.name}': {cells.locate(first_invalid)} is not a date in the format "
            f"{value_format.date_format}; correct it, or change or remove date_format="
        )

    return detect_dates(cells, is_required=True)


def _read_numbers(cells: Cells, value_format: ValueFormat) -> Reading | None:
    """Read cells as numbers in the options' format, or else in a detected one; return None if they are not numbers."""
    texts = cells.texts
    marks = value_format.decimal_marks
    numbers = _parse_all(value_format.parse_number, texts)
    are_all_parsed = len(numbers) == len(texts)

    is_ambiguous = are_all_parsed and len(marks) > 1 and find_period_grouped(texts)  # 21.500 may mean 21500
    if are_all_parsed and not is_ambiguous:
        without_percent = [text for text in texts if not text.endswith("%")]
        if 0 < len(without_percent) < len(texts):
            raise DataError(
                f"column '{cells.name}' holds percentages, but {cells.locate(without_percent[0])} has no % sign; "
                "use one format"
            )
        return Reading(numbers, ColumnFormat(unit="" if without_percent else "%"))

    detected = detect_numbers(cells, marks) if marks else None
    if detected is None and are_all_parsed:
        return Reading(numbers, ColumnFormat())
    return detected


def _read_undeclared_dates(cells: Cells, value_format: ValueFormat) -> Reading | None:
    """Read cells as dates in the options' format, or else in a detected one; return None if they are not dates."""
    if value_format.date_format:
        days = _parse_all(value_format.parse_date, cells.texts)
        if len(days) == len(cells.texts):
            order = infer_order(value_format.date_format) or UNAMBIGUOUS
            return Reading(days, ColumnFormat(dates=order))

    return detect_dates(cells, is_required=False)


def _parse_all(parse: Callable[[str], float], texts: Iterable[str]) -> dict[str, float]:
    """Parse cells up to the first that fails."""
    values: dict[str, float] = {}
    with suppress(ValueError, OverflowError):
        for text in texts:
            values[text] = parse(text)
    return values


def _merge_readings(source: ColumnSource, cells: IndexedCells, readings: Sequence[Reading]) -> Column:
    """Combine the files' readings into one numeric column, after checking that they measure the same."""
    # The same cell can mean different numbers in two files, so each file overwrites its entries of ``value_by_code``.
    floats = np.empty(len(source.values))
    value_by_code = np.full(len(cells.encoded.distinct), np.nan)
    for rows, texts, codes, reading in zip(cells.rows, cells.by_file, cells.codes_by_file, readings, strict=True):
        value_by_code[codes] = [reading.values.get(text, np.nan) for text in texts]
        floats[rows] = value_by_code[cells.encoded.codes[rows]]
        if reading.format.unit == "%" and source.format.evidence.reads_fractions:
            floats[rows] /= 100

    _require_same_quantity(source, readings)
    column = _mask_missing_codes(source, floats, tuple(reading.format for reading in readings))
    _reject_unknown_among_classes(source, cells.encoded.distinct, floats, column.absent)
    return column


def _require_same_quantity(source: ColumnSource, readings: Sequence[Reading]) -> None:
    """Require that all files hold dates or all hold numbers, as in training, and that they state the same unit."""
    name = source.name
    nonempty = {file: reading for file, reading in enumerate(readings) if reading.values}
    date_files = [file for file, reading in nonempty.items() if reading.format.dates]
    number_files = [file for file, reading in nonempty.items() if not reading.format.dates]

    def quote_example(files: Sequence[int]) -> str:
        first_cell = next(iter(readings[files[-1]].values))
        return source.locate(first_cell, files[-1])

    if date_files and number_files:
        date = quote_example(date_files)
        number = quote_example(number_files)
        raise DataError(f"column '{name}' holds dates such as {date}, but {number} is a number; write it as a date")

    duration_files = [file for file, reading in nonempty.items() if reading.format.unit == HOURS]
    bare_files = [file for file, reading in nonempty.items() if not reading.format.unit]
    if duration_files and bare_files:
        raise DataError(
            f"column '{name}' holds durations such as {quote_example(duration_files)}, but {quote_example(bare_files)} "
            "has no unit; write it as a duration such as 26:30:00, or write both as numbers in one unit"
        )

    is_inference = source.format.evidence.recorded is not None
    if date_files and is_inference and name not in source.format.date_columns:
        raise DataError(f"column '{name}' holds the date {quote_example(date_files)}, but was numeric in training")

    if len({reading.format.unit for reading in nonempty.values()}) > 1:
        file_names = [prefix.rpartition(",")[0] for prefix in source.origins.files]
        require_same_units(name, {file_names[file]: reading.format.unit for file, reading in nonempty.items()})


def _reject_unknown_among_classes(
    source: ColumnSource, texts: Sequence[str], floats: Floats, absent: npt.NDArray[np.bool_]
) -> None:
    """Reject the word "unknown" in a target of numbered classes, where it may be a class or a missing label."""
    name = source.name
    if name != source.format.evidence.target or source.is_screened:
        return

    unknown = next((text for text in texts if text.lower() == "unknown"), "")
    if not unknown or unknown in source.format.missing_markers(name):
        return

    labels = np.unique(floats[~absent])
    are_classes = 0 < len(labels) <= FEW_CATEGORIES and not (labels % 1).any()
    if are_classes:
        raise DataError(
            f"target '{name}' holds {source.locate(unknown)} among numbered classes; set na_values={unknown} if it "
            "means a missing label, or task=classification if it is a class"
        )


def _require_categorical(source: ColumnSource, cells: IndexedCells, numeric_readings: Sequence[Reading]) -> None:
    """Reject a column that mixes strings with numbers, unless all are truth values."""
    name = source.name
    placeholders = source.format.placeholders
    texts = [text for text in cells.list_texts() if text not in placeholders]
    if all(spellings.parse_boolean(text) is not None for text in texts):
        return

    parsed = {text for reading in numeric_readings for text in reading.values}
    numbers = []
    strings = []
    for text in texts:
        if text in parsed or is_numeric_text(text, source.format):
            numbers.append(text)
        else:
            strings.append(text)

    # The error shows a cell of the rarer kind.
    if len(strings) > len(numbers) > 0:
        raise DataError(f"column '{name}' holds strings, but {source.locate(numbers[0])} is a number{source.remedy}")

    if numbers:
        odd_cell = strings[0] if strings else numbers[0]
        raise DataError(
            f"column '{name}' holds numbers, but {source.locate(odd_cell)} is not numeric: correct it, or set "
            f"na_values={odd_cell[:60]} if it means a missing value{source.remedy}"
        )


def _warn_of_unparsed_values(source: ColumnSource, texts: Sequence[str]) -> None:
    """Warn if the categories of a column look like numbers or dates in a format that is not recognized."""
    example = spellings.find_unparsed_value(texts)
    if example:
        warnings.warn(
            f"column '{source.name}' is read as {len(texts)} categories, but {source.locate(example)} looks like a number "
            f"or date in an unknown format; convert it, or set {source.categorical_option} to confirm the categories",
            stacklevel=2,
        )


def is_numeric_text(text: str, value_format: ValueFormat) -> bool:
    """Return whether a cell is a number without a unit, in the options' format or with any separators."""
    if _parse_all(value_format.parse_number, [text]):
        return True

    quantity = split_quantity(text)
    if quantity is None or quantity.unit:
        return False
    return any(quantity.parse(mark) is not None for mark in DECIMAL_MARKS)


def _read_typed(name: str, values: Sequence[str], value_format: ValueFormat) -> Column | None:
    """Read typed numbers, dates or durations without their text; return None if the options need the text."""
    custom_markers = value_format.missing_markers(name) - MISSING
    if isinstance(values, DateCells):
        has_date_marker = any(text[:4].isdigit() and "-" in text for text in custom_markers)
        if has_date_marker:  # such as 9999-12-31, which is matched as text
            return None
        days = values.to_days()
        return Column(name, np.isnan(days), days, formats=(ColumnFormat(dates=UNAMBIGUOUS),))

    if isinstance(values, DurationCells) and name not in value_format.date_columns:
        hours = values.to_hours()
        for text in custom_markers:
            marker = parse_hours(text)  # such as 99:59:59
            if marker is not None:
                hours[hours == marker] = np.nan
        return Column(name, np.isnan(hours), hours, formats=(ColumnFormat(unit=HOURS),))

    if not isinstance(values, NumberCells) or name in value_format.date_columns:
        return None

    numbers = values.to_numbers()
    absent = values.absent

    # Numbers from a text file were parsed with the default separators and missing values, which the options may change.
    if values.is_text and not value_format.keep_default_na and absent.any():
        return None
    if values.is_text and (value_format.decimal != "." or value_format.thousands == "."):
        return None

    if custom_markers:
        numbers = np.asarray(numbers)
        for text in custom_markers:
            with suppress(ValueError):
                absent |= numbers == value_format.parse_number(text)
        numbers = np.where(absent, np.nan, numbers)

    return Column(name, absent, numbers)


def _parse_plain_numbers(values: Sequence[str], missing: frozenset[str]) -> Floats | None:
    """Parse all values with ``float``, or return None. This is the fast path for the common case."""
    try:
        numbers = np.fromiter(map(float, values), np.float64, len(values))
    except ValueError:
        # Some value is not a number. Try again, more slowly, in case it is a missing marker.
        try:
            floats = (np.nan if value in missing else float(value) for value in values)
            numbers = np.fromiter(floats, np.float64, len(values))
        except ValueError:
            return None

    has_underscore = "_" in "".join(values)  # float() reads 1_000 as a number
    return None if has_underscore else numbers


def are_numbers(values: Sequence[str], missing: frozenset[str]) -> bool:
    """Return whether all values that are not missing are plain numbers."""
    return isinstance(values, NumberCells) or _parse_plain_numbers(values, missing) is not None
