"""Conversion of single values from and to text. A parser returns None for text that it cannot read."""

from __future__ import annotations

import math
import re
from datetime import datetime, timedelta
from typing import Final

from hansa.core.table.spelling import fold, parse_ascii_boolean

SECOND: Final = 1_000
MINUTE: Final = 60 * SECOND
HOUR: Final = 60 * MINUTE
DAY: Final = 24 * HOUR
"""Instants are counted in whole milliseconds since 1970. A column's float64 days resolve those until the year 9999."""

UNIT_MILLISECONDS: Final = {"week": 7 * DAY, "day": DAY, "hour": HOUR, "minute": MINUTE, "second": SECOND}
UNIT_MONTHS: Final = {"decade": 120, "year": 12, "quarter": 3, "month": 1}

MAX_INTEGER: Final = 2**63 - 1
MAX_EXACT_INTEGER: Final = 2**53
"""Up to this magnitude, float64 holds every integer."""

_EPOCH: Final = datetime.fromisoformat("1970-01-01")
_INTEGER: Final = re.compile(r"[-+]?[0-9]{1,19}")
_NUMBER: Final = re.compile(r"[-+]?([0-9]+(\.[0-9]*)?|\.[0-9]+)(e[-+]?[0-9]+)?")
_TIME: Final = re.compile(r"([0-9]{1,2}):([0-5][0-9])(?::([0-5][0-9](?:\.[0-9]+)?))?")
_DATE: Final = re.compile(r"([0-9]{4})[-/]([0-9]{1,2})[-/]([0-9]{1,2})(?:[ t]([0-9:.]+)z?)?")


def parse_number(text: str) -> int | float | None:
    """Read a finite decimal number. Some formats store truth values as numbers, so true and false are 1 and 0.

    >>> [parse_number(text) for text in (" 12 ", "1.0", "2.5e-1", "TRUE", "<5", "inf")]
    [12, 1, 0.25, 1, None, None]
    """
    # Folding would turn superscripts into digits, and so read 10³ as 103.
    key = text.strip().lower()
    if key in ("true", "false"):
        return int(key == "true")
    if _INTEGER.fullmatch(key):
        return normalize_number(int(key))
    if not _NUMBER.fullmatch(key):
        return None

    number = float(key)
    return normalize_number(number) if math.isfinite(number) else None


def normalize_number(number: float) -> int | float:
    """Return a finite number as an int if it is whole and fits int64, so that each number has one form."""
    if abs(number) <= MAX_INTEGER and number == int(number):
        return int(number)
    return float(number)


def parse_flag(text: str) -> int | float | None:
    """Read a number, or a word such as yes or no as 1 or 0."""
    truth = parse_ascii_boolean(text)
    return parse_number(text) if truth is None else int(truth)


def parse_time(text: str) -> int | None:
    """Read a time such as 08:30 or 08:30:15.5 as milliseconds."""
    match = _TIME.fullmatch(text.strip())
    if match is None:
        return None

    hours, minutes, seconds = match.groups("0")
    return int(hours) * HOUR + int(minutes) * MINUTE + round(float(seconds) * SECOND)


def parse_instant(text: str) -> int | None:
    """Read an ISO 8601 date, with or without a time, as milliseconds since 1970.

    >>> [parse_instant(text) for text in ("1970-01-02", "1970-01-01T00:01", "1970-02-30")]
    [86400000, 60000, None]
    """
    match = _DATE.fullmatch(fold(text))
    if match is None:
        return None

    year, month, day, clock = match.groups("0:00")
    time = parse_time(clock)
    if time is None or time > DAY:
        return None

    try:
        midnight = _EPOCH.replace(int(year), int(month), int(day))
    except ValueError:
        return None
    return count_milliseconds(midnight) + time


def count_milliseconds(moment: datetime) -> int:
    """Return the milliseconds from 1970 to a moment without a time zone."""
    return round((moment - _EPOCH) / timedelta(milliseconds=1))


def format_number(number: float) -> str:
    """Write a number. A whole number has no decimals, whether its column is integer or real."""
    return repr(normalize_number(number))


def format_instant(milliseconds: float) -> str:
    """Write an instant in ISO 8601, without a time if it is midnight."""
    moment = _EPOCH + timedelta(milliseconds=int(milliseconds))
    if milliseconds % DAY == 0:
        return moment.date().isoformat()
    if milliseconds % SECOND == 0:
        return moment.isoformat(" ")
    return moment.isoformat(" ").rstrip("0")
