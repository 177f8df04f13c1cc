"""Dates and times in their common spellings, converted to days since 1970-01-01 UTC.

Parsing takes two steps, because a cell such as 1/2/1970 does not show whether its day or its month comes first.
:func:`split_date` splits one cell into fields. The caller chooses the order from all cells of the column, and passes it
to :meth:`DateFields.parse`.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

DAY_FIRST: Final = "day-first"
MONTH_FIRST: Final = "month-first"

_MIN_LENGTH: Final = len("1/2/70")
_MAX_LENGTH: Final = 60
_SECONDS_PER_DAY: Final = 86400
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
"""The number of the month for each name, and for its abbreviations of three to five letters."""

# The patterns below match case-folded text.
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
"""The spellings that fix the order of the fields, such as 2020-01-31, 2020-01, 01/2020, 31 jan 2020 and jan 31, 2020."""
_NUMERIC: Final = re.compile(r"(\d{1,2})([-/]|\. ?)(\d{1,2})\2(\d{4}|\d\d)")
"""Three numbers with one separator, such as 1/2/70, whose order is ambiguous."""


class DateFields(NamedTuple):
    """A date's fields in the order written, and its time of day in UTC.

    ``is_ordered`` is true if the spelling fixes their order; the fields are then (year, month, day).
    """

    fields: tuple[str, str, str]
    time: timedelta
    is_ordered: bool

    @property
    def has_century(self) -> bool:
        """Whether the year has four digits. Otherwise a birth in 1927 could not be told from a visit in 2027."""
        return len(self.fields[0 if self.is_ordered else 2]) == 4

    def parse(self, order: str) -> float | None:
        """Return the days since 1970-01-01 under a field order, or None if there is no such date or no century."""
        if not self.has_century:
            return None

        if self.is_ordered:
            year, month, day = self.fields
        elif order == DAY_FIRST:
            day, month, year = self.fields
        else:
            month, day, year = self.fields

        try:
            midnight = datetime(int(year), int(month), int(day), tzinfo=UTC)
            return (midnight + self.time).timestamp() / _SECONDS_PER_DAY
        except ValueError, OverflowError:
            return None


def split_date(text: str) -> DateFields | None:
    """Split a cell into date fields, or return None if it is not spelled like a date.

    >>> split_date("02JAN1970:12:00:00").parse(DAY_FIRST), split_date("1/2/1970").parse(MONTH_FIRST)
    (1.5, 1.0)
    """
    if not _MIN_LENGTH <= len(text) <= _MAX_LENGTH:
        return None

    text = " ".join(text.casefold().split())
    text = _WEEKDAY.sub("", text)
    text = _CTIME.sub(r"\1 \3 \2", text)  # moves the time of "jan 2 12:00:00 1970" to the end

    # Split off the time of day.
    time = timedelta()
    clock = _TIME_SUFFIX.search(text)
    if clock:
        hours = _to_hours(clock)
        if hours > 24:
            return None
        text = text[: clock.start()]
        time = timedelta(hours=hours) - _parse_offset(clock["offset"])

    match = _NUMERIC.fullmatch(text)
    if match:
        first, separator, second, third = match.groups()
        is_version = separator == "." and len(third) == 2 and len(text) < 8  # such as 1.2.10
        if is_version:
            return None
        return DateFields((first, second, third), time, is_ordered=False)

    for pattern in _UNAMBIGUOUS:
        match = pattern.fullmatch(text)
        if match and (match["month"].isdigit() or match["month"] in _MONTHS):
            month = str(_MONTHS.get(match["month"], match["month"]))
            day = match.groupdict().get("day") or "1"
            return DateFields((match["year"], month, day), time, is_ordered=True)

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
    """Convert a match of ``_CLOCK``, on a 12-hour or a 24-hour clock, to hours since midnight."""
    hour = int(clock["hour"])
    if clock["half"]:
        hour %= 12
        if clock["half"].startswith("p"):
            hour += 12

    seconds = float((clock["second"] or "0").replace(",", "."))
    return hour + int(clock["minute"]) / 60 + seconds / 3600


def _parse_offset(offset: str | None) -> timedelta:
    """Parse a UTC offset such as +02, -0330 or +05:30."""
    text = (offset or "+00").replace(":", "")
    sign = text[0]
    hours = text[1:3]
    minutes = text[3:] or "0"
    return timedelta(hours=int(sign + hours), minutes=int(sign + minutes))
