"""Dates and durations in the files of Stata, SAS and SPSS.

These programs store a date as a plain number, and only its display format tells what it counts. The formats come in
*families*, whose members share an epoch and a unit, and differ only in how they print the value.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final, final

import numpy as np

from hansa.core.tensor import Array
from hansa.data.readers.cells.typed import DateCells, DurationCells, Mask

_SECOND: Final = 1_000_000
_DAY: Final = 86_400 * _SECOND
_MAX_CLOCK_MICROSECONDS: Final = 366 * _DAY
_FIRST_DAY: Final = np.datetime64("0001-01-01", "us")
_END_OF_LAST_DAY: Final = np.datetime64("10000-01-01", "us")
_LEAP_SECOND_MONTHS: Final = (
    "1972-07 1973-01 1974-01 1975-01 1976-01 1977-01 1978-01 1979-01 1980-01 1981-07 1982-07 1983-07 1985-07 1988-01 "
    "1990-01 1991-01 1992-07 1993-07 1994-07 1996-01 1997-07 1999-01 2006-01 2009-01 2012-07 2015-07 2017-01"
)
"""The months before whose start a leap second was inserted, according to IERS Bulletin C."""


@final
@dataclass(frozen=True, slots=True)
class TimeFormat:
    """What the numbers of a family of formats count.

    Args:
        epoch: the day on which the count starts; empty for a duration.
        microseconds: the length of one unit; zero for a calendar period.
        months: the length of one calendar period. With neither length, the unit is Stata's week, of which a year has 52.
        has_leap_seconds: whether the count includes leap seconds.
        shows_only_clock: whether the format prints only a time of day. It is used for times and timestamps alike.
    """

    epoch: str = ""
    microseconds: int = 0
    months: int = 0
    has_leap_seconds: bool = False
    shows_only_clock: bool = False


_DAYS_SINCE_1960: Final = TimeFormat("1960-01-01", _DAY)
_SECONDS: Final = TimeFormat(microseconds=_SECOND)
_STATA_CLOCK: Final = r"(?=.*[HhMmSs])(?:[Hh][Hh]|MM|mm|SS|ss|\.s+|[Aa]\.?[Mm]\.?|!.|[-_.,:/\\+ ])++"
_SAS_TIMESTAMPS: Final = (
    r"DATETIME|DATEAMPM|MDYAMPM|DT(DATE|MONYY|WKDATX|YEAR|YYQC|WEEKV)|(B|E|IS|ND)8601(DN|DT|DX|DZ|LX)"
    r"|NLDATM[A-Z]*|[A-Z]{3}DFDT|JDATEYTW?|JNENGOTW?"
)
_SAS_DATES: Final = (
    r"DATE|DAY|DOWNAME|JULDAY|JULIAN|PDJUL[GI]|MONNAME|MONTH|MONYY|QTRR?|YEAR|YYMON|YYQZ|(YY)?WEEK[UVW]"
    r"|(DDMMYY|MMDDYY|YYMMDD|MMYY|YYMM|YYQR?)[BCDNPS]?|WEEKDAY|(WEEK|WORD)DAT[EX]|(B|E|IS|ND)8601DA"
    r"|NLDATE[A-Z]*|[A-Z]{3}DF(DD|DE|DN|DWN|MN|MY|WDX|WKX)|HDATE|HEBDATE|MINGUO|J?NENGO|JDATE[A-Z]+"
)
_SAS_CLOCKS: Final = r"TOD|TIMEAMPM|NLTIME|NLTIMAP|(B|E|IS|ND)8601(TM|TX|TZ|LZ)|JTIME[A-Z]+"
_FAMILIES: Final = {
    "stata": (
        (rf"%-?t[cC]{_STATA_CLOCK}", TimeFormat("1960-01-01", 1000, shows_only_clock=True)),
        (r"%-?tc.*", TimeFormat("1960-01-01", 1000)),
        (r"%-?tC.*", TimeFormat("1960-01-01", 1000, has_leap_seconds=True)),
        (r"%-?t?d.*", _DAYS_SINCE_1960),
        (r"%-?tw.*", TimeFormat("1960-01-01")),
        (r"%-?tm.*", TimeFormat("1960-01-01", months=1)),
        (r"%-?tq.*", TimeFormat("1960-01-01", months=3)),
        (r"%-?th.*", TimeFormat("1960-01-01", months=6)),
        (r"%-?ty.*", TimeFormat("0000-01-01", months=12)),
    ),
    "sas": (
        (_SAS_TIMESTAMPS, TimeFormat("1960-01-01", _SECOND)),
        (_SAS_DATES, _DAYS_SINCE_1960),
        (r"TIME|HHMM|HOUR|MMSS", _SECONDS),
        (_SAS_CLOCKS, TimeFormat("1960-01-01", _SECOND, shows_only_clock=True)),
    ),
    "spss": (
        (r"[AEJS]?DATE|QYR|MOYR|WKYR|DATETIME|YMDHMS", TimeFormat("1582-10-14", _SECOND)),
        (r"[DM]?TIME", _SECONDS),
    ),
}
"""The pattern of each family's format names, by program. The first match counts."""


def classify_format(scheme: str, display_format: str) -> TimeFormat | None:
    """Return the family of a display format, or None if it shows plain numbers.

    >>> classify_format("stata", "%tdDD/NN/CCYY").epoch, classify_format("sas", "E8601DT19.3").microseconds
    ('1960-01-01', 1000000)
    """
    name = display_format if scheme == "stata" else strip_width(display_format)
    for pattern, family in _FAMILIES[scheme]:
        if re.fullmatch(pattern, name):
            return family
    return None


def strip_width(display_format: str) -> str:
    """Return the name of a SAS or SPSS format in capitals, without its width and decimals."""
    return display_format.strip().upper().rstrip("0123456789.")


def convert_counts(counts: Array, family: TimeFormat) -> tuple[DateCells | DurationCells, Mask]:
    """Convert a column's numbers, which are NaN where missing. A period such as a quarter becomes its first day.

    Returns:
        The column, and the mask of the numbers that lie outside the years 1 to 9999. These are missing in the column.
    """
    # Larger counts would overflow the integers below, and are far outside the calendar.
    largest = 2**62 // family.microseconds if family.microseconds else 1_000_000 // max(family.months, 1)
    is_valid = np.abs(counts) < largest
    is_present = ~np.isnan(counts)
    counts = np.where(is_valid, counts, 0)

    if _holds_durations(counts[is_valid], family):
        durations = _to_microseconds(counts, family).astype("timedelta64[us]")
        durations[~is_valid] = np.timedelta64("NaT", "us")
        return DurationCells(durations), is_present & ~is_valid

    moments = _to_moments(counts, family)
    is_valid &= (moments >= _FIRST_DAY) & (moments < _END_OF_LAST_DAY)
    moments[~is_valid] = np.datetime64("NaT", "us")

    # As text, such as an id or a category, a date has no time of day.
    days = moments.astype("datetime64[D]")
    are_whole_days = (days == moments)[is_valid].all()
    return DateCells(days if are_whole_days else moments), is_present & ~is_valid


def _holds_durations(counts: Array, family: TimeFormat) -> bool:
    """Return whether counts are durations. Under a clock's format they are, unless most lie beyond the epoch's year."""
    if not family.shows_only_clock:
        return not family.epoch

    is_timestamp = np.abs(counts) * family.microseconds > _MAX_CLOCK_MICROSECONDS
    return bool(2 * is_timestamp.sum() <= len(counts))


def _to_microseconds(counts: Array, family: TimeFormat) -> Array:
    """Scale counts to int64. The whole units are scaled as integers, because the product may exceed 2^53."""
    whole = np.floor(counts)
    microseconds: Array = whole.astype(np.int64) * family.microseconds
    if family.microseconds < _DAY:  # the programs ignore the fraction of a daily date
        microseconds += np.rint((counts - whole) * family.microseconds).astype(np.int64)
    return microseconds


def _to_moments(counts: Array, family: TimeFormat) -> Array:
    """Return the ``datetime64[us]`` at which each count starts."""
    moments: Array
    periods = np.floor(counts).astype(np.int64)
    if family.microseconds:
        moments = np.datetime64(family.epoch, "us") + _to_microseconds(counts, family).astype("timedelta64[us]")
    elif family.months:
        moments = np.datetime64(family.epoch, "M") + (periods * family.months).astype("timedelta64[M]")
    else:
        years, weeks = np.divmod(periods, 52)
        new_years = np.datetime64(family.epoch, "Y") + years.astype("timedelta64[Y]")
        moments = new_years.astype("datetime64[D]") + (7 * weeks).astype("timedelta64[D]")

    moments = moments.astype("datetime64[us]")
    return _remove_leap_seconds(moments) if family.has_leap_seconds else moments


def _remove_leap_seconds(moments: Array) -> Array:
    """Convert from a clock that counts leap seconds to UTC. A leap second itself repeats the second before it."""
    midnights = np.array(_LEAP_SECOND_MONTHS.split(), "datetime64[us]")

    # On the counting clock, each leap second starts later than its midnight by the number of earlier ones.
    starts = midnights + np.arange(len(midnights)).astype("timedelta64[s]")
    elapsed = np.searchsorted(starts, moments, side="right")
    corrected: Array = moments - elapsed.astype("timedelta64[s]")
    return corrected
