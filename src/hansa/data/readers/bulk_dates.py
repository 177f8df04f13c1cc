"""Vectorized parsing of a column of dates that are written in digits, with a year of four digits.

The general parser in :mod:`hansa.data.readers.detection.date_format` takes several regular expressions for each distinct
cell, and nearly all timestamps are distinct. Here a regular expression is only applied to each distinct *shape*, which is
a cell with 0 for each digit, such as ``00.00.0000 00:00``. It gives the positions of the fields in all cells of that shape.

The values and formats are those of the general parser. That parser gets every other column, including those that have an
invalid date, or in which the order of day and month is ambiguous.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

import numpy as np

from hansa.core.tensor import Array
from hansa.data.readers.cells.arrow_strings import (
    encode_dictionary,
)
from hansa.data.readers.cells.byte_strings import to_arrow, view_characters
from hansa.data.readers.cells.typed import ByteCells, DictionaryCells, NumberCells, match_cells, to_byte_strings
from hansa.data.readers.column_source import ColumnSource, Floats
from hansa.data.readers.detection.dates import DAY_FIRST, MONTH_FIRST
from hansa.data.readers.detection.evidence import ColumnFormat, split_by_file
from hansa.data.readers.detection.values import UNAMBIGUOUS

_SPELLING: Final = re.compile(
    # The date, as in 2024-12-31, 31.12.2024 and 12/31/2024.
    r"(?P<first>\d{4}|\d\d?)(?P<separator>[-/.])(?P<middle>\d\d?)(?P=separator)(?P<last>\d{4}|\d\d?)"
    # The time, as in 23:59 and 23:59:59.123.
    r"(?:[ T](?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d)(?:\.(?P<fraction>\d{1,6}))?)?"
    # The half of the day, or the time zone.
    r"(?: (?P<half>AM|PM)|Z|(?P<zone_sign>[-+])(?P<zone_hour>\d\d)(?::?(?P<zone_minute>\d\d))?)?)?",
    re.ASCII,
)
_MAX_SHAPES: Final = 128
_SECONDS_PER_DAY: Final = 86400
_LAST_SECOND: Final = 253402300799
"""The end of the year 9999, after which the general parser has no dates."""


class _Time(NamedTuple):
    """The times of some dates. An array has a single element if their shape lacks that field.

    Args:
        seconds: the seconds since midnight in UTC, which a time zone may take out of that day.
        microseconds: the fraction of the second.
    """

    seconds: Array
    microseconds: Array


def read_dates(source: ColumnSource) -> tuple[Floats, tuple[ColumnFormat, ...]] | None:
    """Return days since 1970-01-01 with NaN for missing cells, and each file's format; None to use the general parser."""
    value_format = source.format
    was_numeric_in_training = (
        value_format.evidence.recorded is not None and source.name not in value_format.date_columns
    )
    if value_format.date_format or was_numeric_in_training or isinstance(source.values, NumberCells):
        return None

    # Dates repeat, so each is parsed once. But several files may each have their own order of day and month.
    cells = source.values
    files = split_by_file(source.origins)
    codes: Array | slice = slice(None)
    if isinstance(cells, DictionaryCells) and len(files) == 1:
        codes = cells.codes
        cells = cells.distinct

    strings = to_byte_strings(cells) if source.may_match(_SPELLING) else None
    if strings is None:
        return None

    days = np.empty(len(strings))
    formats = []
    for rows in files:
        reading = parse_dates(strings[rows], source.numeric_markers)
        if reading is None:
            return None

        days[rows], order = reading
        formats.append(ColumnFormat(dates=order))

    return days[codes], tuple(formats)


def parse_dates(strings: Array, missing: frozenset[str]) -> tuple[Floats, str] | None:
    """Return the days of one file's byte strings and their date order; None unless there are dates, with one reading.

    >>> days, order = parse_dates(np.array([b"2.1.1970 12:00", b"", b"31.12.1969"], "S16"), frozenset([""]))
    >>> days.tolist(), order
    ([1.5, nan, -1.0], 'day-first')
    """
    characters = view_characters(strings)
    digits = characters - ord("0")  # smaller bytes wrap around
    digits *= digits < 10

    # The shapes borrow the memory of the digits, which is large for a long column of timestamps.
    shapes = np.subtract(characters, digits, out=digits)
    distinct_shapes, shape_codes = encode_dictionary(to_arrow(shapes.view(strings.dtype).reshape(-1)))
    np.subtract(characters, shapes, out=digits)
    if len(distinct_shapes) > _MAX_SHAPES:
        return None

    # A marker such as 9999-12-31 has the shape of a date.
    matches = [_SPELLING.fullmatch(shape) for shape in distinct_shapes]
    is_date = np.array([match is not None for match in matches], bool).take(shape_codes)
    for marker in filter(_SPELLING.fullmatch, missing):
        is_date &= strings != marker.encode()

    are_all_dates = is_date.all()
    if not are_all_dates and not match_cells(ByteCells(strings[~is_date]), missing).all():
        return None

    # The dates are parsed shape by shape. Each order stays possible as long as it fits all of them.
    readings: dict[str, Floats] | None = None
    for code, match in enumerate(matches):
        rows = slice(None) if are_all_dates and len(matches) == 1 else np.flatnonzero(is_date & (shape_codes == code))
        shape_digits = digits[rows]
        if match is None or not len(shape_digits):
            continue

        shape_readings = _list_readings(shape_digits, match)
        if readings is None:
            readings = {order: np.full(len(strings), np.nan) for order in shape_readings}

        readings = {order: days for order, days in readings.items() if order in shape_readings}
        for order, days in readings.items():
            days[rows] = shape_readings[order]

    if readings is None or len(readings) != 1:
        return None

    ((order, days),) = readings.items()
    return days, order


def _list_readings(digits: Array, shape: re.Match[str]) -> dict[str, Floats]:
    """Return the days of dates of one shape under each order that fits them all. ``digits`` has one row for each date."""
    is_year_first = len(shape["first"]) == 4
    is_year_last = len(shape["last"]) == 4
    time = _read_time(digits, shape)
    if is_year_first == is_year_last or time is None:
        return {}

    first = _read_field(digits, shape, "first")
    middle = _read_field(digits, shape, "middle")
    last = _read_field(digits, shape, "last")
    if is_year_first:
        candidates = {UNAMBIGUOUS: _count_days(year=first, month=middle, day=last)}
    else:
        candidates = {
            DAY_FIRST: _count_days(year=last, month=middle, day=first),
            MONTH_FIRST: _count_days(year=last, month=first, day=middle),
        }

    readings = {}
    for order, whole_days in candidates.items():
        days = None if whole_days is None else _add_time(whole_days, time)
        if days is not None:
            readings[order] = days
    return readings


def _read_field(digits: Array, shape: re.Match[str], name: str) -> Array:
    """Return the numbers in a group of ``_SPELLING``; a single 0 if the shape lacks that group."""
    if shape[name] is None:
        return np.zeros(1, np.int32)

    start, end = shape.span(name)
    numbers = digits[:, start].astype(np.int32)
    for position in range(start + 1, end):
        numbers *= 10
        numbers += digits[:, position]
    return numbers


def _read_time(digits: Array, shape: re.Match[str]) -> _Time | None:
    """Return the dates' times, or None if one is invalid or unusual, such as 24:00."""
    hour, minute, second, zone_hour, zone_minute = (
        _read_field(digits, shape, name) for name in ("hour", "minute", "second", "zone_hour", "zone_minute")
    )
    if max(hour.max(), zone_hour.max()) >= 24 or max(minute.max(), second.max(), zone_minute.max()) >= 60:
        return None

    if shape["half"]:
        hour %= 12
    if shape["half"] == "PM":
        hour += 12

    zone_sign = -1 if shape["zone_sign"] == "-" else 1
    seconds = hour * 3600 + minute * 60 + second - zone_sign * (zone_hour * 3600 + zone_minute * 60)
    fraction_digits = len(shape["fraction"] or "")
    return _Time(seconds, microseconds=_read_field(digits, shape, "fraction") * 10 ** (6 - fraction_digits))


def _count_days(year: Array, month: Array, day: Array) -> Array | None:
    """Return the days since 1970-01-01, or None if a date does not exist or lies before the year 1000."""
    if year.min() < 1000 or month.min() < 1 or month.max() > 12 or day.min() < 1:
        return None

    # NumPy's calendar is slow, so it is asked once for each month in the dates' range.
    months = 12 * (year - 1970) + month - 1
    earliest = int(months.min())
    calendar = np.arange(earliest, int(months.max()) + 2).astype("datetime64[M]")
    month_starts = calendar.astype("datetime64[D]").view(np.int64)

    month_indices = np.subtract(months, earliest, dtype=np.intp)
    if (day > np.diff(month_starts).astype(np.int32).take(month_indices)).any():
        return None
    return month_starts.take(month_indices) + (day - 1)


def _add_time(whole_days: Array, time: _Time) -> Floats | None:
    """Return fractional days, rounded as ``datetime.timestamp() / 86400`` is; None if that cannot be ensured."""
    seconds = whole_days * _SECONDS_PER_DAY + time.seconds
    if seconds.max() > _LAST_SECOND:
        return None
    if not time.microseconds.any():
        return seconds / _SECONDS_PER_DAY

    microseconds = seconds * 10**6 + time.microseconds
    if np.abs(microseconds).max() > 2**53:  # converting it to a float would round it a second time
        return None
    return microseconds / 1e6 / _SECONDS_PER_DAY
