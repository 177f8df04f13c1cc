"""Detection of the order of day, month and year in one file's column of dates.

:func:`detect_dates` splits each cell into its three fields, and lists the *readings*: the column's values under each order
that fits every cell. If two of them differ, as they do for 01/02/2024, the order is taken from the file's other columns, and
else from training. There is no default. The result is a ``Reading`` record: the chosen values, with their format.

The column's order applies only to cells that leave it open. A cell such as 2 Jan 1970 fixes its own, and then has
``DateFields.is_ordered`` set. The other terms are those of :mod:`hansa.data.readers.detection.values`.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Final

from hansa.data.readers.detection import dates
from hansa.data.readers.detection.dates import DAY_FIRST, MONTH_FIRST, DateFields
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

_DIRECTIVES: Final = {DAY_FIRST: "dmY", MONTH_FIRST: "mdY"}
"""The letters of the ``strptime`` directives for each date order."""
_MIN_DATES: Final = 3
"""Fewer distinct dates than this do not make a column with other cells a column of dates."""


def detect_dates(cells: Cells, is_required: bool) -> Reading | None:
    """Return a column's values as dates; None if it does not hold dates and need not.

    Raises:
        DataError: a cell is not a date like the others, a year has two digits, or two readings remain.
    """
    dates_by_text = split_cells(cells.texts, dates.split_date)
    if len(dates_by_text) < len(cells.texts):
        are_most_dates = len(dates_by_text) > len(cells.texts) / 2 and len(dates_by_text) >= _MIN_DATES
        if not is_required and not are_most_dates:
            return None
        raise _explain_stray_cell(cells, dates_by_text, is_required)

    without_century = next((text for text, date in dates_by_text.items() if not date.has_century), "")
    if without_century:
        raise cells.reject(
            without_century,
            "its year has two digits, so its century is unknown; write four-digit years, or, if all lie from 1969 to "
            "2068, set date_format= with %y, such as %d/%m/%y or %m/%d/%y",
        )

    readings = list_readings(dates_by_text, (DAY_FIRST, MONTH_FIRST))
    if not readings:
        raise _explain_invalid_date(cells, dates_by_text)

    example = find_disagreement(readings)
    if example:
        order = _choose_order(cells, example, readings)
    else:
        order = next(iter(readings))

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
    expected = "date" if dates_by_text[odd].is_ordered else f"{best} date"
    return cells.reject(odd, f"it is not a valid {expected}; correct it")


def _choose_order(cells: Cells, example: str, readings: Mapping[str, Mapping[str, float]]) -> str:
    """Choose the date order of a column whose cell ``example``, such as 01/02/2024, has several readings.

    Raises:
        DataError: neither the file's other columns nor the training data decide it.
    """
    # In a screened file, which is read under DP, one cell of another column must not decide how the other rows are read.
    other_columns_orders = cells.evidence.find_conventions(cells.file) & readings.keys()
    other_columns_agree = len(other_columns_orders) == 1
    if other_columns_agree and not cells.evidence.get_layout(cells.file).is_screened:
        return next(iter(other_columns_orders))
    if cells.recorded.dates in readings:
        return cells.recorded.dates

    # Nothing decides it, so the error offers each reading with the date_format that selects it.
    separator = next(mark for mark in example if mark in "-/.")
    choices = []
    for order, values in readings.items():
        date_format = separator.join(f"%{letter}" for letter in _DIRECTIVES[order])
        choices.append(f"{_format_days(values[example])} ({order}: set date_format={date_format})")
    raise cells.reject(example, f"it is ambiguous, either {' or '.join(choices)}")


def _format_days(days: float) -> str:
    """Write a number of days since 1970-01-01 as a date such as "1 February 2024"."""
    moment = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(days=days)
    return f"{moment.day} {moment:%B %Y}"
