"""Dates, timestamps and intervals, in the proleptic Gregorian calendar and without time zones."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from functools import partial
from typing import Final

import numpy as np

from hansa.core.expressions import scalars
from hansa.core.expressions.operations.conversions import convert, parse_strings
from hansa.core.expressions.operations.problems import report_rows
from hansa.core.expressions.operations.vectors import Vector, both, look_up, make_dates, make_numbers
from hansa.core.expressions.scalars import DAY, HOUR, MINUTE, SECOND, UNIT_MILLISECONDS, UNIT_MONTHS
from hansa.core.expressions.signatures import CLOCK_PARTS
from hansa.core.tensor import Array

_MONTHS_BEFORE_1970: Final = 1970 * 12
"""Months are numbered from January of the year 0, so that years and decades begin at multiples of 12 and 120."""
_MAX_MONTHS: Final = 10_000 * 12


def make_interval(amount: Vector, unit: Vector) -> Vector:
    """Compute INTERVAL (amount) unit."""
    name = unit.categories[0]
    if name in UNIT_MONTHS:
        return make_numbers(amount.floats * UNIT_MONTHS[name], amount.valid, unit="months")
    return make_numbers(amount.floats * UNIT_MILLISECONDS[name] / HOUR, amount.valid, unit="interval")


def shift(date: Vector, offset: Vector, sign: int) -> Vector:
    """Add or subtract an offset. A plain number counts days. A day that the new month lacks becomes its last day."""
    valid = both(date.valid, offset.valid)
    if offset.unit != "months":
        return make_dates(date.values + sign * _to_milliseconds(offset), valid)

    is_usable = (offset.floats == np.rint(offset.floats)) & (np.abs(offset.floats) <= _MAX_MONTHS)
    report_rows(offset, ~is_usable, "is not a whole number of months", "round it, or use days")
    steps = np.where(is_usable, sign * offset.floats, 0).astype(np.int64)

    days, time = _split(date)
    months = _find_month(days)
    day_of_month = np.minimum(days - _find_first_day(months), _count_days_in(months + steps) - 1)
    return make_dates((_find_first_day(months + steps) + day_of_month) * DAY + time, both(valid, is_usable))


def count_boundaries(unit: Vector, start: Vector, end: Vector) -> Vector:
    """Compute DATE_DIFF: how often a new unit begins after ``start`` and up to ``end``. Weeks are spans of seven days."""
    name = unit.categories[0]
    valid = both(start.valid, end.valid)
    if name in UNIT_MONTHS:
        first, last = (_find_month(_to_days(date)) // UNIT_MONTHS[name] for date in (start, end))
        return make_numbers(last - first, valid)
    if name == "week":
        return make_numbers(np.trunc((_to_days(end) - _to_days(start)) / 7), valid, is_whole=True)

    length = UNIT_MILLISECONDS[name]
    return make_numbers(np.floor(end.values / length) - np.floor(start.values / length), valid, is_whole=True)


def count_completed(unit: Vector, start: Vector, end: Vector) -> Vector:
    """Compute DATE_SUB: the completed units from ``start`` to ``end``, such as a person's age in years."""
    name = unit.categories[0]
    valid = both(start.valid, end.valid)
    if name in UNIT_MILLISECONDS:
        return make_numbers(np.trunc((end.values - start.values) / UNIT_MILLISECONDS[name]), valid, is_whole=True)

    first_days, first_time = _split(Vector("date", np.minimum(start.values, end.values), valid))
    last_days, last_time = _split(Vector("date", np.maximum(start.values, end.values), valid))
    first_months = _find_month(first_days)
    last_months = _find_month(last_days)

    # The anniversary of a day that the last month lacks is that month's last day.
    day_of_month = np.minimum(first_days - _find_first_day(first_months), _count_days_in(last_months) - 1)
    anniversary = (_find_first_day(last_months) + day_of_month) * DAY + first_time
    months = last_months - first_months - (last_days * DAY + last_time < anniversary)

    completed = months // UNIT_MONTHS[name]
    return make_numbers(np.where(end.values < start.values, -completed, completed), valid)


def truncate(unit: Vector, date: Vector) -> Vector:
    """Compute DATE_TRUNC: the start of the unit that contains a date. Weeks start on Monday."""
    name = unit.categories[0]
    if name in UNIT_MONTHS:
        months = _find_month(_to_days(date)) // UNIT_MONTHS[name] * UNIT_MONTHS[name]
        return make_dates(_find_first_day(months) * DAY, date.valid)
    if name == "week":
        days = _to_days(date)
        return make_dates((days - _count_days_since_monday(days)) * DAY, date.valid)

    length = UNIT_MILLISECONDS[name]
    return make_dates(np.floor(date.values / length) * length, date.valid)


def make_date(year: Vector, month: Vector, day: Vector) -> Vector:
    """Compute MAKE_DATE, which is NULL for a day that does not exist."""
    is_present = both(both(year.valid, month.valid), day.valid)

    valid = is_present
    fields = []
    for vector, highest in ((year, 9999), (month, 12), (day, 31)):
        is_in_range = (vector.values >= 1) & (vector.values <= highest) & (vector.floats == np.rint(vector.floats))
        valid = both(valid, is_in_range)
        fields.append(np.where(is_in_range, vector.values, 1).astype(np.int64))

    years, months_of_year, days_of_month = fields
    months = years * 12 + months_of_year - 1
    valid = both(valid, days_of_month <= _count_days_in(months))
    report_rows(year, both(is_present, ~valid), "forms no date with its month and day", "check the three values")
    return make_dates((_find_first_day(months) + days_of_month - 1) * DAY, valid)


def parse_dates(value: Vector, date_format: Vector) -> Vector:
    """Compute STRPTIME. A column that the reader has already recognized as dates is returned as it is."""
    if value.kind == "date":
        return value

    pattern = date_format.categories[0].strip()

    def parse(text: str) -> int | None:
        try:
            return scalars.count_milliseconds(datetime.strptime(text.strip(), pattern))
        except ValueError, OverflowError:
            return None

    return make_dates(*parse_strings(convert(value, "text"), parse, f"does not match '{pattern}'", "check the format"))


def _extract_calendar_part(find_part: Callable[[Array], Array], date: Vector) -> Vector:
    return make_numbers(_tabulate(find_part, _to_days(date)), date.valid)


def _extract_clock_part(part: str, value: Vector) -> Vector:
    """Return a part of a date, or of a duration or time of day."""
    if value.unit:
        milliseconds = _to_milliseconds(value)
        valid = value.valid
    else:
        date = convert(value, "date")
        if part == "DAY":
            return _extract_calendar_part(lambda days: days - _find_first_day(_find_month(days)) + 1, date)
        milliseconds = date.values if part == "EPOCH" else _split(date)[1]
        valid = date.valid

    if part == "EPOCH":
        return make_numbers(milliseconds / SECOND, valid)

    length, period = {"DAY": (DAY, np.inf), "HOUR": (HOUR, 24), "MINUTE": (MINUTE, 60), "SECOND": (SECOND, 60)}[part]
    return make_numbers(np.fmod(np.trunc(milliseconds / length), period), valid, is_whole=True)


def _to_milliseconds(offset: Vector) -> Array:
    milliseconds: Array = np.rint(offset.floats * (HOUR if offset.unit in ("hours", "interval") else DAY))
    return milliseconds


def _to_days(date: Vector) -> Array:
    """Return the days since 1970 as int64, with 0 for NULL."""
    days: Array = np.floor(date.values / DAY).astype(np.int64)
    return days if len(date.valid) == 1 and date.valid[0] else days * date.valid


def _split(date: Vector) -> tuple[Array, Array]:
    """Return the days since 1970, and the milliseconds since midnight."""
    days = _to_days(date)
    return days, date.values - days * DAY


def _tabulate(function: Callable[[Array], Array], integers: Array) -> Array:
    """Apply a calendar function. Large tables have far fewer days than rows, so it is computed once for each day."""
    if len(integers) > 1:
        lowest = int(integers.min())
        highest = int(integers.max())
        if highest - lowest < len(integers) // 2:
            return look_up(function(np.arange(lowest, highest + 1)), integers - lowest)
    return function(integers)


def _find_month(days: Array) -> Array:
    def convert_days(numbers: Array) -> Array:
        return numbers.astype("datetime64[D]").astype("datetime64[M]").astype(np.int64) + _MONTHS_BEFORE_1970

    return _tabulate(convert_days, days)


def _find_first_day(months: Array) -> Array:
    def convert_months(numbers: Array) -> Array:
        return (numbers - _MONTHS_BEFORE_1970).astype("datetime64[M]").astype("datetime64[D]").astype(np.int64)

    return _tabulate(convert_months, months)


def _count_days_in(months: Array) -> Array:
    return _tabulate(lambda numbers: _find_first_day(numbers + 1) - _find_first_day(numbers), months)


def _count_days_since_monday(days: Array) -> Array:
    return (days + 3) % 7  # 1970 began on a Thursday


def _find_day_of_year(days: Array) -> Array:
    day_of_year: Array = days - _find_first_day(_find_month(days) // 12 * 12) + 1
    return day_of_year


def _find_thursday(days: Array) -> Array:
    """Return the Thursday of each day's week. In ISO 8601, a week belongs to the year of its Thursday."""
    thursday: Array = days - _count_days_since_monday(days) + 3
    return thursday


_CALENDAR_PARTS: Final[dict[str, Callable[[Array], Array]]] = {
    "DECADE": lambda days: _find_month(days) // 120,
    "YEAR": lambda days: _find_month(days) // 12,
    "ISOYEAR": lambda days: _find_month(_find_thursday(days)) // 12,
    "QUARTER": lambda days: _find_month(days) % 12 // 3 + 1,
    "MONTH": lambda days: _find_month(days) % 12 + 1,
    "WEEK": lambda days: (_find_day_of_year(_find_thursday(days)) + 6) // 7,
    "DAYOFYEAR": _find_day_of_year,
    "DAYOFWEEK": lambda days: (_count_days_since_monday(days) + 1) % 7,
    "ISODOW": lambda days: _count_days_since_monday(days) + 1,
}

OPERATIONS: Final[dict[str, Callable[..., Vector]]] = {
    **{part: partial(_extract_calendar_part, find_part) for part, find_part in _CALENDAR_PARTS.items()},
    **{part: partial(_extract_clock_part, part) for part in CLOCK_PARTS},
    "INTERVAL": make_interval,
    "DATE_DIFF": count_boundaries,
    "DATE_SUB": count_completed,
    "DATE_TRUNC": truncate,
    "MAKE_DATE": make_date,
    "STRPTIME": parse_dates,
}
