"""Detection under DP, where one row must not change how the others are read.

The format is the one that most rows have, and the other rows are invalid. A *reading* is the values that the cells have
under one convention: a decimal mark, or an order of day and month. Where some cells have two readings, as 1,234 and
01/02/2024 do, the winner must lead by :data:`MIN_LEAD` rows; a smaller lead is an error. Neighbouring tables thus never
get different readings.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Final, TypeAlias

from hansa.data.readers.detection.dates import DAY_FIRST, MONTH_FIRST, DateFields, split_date
from hansa.data.readers.detection.evidence import MIN_LEAD
from hansa.data.readers.detection.numbers import Quantity, is_known_unit, split_quantity
from hansa.errors import DataError

_Group: TypeAlias = dict[str, Quantity | DateFields | None]
"""Cells of one kind, each with its parts, or with None if the options already parse it."""
_DATES: Final = None
"""The key of the group of dates. The groups of numbers have their unit as the key."""


def read_by_majority(
    name: str,
    counts: Mapping[str, int],
    plain: Mapping[str, float],
    marks: Sequence[str],
    *,
    is_date: bool,
    units: bool,
) -> dict[str, float]:
    """Return the value of each cell that is a number or date in the majority's format.

    Args:
        name: the column's name.
        counts: the number of rows with each cell that is not missing.
        plain: the values of the cells that the options parse.
        marks: the decimal marks that the options leave possible.
        is_date: whether the options declare the column as dates.
        units: whether numbers may have a unit.

    Raises:
        DataError: too few rows decide between two readings.
    """
    groups = _group_cells(counts, plain, marks, is_date=is_date, units=units)
    if not groups:
        return {}

    # Keep the unit, or the dates, that most rows have. Sorting first breaks a tie independently of the rows' order.
    majority_key = max(sorted(groups, key=str), key=lambda key: _count_rows(groups[key], counts))
    group = groups[majority_key]
    holds_dates = majority_key is _DATES

    # Rank the readings by the number of rows that are valid under them.
    conventions: Sequence[str] = (DAY_FIRST, MONTH_FIRST) if holds_dates else (marks or ["."])
    readings = [_read_group(group, plain, convention) for convention in conventions]
    winner, *others = sorted(readings, key=lambda reading: -_count_rows(reading, counts))
    runner_up = others[0] if others else winner

    ambiguous = {text for text, value in winner.items() if text in runner_up and runner_up[text] != value}
    lead = _count_rows(winner, counts) - _count_rows(runner_up, counts)
    if not ambiguous or lead >= MIN_LEAD:
        return winner

    # No reading has won. If at most one row depends on the choice, only that row is invalid.
    if holds_dates:
        settled = {text: value for text, value in winner.items() if runner_up.get(text) == value}
    else:  # a period is a decimal point by default
        default_reading = readings[0]
        settled = {text: value for text, value in default_reading.items() if "," not in text}

    unsettled_rows = _count_rows(group.keys() - settled.keys(), counts)
    if lead <= 1 and unsettled_rows <= 1:
        return settled

    option = f"parse_dates={name} and date_format=" if holds_dates else "decimal= and thousands="
    raise DataError(
        f"column '{name}' holds '{min(ambiguous)[:60]}', which has two readings, and under DP too few rows decide "
        f"between them; set {option}"
    )


def _group_cells(
    texts: Collection[str], plain: Mapping[str, float], marks: Sequence[str], *, is_date: bool, units: bool
) -> dict[str | None, _Group]:
    """Group the cells that are numbers by their unit, and those that are dates under :data:`_DATES`."""
    groups: dict[str | None, _Group] = defaultdict(dict)
    for text in texts:
        quantity = None if is_date else split_quantity(text)
        if quantity and any(quantity.parse(mark) is not None for mark in marks):
            if quantity.unit in ("", "%") or (units and is_known_unit(quantity.unit)):
                groups[quantity.unit][text] = quantity
        elif text in plain and is_date:
            groups[_DATES][text] = None
        elif text in plain:
            unit = "%" if text.endswith("%") else ""
            groups[unit][text] = None
        else:
            date = split_date(text)
            if date:
                groups[_DATES][text] = date

    return groups


def _read_group(group: _Group, plain: Mapping[str, float], convention: str) -> dict[str, float]:
    """Return the values of the cells that are valid under a decimal mark or date order."""
    values = {}
    for text, parts in group.items():
        value = plain[text] if parts is None else parts.parse(convention)
        if value is not None:
            values[text] = value
    return values


def _count_rows(texts: Collection[str], counts: Mapping[str, int]) -> int:
    return sum(counts[text] for text in texts)
