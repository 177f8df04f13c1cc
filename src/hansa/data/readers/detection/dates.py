"""Dates and times in their common spellings, converted to days since 1970-01-01 UTC."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

DAY_FIRST: Final = "day-first"
MONTH_FIRST: Final = "month-first"
YEAR_FIRST: Final = "year-first"
CENTURY_PIVOT: Final = 30
"""Two-digit years from this one on are 19xx, as in Excel."""

_MONTH_NAMES: Final = (
    "january januar jänner janvier enero gennaio januari janeiro",
    "february februar février febrero febbraio februari fevereiro",
    "march märz mrz mars marzo maart mrt março",
    "april avril abril aprile",
    "may mai mayo maggio mei maio",
    "june juni juin junio giugno junho",
    "july juli juillet julio luglio julho",
    "august août agosto augustus",
    "september septembre septiembre settembre setembro",
    "october oktober octobre octubre ottobre outubro",
    "november novembre noviembre novembro",
    "december dezember décembre diciembre dicembre dezembro",
)
_MONTHS: Final = {
    name[:length]: month
    for month, names in enumerate(_MONTH_NAMES, 1)
    for name in names.split()
    for length in (3, 4, 5, len(name))
    if name[:length] != "jui"  # juin or juillet
}
_CLOCK: Final = r"(?P<hour>\d{1,2}):(?P<minute>[0-5]\d)(?::(?P<second>[0-5]\d(?:[.,]\d+)?))? ?(?P<half>[ap]\.?m\.?)?"
_TIME_OF_DAY: Final = re.compile(_CLOCK)
_TIME_SUFFIX: Final = re.compile(rf"(?:,? |t|:| at ){_CLOCK} ?(?:z|utc|gmt)?(?P<offset>[-+]\d\d(?::?\d\d)?)?$")
_WEEKDAY: Final = re.compile(r"^(mon|tue|wed|thu|fri|sat|sun)[a-z]*\.?,? ")
_CTIME: Final = re.compile(r"^([a-z]{3} \d{1,2}) (\d\d:\d\d:\d\d) (\d{4})$")
_NAME: Final = r"(?P<month>[^\W\d_]{3,10})\.?"
_DAY: Final = r"(?P<day>\d{1,2})(?:st|nd|rd|th|er|\.)?"
_YEAR: Final = r"(?P<year>\d{4}|\d\d)"
_UNAMBIGUOUS: Final = tuple(
    re.compile(pattern)
    for pattern in (
        r"(?P<year>\d{4})(?:[-/年년]|\. ?) ?(?P<month>\d{1,2})(?:[-/月월]|\. ?) ?(?P<day>\d{1,2})[日일.]?",
        r"(?P<year>[12]\d{3})[-/](?P<month>\d{1,2})",
        r"(?P<month>\d{1,2})[-/](?P<year>(?:19|20)\d\d)",
        rf"{_DAY}(?:[-/ ]| de | of )?{_NAME}(?:[-/ ]|, | de )?{_YEAR}",
        rf"{_NAME}[-/ ]{_DAY}(?:[-/ ]|, ?){_YEAR}",
        rf"(?P<year>\d{{4}})[-/ ]{_NAME}(?:[-/ ]{_DAY})?",
        rf"{_NAME}(?:[-/ ]|, |(?=\d{{4}})){_YEAR}",
    )
)
_NUMERIC: Final = re.compile(r"(\d{1,2})([-/]|\. ?)(\d{1,2})\2(\d{4}|\d\d)")


class DateFields(NamedTuple):
    """A date's fields in the order written, and its time of day in UTC.

    ``order`` is set if the spelling fixes it; the fields are then (year, month, day).
    """

    fields: tuple[str, str, str]
    time: timedelta
    order: str

    def get_year(self, order: str) -> str:
        """Return the year as written."""
        return self.fields[0 if self.order or order == YEAR_FIRST else 2]

    def parse(self, order: str) -> float | None:
        """Return the days since 1970-01-01 under a field order, or None if there is no such date."""
        year, month, day = self.fields
        if not self.order and order != YEAR_FIRST:
            year, month, day = (day, month, year) if order == DAY_FIRST else (day, year, month)

        if len(year) == 1 or len(day) > 2:
            return None

        if len(year) == 4:
            century = 0
        elif int(year) < CENTURY_PIVOT:
            century = 2000
        else:
            century = 1900

        try:
            return (datetime(century + int(year), int(month), int(day), tzinfo=UTC) + self.time).timestamp() / 86400
        except (ValueError, OverflowError):
            return None


def split_date(text: str) -> DateFields | None:
    """Split a cell into date fields, or return None if it is not spelled like a date.

    >>> split_date("02JAN1970:12:00:00").parse(DAY_FIRST), split_date("1/2/70").parse(MONTH_FIRST)
    (1.5, 1.0)
    """
    if not 6 <= len(text) <= 60:
        return None

    text = _WEEKDAY.sub("", " ".join(text.casefold().split()))
    time = timedelta()
    text = _CTIME.sub(r"\1 \3 \2", text)
    clock = _TIME_SUFFIX.search(text)
    if clock:
        hours = _to_hours(clock)
        if hours > 24:
            return None
        text = text[: clock.start()]
        time = timedelta(hours=hours) - _parse_offset(clock["offset"])

    match = _NUMERIC.fullmatch(text)
    if match:
        is_version = match[2] == "." and len(match[4]) == 2 and len(text) < 8
        return None if is_version else DateFields((match[1], match[3], match[4]), time, "")

    for pattern in _UNAMBIGUOUS:
        match = pattern.fullmatch(text)
        if match and (match["month"].isdigit() or match["month"] in _MONTHS):
            month = str(_MONTHS.get(match["month"], match["month"]))
            day = match.groupdict().get("day") or "1"
            return DateFields((match["year"], month, day), time, YEAR_FIRST if match["month"].isdigit() else "named")

    return None


def parse_time_of_day(text: str) -> float | None:
    """Return a time without a date in hours, or None."""
    clock = _TIME_OF_DAY.fullmatch(" ".join(text.casefold().split()))
    return _to_hours(clock) if clock else None


def infer_order(date_format: str) -> str:
    """Return the order of day and month in a ``strptime`` format that ends with the year; else an empty string."""
    fields = "".join(re.findall(r"%([dmy])", date_format.replace("%Y", "%y")))
    return {"dmy": DAY_FIRST, "mdy": MONTH_FIRST}.get(fields, "")


def _to_hours(clock: re.Match[str]) -> float:
    hour = int(clock["hour"])
    if clock["half"]:
        hour = hour % 12 + 12 * clock["half"].startswith("p")
    return hour + int(clock["minute"]) / 60 + float((clock["second"] or "0").replace(",", ".")) / 3600


def _parse_offset(offset: str | None) -> timedelta:
    digits = (offset or "+00").replace(":", "")
    return timedelta(hours=int(digits[:3]), minutes=int(digits[0] + (digits[3:] or "0")))
