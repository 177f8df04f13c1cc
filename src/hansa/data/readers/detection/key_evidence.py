"""The evidence in a column's values that they are keys, whatever the column is called.

No single sign suffices. Ages are consecutive, a sorted table has runs, a diagnosis code determines its description, and
no two sites share a town. :mod:`.identifiers` therefore combines them.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cached_property
from typing import Final, final

import numpy as np

from hansa.core.table import Column
from hansa.core.tensor import Array

MIN_EVIDENCE: Final = 20
"""The number of values from which a pattern is no longer taken for chance."""
_NEARLY_ALL: Final = 0.95
"""Exports have typing errors, and people move between sites, so no pattern is required of all values."""
_MAX_SAMPLE: Final = 2000
_LAST_NUMBER: Final = re.compile(r"(.*?)(\d{1,15})(\D*)")


@final
class Grouping:
    """The rows of one site, grouped by a column's values. Rows without a value belong to no group."""

    def __init__(self, column: Column) -> None:
        self.column = column
        rows = np.flatnonzero(column.valid)
        self._rows = rows[np.argsort(column.values[rows], kind="stable")]

        ordered = column.values[self._rows]
        self._is_first = np.ones(len(rows), bool)
        self._is_first[1:] = ordered[1:] != ordered[:-1]

        self.first_rows = self._rows[self._is_first]
        self.count = len(self.first_rows)
        self.repeats = len(rows) - self.count
        self.sizes = np.diff(np.flatnonzero(self._is_first), append=len(rows))

    @cached_property
    def values(self) -> Array:
        """The distinct values, in order."""
        return get_cells(self.column, self.first_rows)

    @cached_property
    def _pairs(self) -> tuple[Array, Array]:
        """An even sample of the pairs of rows that follow each other within a group."""
        later = np.flatnonzero(~self._is_first)[:: 1 + self.repeats // _MAX_SAMPLE]
        return self._rows[later - 1], self._rows[later]

    @property
    def is_in_runs(self) -> bool:
        """Whether the rows of a group are adjacent."""
        earlier, later = self._pairs
        return len(later) >= MIN_EVIDENCE // 2 and bool(np.mean(later - earlier == 1) >= _NEARLY_ALL)

    def determines(self, other: Column) -> bool:
        """Return whether another column is constant within each group."""
        is_equal = _compare(other, *self._pairs)
        return bool(is_equal.sum() >= _NEARLY_ALL * len(is_equal))

    def has_attribute(self, other: Column) -> bool:
        """Return whether another column is constant within each group, and changes erratically between the groups.

        A patient's sex is such an attribute. An age band is none of the age, since neighbouring ages share it.
        """
        within = _compare(other, *self._pairs)
        if len(within) < MIN_EVIDENCE or within.mean() < _NEARLY_ALL:
            return False

        # A column that is nearly constant would agree within any groups.
        earlier, later = self._pairs
        if _compare(other, earlier, np.roll(later, len(later) // 2)).sum() > 0.9 * within.sum():
            return False

        values = other.values[self.first_rows[other.valid[self.first_rows]]]
        steps = np.sign(np.diff(values))
        turns = np.count_nonzero(np.diff(steps[steps != 0]))
        return bool(turns >= max(4, len(values) // 5))


def get_cells(column: Column, rows: Array) -> Array:
    """Return some rows' values in a form that compares between sites, which the codes of strings do not."""
    values: Array = column.values[rows]
    return np.array(column.categories, object)[values] if column.kind == "string" else values


def _compare(column: Column, first: Array, second: Array) -> Array:
    """Return whether two rows are equal, for each pair that has both values."""
    is_known = column.valid[first] & column.valid[second]
    is_equal: Array = column.values[first[is_known]] == column.values[second[is_known]]
    return is_equal


def are_disjoint(site_values: Sequence[Array]) -> bool:
    """Return whether there are several sites, and they share hardly any of their distinct values."""
    sizes = [len(values) for values in site_values]
    shared = sum(sizes) - len({value for values in site_values for value in values.tolist()})
    return len(sizes) > 1 and shared <= 0.1 * (sum(sizes) - max(sizes))


def are_serial(values: Array) -> bool:
    """Return whether integers were issued in steps of one size, even if the table has only some of them.

    Two measurements are equal about half as often as they are one step apart. Serial numbers are often one step apart,
    and never equal.
    """
    gaps = np.diff(np.sort(values))
    _, counts = np.unique(gaps[gaps > 0], return_counts=True)
    steps = counts.max(initial=0)
    ties = np.count_nonzero(gaps == 0)
    is_consecutive = steps == len(gaps) >= MIN_EVIDENCE // 2
    return bool(is_consecutive or steps >= MIN_EVIDENCE + 10 * ties)


def look_issued(site_values: Sequence[Array]) -> bool:
    """Return whether values, one for each presumed person, were counted off or drawn by a register."""
    pooled = np.concatenate(site_values)
    if pooled.dtype != object:
        if pooled.min() < 0 or _are_round(pooled) or _are_dates(pooled):
            return False
        return any(map(are_serial, [*site_values, pooled])) or have_key_width(pooled)

    return are_long_codes(pooled) or all(map(_are_numbered, site_values))


def are_long_codes(texts: Array) -> bool:
    """Return whether most texts have more digits or characters than the codes of a classification need."""
    sample = [str(value) for value in texts[:_MAX_SAMPLE]]
    is_long_code = [sum(map(str.isdigit, text)) >= 5 or _is_token(text) for text in sample]
    return bool(np.mean(is_long_code) >= 0.8)


def have_key_width(numbers: Array) -> bool:
    """Return whether integers have the one length of drawn keys, whereas amounts of that size vary in theirs."""
    low = int(numbers.min())
    high = int(numbers.max())
    if low >= 10**6 and len(str(low)) == len(str(high)):
        return True
    if low >= 10**4 and high - low < low / 5:
        return True

    # Shorter keys, and those that have lost their leading zeros, fill the range of their digits evenly.
    limit = 10 ** len(str(high))
    start = limit // 10 if low >= limit // 10 else 0
    min_count = 2 * MIN_EVIDENCE if high < 10**5 else MIN_EVIDENCE  # a few incomes can look even too
    return high >= 10**4 and len(numbers) >= min_count and are_spread_evenly(numbers, start, limit)


def are_spread_evenly(numbers: Array, start: int, limit: int) -> bool:
    """Return whether numbers pass a Kolmogorov-Smirnov test for a uniform distribution, and lack a measurement's tails."""
    quantiles = (np.sort(numbers) - start) / float(limit - start)
    distance = np.abs(quantiles - np.linspace(0, 1, len(numbers))).max()
    return bool(distance < 1.7 / np.sqrt(len(numbers)) and np.ptp(quantiles) > 1 - 7 / len(numbers))


def _are_round(numbers: Array) -> bool:
    """Return whether most numbers end as prices do."""
    return bool(np.mean((numbers % 5 == 0) | (numbers % 100 == 99)) > 0.8)


def _are_dates(numbers: Array) -> bool:
    """Return whether all numbers are years, or can be read as YYYYMMDD."""
    if numbers.min() >= 1800 and numbers.max() <= 2100:
        return True
    is_in_range = (numbers >= 1800_00_00) & (numbers < 2100_00_00)
    return bool((is_in_range & (numbers // 100 % 100 <= 12) & (numbers % 100 <= 31)).all())


def _is_token(text: str) -> bool:
    return len(text) >= 8 and text.isascii() and text.isalnum() and not text.isalpha()


def _are_numbered(texts: Array) -> bool:
    """Return whether texts differ only in a number, as P-1 and P-17 do."""
    matches = [_LAST_NUMBER.fullmatch(str(text)) for text in texts[:_MAX_SAMPLE]]
    frames = [(match[1], match[3]) for match in matches if match]
    return len(frames) >= _NEARLY_ALL * len(matches) and len(set(frames)) == 1
