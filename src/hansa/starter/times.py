"""What a starter plan makes of time: the parts of the calendar, and whether the rows are in the order of time.

Later rows have dates that no training row had, so a model learns little from a date itself. The hour, the weekday and
the month recur.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from hansa.core.expressions import select_column
from hansa.core.tensor import Array
from hansa.data.key_names import is_named
from hansa.starter.site_columns import SiteColumn

PART_RANGES: Final = {"hour": (0, 23), "weekday": (1, 7), "month": (1, 12)}
"""The ranges of the parts that recur. They are public knowledge, so a private plan may state them."""
_FUNCTIONS: Final = {"hour": "HOUR", "weekday": "ISODOW", "month": "MONTH", "year": "YEAR"}

_BIRTH: Final = re.compile(r".*birth.*|(.* )?(dob|born)( .*)?")
_GENERATION_DAYS: Final = 25 * 365
_MIN_STEPS: Final = 10
"""The number of changes of the time from which their order is no longer taken for chance."""
_MIN_ORDER: Final = 0.9
"""An export may have late entries, or join several series, so its order need not be perfect."""


@dataclass(frozen=True)
class Clock:
    """The time of each row.

    Args:
        columns: a column of dates, or those of the year, the month and perhaps the day.
        days: the days since 1970 at each site, in the order of its rows, and NaN where they are missing.
    """

    columns: tuple[str, ...]
    days: Sequence[Array]

    @property
    def known_days(self) -> list[Array]:
        """The times that are not missing, at each site."""
        return [days[~np.isnan(days)] for days in self.days]

    def measure_order(self) -> float:
        """Return how closely the rows follow the time, forwards or backwards: 1 if they do exactly, and 0 if not at all."""
        steps = [np.count_nonzero(np.diff(days)) for days in self.known_days]
        if sum(steps) < _MIN_STEPS + len(steps):
            return 0.0
        return float(np.average([_measure_order(days) for days in self.known_days], weights=steps))

    def choose_split(self) -> str:
        """Return the ``split_by`` that holds out the latest rows; empty if none does."""
        is_complete = not any(np.isnan(days).any() for days in self.days)
        if len(self.columns) == 1 and is_complete:
            return f"time:{self.columns[0]}"

        # A split by a column needs a time in each row. Without one, the position in the file must stand for it.
        is_oldest_first = all(_correlate_with_position(days) >= _MIN_ORDER for days in self.known_days)
        return "time" if is_oldest_first else ""

    def derive_parts(self, *, with_year: bool) -> dict[str, str]:
        """Return the SQL of each part of the calendar that varies, and that is not a column already."""
        arguments = ", ".join(select_column(name).text for name in self.columns)
        if len(self.columns) == 2:
            return {}
        if len(self.columns) == 3:
            return {"weekday": f"ISODOW(MAKE_DATE({arguments}))"}

        # A part that differs only between sites would name them. The catalogue has no rows, so there any may vary.
        by_site = [_list_varying_parts(days) for days in self.known_days if len(days)]
        varying = set[str]().union(*by_site) if by_site else set(_FUNCTIONS)
        if not with_year:
            varying.discard("year")
        return {part: f"{function}({arguments})" for part, function in _FUNCTIONS.items() if part in varying}


def _list_varying_parts(days: Array) -> set[str]:
    hours = np.round(days * 86_400) // 3600
    months = np.floor(days).astype("datetime64[D]").astype("datetime64[M]").astype(np.int64)
    parts = {"hour": hours % 24, "weekday": np.floor(days) % 7, "month": months % 12, "year": months // 12}
    return {part for part, values in parts.items() if np.ptp(values) > 0}


def find_clocks(columns: Sequence[SiteColumn]) -> list[Clock]:
    """Return the times of events among columns that every site has. The weekday of a birth predicts nothing."""
    clocks = [
        Clock((column.name,), [part.to_float64() for part in column.parts])
        for column in columns
        if column.kinds == {"date"}
    ]
    if find_row_order(clocks) is None:
        clocks += _find_spread_date(columns)
    return [clock for clock in clocks if not _holds_births(clock)]


def find_row_order(clocks: Sequence[Clock]) -> Clock | None:
    """Return the time by which the rows are ordered, if they are."""
    best = max(clocks, key=Clock.measure_order, default=None)
    return best if best is not None and best.measure_order() >= _MIN_ORDER else None


def _measure_order(days: Array) -> float:
    steps = np.sign(np.diff(days))
    if not steps.any():
        return 0.0

    # The direction of the steps shows series that follow each other, and the correlation one with local disorder.
    direction = abs(steps.sum()) / np.count_nonzero(steps)
    return max(float(direction), abs(_correlate_with_position(days)))


def _correlate_with_position(days: Array) -> float:
    """Return the correlation between the ranks of the rows' times and their positions."""
    distinct, ranks = np.unique(days, return_inverse=True)
    if len(distinct) < 2:
        return 0.0
    return float(np.corrcoef(ranks, np.arange(len(days)))[0, 1])


def _holds_births(clock: Clock) -> bool:
    """Return whether dates are named as births, or are whole days that are scattered over more than a generation."""
    if is_named(_BIRTH, clock.columns[0]):
        return True

    days = max(clock.known_days, key=len)
    if len(days) < _MIN_STEPS or (days % 1).any():
        return False

    early, late = np.quantile(days, [0.02, 0.98])
    if late - early < _GENERATION_DAYS:
        return False

    # A series of that length, such as a station's daily weather, has even steps and as many rows at each of them.
    distinct, rows = np.unique(days, return_counts=True)
    steps = np.diff(distinct)
    has_even_steps = np.isclose(steps, np.median(steps), rtol=0.1).mean() > 0.7
    has_even_rows = np.mean(rows == np.median(rows)) > 0.7
    return not (has_even_steps and has_even_rows)


def _find_spread_date(columns: Sequence[SiteColumn]) -> list[Clock]:
    """Find a year, a month and a day in separate columns, by their ranges and by the order that they give the rows."""
    years = _select_integers(columns, 1900, range(1900, 2101))
    if not years:
        return []

    months = _select_integers(columns, 1, range(2, 13))
    days = _select_integers(columns, 1, range(28, 32))
    pairs = [(year, month) for year in years for month in months if _is_sorted(_join_date(year, month))]
    clocks = [_join_date(year, month, day) for year, month in pairs for day in days]
    clocks += [_join_date(year, month) for year, month in pairs]
    return [clock for clock in clocks if _is_sorted(clock)][:1]


def _select_integers(columns: Sequence[SiteColumn], lowest: int, highest: range) -> list[SiteColumn]:
    """Return the columns of integers that have no value below ``lowest``, and their maximum in ``highest``."""
    selected = []
    for column in columns:
        if column.kinds == {"integer"}:
            values = np.concatenate(column.values)
            if values.min() >= lowest and int(values.max()) in highest:
                selected.append(column)
    return selected


def _is_sorted(clock: Clock) -> bool:
    """Return whether nearly all steps go one way. A correlation would accept any small number as the month of a sorted year."""
    steps = np.concatenate([np.sign(np.diff(days)) for days in clock.known_days])
    return bool(steps.any() and abs(steps.sum()) >= _MIN_ORDER * np.count_nonzero(steps))


def _join_date(*columns: SiteColumn) -> Clock:
    """Return the clock of a year, a month and perhaps a day."""
    site_days = []
    for year, month, *day in zip(*(column.parts for column in columns), strict=True):
        is_known = year.valid & month.valid
        months = np.where(is_known, 12 * (year.values - 1970) + month.values - 1, 0)
        first_days = months.astype("datetime64[M]").astype("datetime64[D]").astype(np.int64)

        days = np.where(is_known, first_days, np.nan)
        if day:
            days += day[0].to_float64() - 1
        site_days.append(days)

    return Clock(tuple(column.name for column in columns), site_days)
