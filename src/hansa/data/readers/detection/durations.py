"""Durations and times of day in text, which are read as hours.

The spellings are those that programs write: ``26:30:00`` (spreadsheets and SAS), ``1 days 02:30:00`` (pandas),
``1 day, 2:30:00`` (Python and PostgreSQL), ``1 02:30:00`` (SPSS), and ``P1DT2H30M`` (ISO 8601).
"""

from __future__ import annotations

import re
from typing import Final

from hansa.data.readers.detection.dates import parse_time_of_day

_ELAPSED: Final = re.compile(
    r"(?:(?P<day_sign>-?)(?P<days>\d{1,6})(?P<day_word> days?,?)? )?"
    r"(?P<sign>[-+]?)(?P<hours>\d{1,7}):(?P<minutes>[0-5]\d)(?::(?P<seconds>[0-5]\d(?:[.,]\d{1,9})?))?"
)
_ISO: Final = re.compile(
    r"(?P<sign>-?)P(?=.*[DHMS])(?:(?P<days>-?\d{1,6})D)?"
    r"(?:T(?:(?P<hours>\d{1,7})H)?(?:(?P<minutes>\d{1,9})M)?(?:(?P<seconds>\d{1,11}(?:[.,]\d{1,9})?)S)?)?"
)
_BARE_CLOCK: Final = re.compile(r"[-+]?\d+(?::[\d.,]+)+")
_RATIO: Final = re.compile(r"1:\d\d")
_MICROSECONDS: Final = {"days": 86_400_000_000, "hours": 3_600_000_000, "minutes": 60_000_000, "seconds": 1_000_000}


def parse_hours(text: str) -> float | None:
    """Return a duration or a time of day in hours, or None.

    >>> [parse_hours(text) for text in ("26:30:00", "1 days 02:30:00", "-0:45", "2:30 pm", "PT90M", "1:160")]
    [26.5, 26.5, -0.75, 14.5, 1.5, None]
    """
    hours = parse_time_of_day(text)
    if hours is not None:
        return hours

    elapsed = _ELAPSED.fullmatch(text)
    if elapsed:
        return _to_hours(_count_elapsed(elapsed))

    iso = _ISO.fullmatch(text)
    if iso:
        microseconds = _count_microseconds(iso, "days", "hours", "minutes", "seconds")
        return _to_hours(-microseconds if iso["sign"] else microseconds)
    return None


def count_fields(text: str) -> int:
    """Return 2 for a cell such as 59:30 and 3 for 1:02:10; 0 if days, a half of the day or letters tell its units."""
    return text.count(":") + 1 if _BARE_CLOCK.fullmatch(text) else 0


def may_be_ratio(text: str) -> bool:
    """Return whether a cell that is a valid time could as well be a dilution, such as the antibody titre 1:40."""
    return bool(_RATIO.fullmatch(text))


def _count_elapsed(match: re.Match[str]) -> int:
    """Return the microseconds of a match of ``_ELAPSED``."""
    days = _count_microseconds(match, "days")
    clock = _count_microseconds(match, "hours", "minutes", "seconds")
    if match["sign"] == "-":
        clock = -clock

    if not match["day_sign"]:
        return days + clock

    # Beside the word "days" the sign belongs to the days alone, so that -1 days +23:00:00 is one hour less than zero.
    return clock - days if match["day_word"] else -(days + clock)


def _count_microseconds(match: re.Match[str], *fields: str) -> int:
    """Return the sum of some of a match's fields in microseconds."""
    total = 0
    for field in fields:
        amount = float((match[field] or "0").replace(",", "."))
        total += round(amount * _MICROSECONDS[field])
    return total


def _to_hours(microseconds: int) -> float:
    """Convert to hours with the same operations as for a time of day or a typed duration, so that all give the same bits."""
    hours, rest = divmod(abs(microseconds), _MICROSECONDS["hours"])
    minutes, rest = divmod(rest, _MICROSECONDS["minutes"])
    magnitude = hours + minutes / 60 + rest / 1e6 / 3600
    return -magnitude if microseconds < 0 else magnitude
