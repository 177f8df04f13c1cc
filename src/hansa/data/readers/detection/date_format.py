"""Detection of the order of day, month and year in one file's column of dates.

:func:`detect_dates` lists the *readings*: the values under each order that fits every cell. If two of them differ, as
they do for 01/02/2024, the order is taken from the file's other columns, and else from training. There is no default.
The terms are those of :mod:`hansa.data.readers.detection.values`.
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


def detect_dates(cells: Cells, is_required: bool) -> Reading | None:
    """Read a column as dates; return None if it does not hold dates and need not.

    Raises:
        DataError: a cell is not a date like the others, or two readings remain.
    """
    fields = split_cells(cells.texts, dates.split_date)
    if len(fields) < len(cells.texts):
        are_most_dates = len(fields) > max(len(cells.texts) / 2, 2)
        if not is_required and not are_most_dates:
            return None
        raise _explain_stray_cell(cells, fields, is_required)

    readings = list_readings(fields, (DAY_FIRST, MONTH_FIRST))
    if not readings or _suggests_year_first(fields.values()):
        readings |= list_readings(fields, (YEAR_FIRST,))
    if not readings:
        raise _explain_invalid_date(cells, fields)

    example = find_disagreement(readings)
    if example:
        order = _choose_order(cells, example, readings, fields[example])
    else:
        order = next(iter(readings))

    doubtful = _find_doubtful_year(fields, order)
    if doubtful:
        warnings.warn(
            f"column '{cells.name}' has two-digit years; {cells.locate(doubtful)} is read as {_format_days(readings[order][doubtful])}, "
            "as in Excel. Write four-digit years, or set date_format= with %y for years up to 2068",
            stacklevel=2,
        )

    # The order is recorded only if it made a difference.
    is_decided = bool(example) or len(readings) == 1
    return Reading(readings[order], ColumnFormat(dates=order if is_decided else UNAMBIGUOUS))


def _explain_stray_cell(cells: Cells, fields: Mapping[str, DateFields], is_required: bool) -> DataError:
    """Return the error for a column of dates in which a cell does not look like one."""
    odd = next(text for text in cells.texts if text not in fields)
    serial = " (a serial number's epoch depends on the program, so export dates as text)" if odd.isdigit() else ""
    remedy = "" if is_required else cells.remedy
    return DataError(
        f"column '{cells.name}': {cells.locate(odd)} is not a date{serial}; correct it, or set na_values= if it "
        f"means a missing value, or date_format=, such as %d/%m/%Y{remedy}"
    )


def _explain_invalid_date(cells: Cells, fields: Mapping[str, DateFields]) -> DataError:
    """Return the error for a column that no date order fits. It quotes a cell that contradicts the best one."""

    def count_valid(order: str) -> int:
        return sum(date.parse(order) is not None for date in fields.values())

    best = max(_DIRECTIVES, key=count_valid)
    odd = next(text for text, date in fields.items() if date.parse(best) is None)
    expected = "date" if fields[odd].order else f"{best} date"
    return cells.reject(odd, f"it is not a valid {expected}; correct it")


def _find_doubtful_year(fields: Mapping[str, DateFields], order: str) -> str:
    """Return a cell whose two-digit year Excel and ``strptime`` place in different centuries, or an empty string."""
    for text, date in fields.items():
        year = date.get_year(order)
        if len(year) == 2 and dates.CENTURY_PIVOT <= int(year) < _STRPTIME_PIVOT:
            return text
    return ""


def _choose_order(cells: Cells, example: str, readings: Mapping[str, Mapping[str, float]], date: DateFields) -> str:
    """Choose the date order of a column whose cell ``example``, such as 01/02/2024, has several readings.

    Raises:
        DataError: neither the file's other columns nor the training data decide it.
    """
    other_columns_orders = cells.evidence.find_conventions(cells.file) & readings.keys()
    if (
        len(other_columns_orders) == 1
        and YEAR_FIRST not in readings
        and not cells.evidence.get_layout(cells.file).is_screened
    ):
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


def _suggests_year_first(fields: Collection[DateFields]) -> bool:
    """Return whether, as in 24/01/31, the last field varies like a day and the first like a year."""
    firsts = {date.fields[0] for date in fields if not date.order}
    lasts = {date.fields[2] for date in fields if not date.order}
    return len(lasts) > 2 * len(firsts) + 2


def _format_days(days: float) -> str:
    """Write a number of days since 1970-01-01 as a date such as "1 February 2024"."""
    moment = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(days=days)
    return f"{moment.day} {moment:%B %Y}"
