"""Detection of the order of day, month and year in one file's column of dates.

:func:`detect_dates` splits each cell into its three fields, and lists the *readings*: the column's values under each order
that fits every cell. If two of them differ, as they do for 01/02/2024, the order is taken from the file's other columns, and
else from training. There is no default. The result is a ``Reading`` record: the chosen values, with their format.

The column's order applies only to cells that leave it open. A cell such as 2 Jan 1970 fixes its own, and then has
``DateFields.order`` set. The other terms are those of :mod:`hansa.data.readers.detection.values`.
"""

from __future__ import annotations

import warnings
from collections.abc import Collection, Mapping
from datetime import UTC, datetime, timedelta
from typing import Final

from hansa.data.readers.detection import dates
from hansa.data.readers.detection.dates import DAY_FIRST, MONTH_FIRST, YEAR_FIRST, DateFields
from hansa.data.readers.detection.evidence import ColumnFormat
from hansa.data.readers.detection.values import (
    UNAMBIGUOUS,
    Cells,
    Reading,
    find_disagreement,
    list_readings,
    split_cells,
)
from hansa.errors import DataError

_STRPTIME_PIVOT: Final = 69
"""Two-digit years below this one are 20xx for ``%y``."""
_DIRECTIVES: Final = {DAY_FIRST: "dmy", MONTH_FIRST: "mdy", YEAR_FIRST: "ymd"}
"""The letters of the ``strptime`` directives for each date order."""
_MIN_DATES: Final = 3
"""Fewer distinct dates than this do not make a column with other cells a column of dates."""


def detect_dates(cells: Cells, is_required: bool) -> Reading | None:
    """Return a column's values as dates; None if it does not hold dates and need not.

    Raises:
        DataError: a cell is not a date like the others, or two readings remain.
    """
    dates_by_text = split_cells(cells.texts, dates.split_date)
    if len(dates_by_text) < len(cells.texts):
        are_most_dates = len(dates_by_text) > len(cells.texts) / 2 and len(dates_by_text) >= _MIN_DATES
        if not is_required and not are_most_dates:
            return None
        raise _explain_stray_cell(cells, dates_by_text, is_required)

    readings = list_readings(dates_by_text, (DAY_FIRST, MONTH_FIRST))
    if not readings or _suggests_year_first(dates_by_text.values()):
        readings |= list_readings(dates_by_text, (YEAR_FIRST,))
    if not readings:
        raise _explain_invalid_date(cells, dates_by_text)

    example = find_disagreement(readings)
    if example:
        order = _choose_order(cells, example, readings, dates_by_text[example])
    else:
        order = next(iter(readings))

    doubtful = _find_doubtful_year(dates_by_text, order)
    if doubtful:
        warnings.warn(
            f"column '{cells.name}' has two-digit years; {cells.locate(doubtful)} is read as {_format_days(readings[order][doubtful])}, "
            "as in Excel. Write four-digit years, or set date_format= with %y for years up to 2068",
            stacklevel=2,
        )

    # The order is recorded only if it made a difference.
    is_decided = bool(example) or len(readings) == 1
    return Reading(readings[order], ColumnFormat(dates=order if is_decided else UNAMBIGUOUS))


def _explain_stray_cell(cells: Cells, dates_by_text: Mapping[str, DateFields], is_required: bool) -> DataError:
    """Return the error for a column of dates in which a cell does not look like one."""
    odd = next(text for text in cells.texts if text not in dates_by_text)
    serial = " (a serial number's epoch depends on the program, so export dates as text)" if odd.isdigit() else ""
    remedy = "" if is_required else cells.remedy
    return DataError(
        f"column '{cells.name}': {cells.locate(odd)} is not a date{serial}; correct it, or set na_values= if it "
        f"means a missing value, or date_format=, such as %d/%m/%Y{remedy}"
    )


def _explain_invalid_date(cells: Cells, dates_by_text: Mapping[str, DateFields]) -> DataError:
    """Return the error for a column that no date order fits. It quotes a cell that contradicts the best one."""

    def count_valid(order: str) -> int:
        return sum(date.parse(order) is not None for date in dates_by_text.values())

    best = max(_DIRECTIVES, key=count_valid)
    odd = next(text for text, date in dates_by_text.items() if date.parse(best) is None)
    expected = "date" if _fixes_own_order(dates_by_text[odd]) else f"{best} date"
    return cells.reject(odd, f"it is not a valid {expected}; correct it")


def _fixes_own_order(date: DateFields) -> bool:
    """Return whether a cell's spelling fixes its order, so that the column's order does not apply to it."""
    return bool(date.order)


def _find_doubtful_year(dates_by_text: Mapping[str, DateFields], order: str) -> str:
    """Return a cell whose two-digit year Excel and ``strptime`` place in different centuries, or an empty string."""
    for text, date in dates_by_text.items():
        year = date.get_year(order)
        if len(year) == 2 and dates.CENTURY_PIVOT <= int(year) < _STRPTIME_PIVOT:
            return text
    return ""


def _choose_order(cells: Cells, example: str, readings: Mapping[str, Mapping[str, float]], date: DateFields) -> str:
    """Choose the date order of a column whose cell ``example``, such as 01/02/2024, has several readings.

    Raises:
        DataError: neither the file's other columns nor the training data decide it.
    """
    # The other columns only ever prove day-first or month-first, so they cannot rule out year-first. In a screened file,
    # which is read under DP, one of their cells must not decide how the other rows are read.
    other_columns_orders = cells.evidence.find_conventions(cells.file) & readings.keys()
    other_columns_agree = len(other_columns_orders) == 1
    may_be_year_first = YEAR_FIRST in readings
    if other_columns_agree and not may_be_year_first and not cells.evidence.get_layout(cells.file).is_screened:
        return next(iter(other_columns_orders))
    if cells.recorded.dates in readings:
        return cells.recorded.dates

    # Nothing decides it, so the error offers each reading with the date_format that selects it.
    separator = next(mark for mark in example if mark in "-/.")
    year_directive = "Y" if len(date.fields[2]) == 4 else "y"
    choices = []
    for order, values in readings.items():
        directives = _DIRECTIVES[order].replace("y", year_directive)
        date_format = separator.join(f"%{letter}" for letter in directives)
        choices.append(f"{_format_days(values[example])} ({order}: set date_format={date_format})")
    raise cells.reject(example, f"it is ambiguous, either {' or '.join(choices)}")


def _suggests_year_first(column: Collection[DateFields]) -> bool:
    """Return whether, as in 24/01/31, the last field varies like a day and the first like a year.

    A column usually has more distinct days than years. As a heuristic, the last field must take over twice as many values as
    the first, plus a margin of two, so that a few cells do not suggest it by chance.
    """
    first_fields = {date.fields[0] for date in column if not date.order}
    last_fields = {date.fields[2] for date in column if not date.order}
    return len(last_fields) > 2 * len(first_fields) + 2


def _format_days(days: float) -> str:
    """Write a number of days since 1970-01-01 as a date such as "1 February 2024"."""
    moment = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(days=days)
    return f"{moment.day} {moment:%B %Y}"
