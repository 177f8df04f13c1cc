"""Recognition of columns that identify a row, a person or a site, by their names and their values.

An identifier says nothing about new rows, and leaks the outcome if the table is sorted by it. Being unique is not enough
to be one, because a finely measured amount is unique too.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Final, TypeAlias

import numpy as np

from hansa.core.table import Column, Table
from hansa.core.tensor import Array
from hansa.data.key_names import CONTACT, KEY, PERSON_KEY, POSSIBLE_KEY, is_named
from hansa.data.readers.detection.key_evidence import (
    MIN_EVIDENCE,
    Grouping,
    are_disjoint,
    are_serial,
    are_spread_evenly,
    get_cells,
    have_key_width,
    look_issued,
)
from hansa.errors import DataError, join_names

_TIME: Final = re.compile(r"(.* )?(time|timestamp|date|year|month|week|day|hour|age)s?( .*)?")

_MIN_UNIQUE_SHARE: Final = 0.95
"""An export may repeat a few rows, so a key need not be quite unique."""
_MIN_KEY_DIGITS: Final = 8
_MAX_ROWS: Final = 50_000
_MAX_CELLS: Final = 1_000_000
_MAX_COLUMNS: Final = 40
"""A node examines the start of a large table, since it does so for every run. Keys usually come first."""

SiteColumns: TypeAlias = Mapping[str, Sequence[Column]]
"""Each column's cells at every site, by its name. All columns list the same sites in the same order."""


def are_unique(values: Array) -> bool:
    """Return whether nearly all values differ."""
    return len(np.unique(values)) >= _MIN_UNIQUE_SHARE * len(values)


def is_integer_key(name: str, site_values: Sequence[Array]) -> bool:
    """Return whether a column of integers numbers the rows, within each site or across them."""
    if not all(map(are_unique, site_values)) or is_named(_TIME, name):
        return False

    pooled = np.concatenate(site_values)
    if is_named(POSSIBLE_KEY, name) or any(map(are_serial, [*site_values, pooled])):
        return True

    # Keys that are drawn at random have one length, whereas amounts of that size vary in theirs.
    digits = len(str(pooled.min()))
    return len(pooled) >= MIN_EVIDENCE and _MIN_KEY_DIGITS <= digits == len(str(pooled.max()))


def find_repeated_keys(columns: SiteColumns, *, target: str = "") -> list[str]:
    """Return the columns whose values look like the keys of people who have several rows, with the best one first.

    The target is evidence like any other column, but is never a key. Several sites give more evidence than one.

    >>> patient = np.repeat(np.arange(30), 4)
    >>> table = {"номер": 70001 + patient, "возраст": 20 + patient * 37 % 23}
    >>> find_repeated_keys({name: [Column.from_numbers(values)] for name, values in table.items()})
    ['номер']
    """
    keys = {}
    for name, parts in columns.items():
        if name != target and _may_hold_keys(name, parts):
            groupings = {site: Grouping(part) for site, part in enumerate(parts) if part.valid.any()}
            if _is_repeated_key(groupings, _omit(columns, name)):
                keys[name] = groupings

    counts = {name: sum(grouping.count for grouping in groupings.values()) for name, groupings in keys.items()}
    issued = [name for name in keys if look_issued([grouping.values for grouping in keys[name].values()])]
    if not issued:  # namesakes make a name coarser than its people, and a town is coarser still
        return sorted(keys, key=lambda name: -counts[name])[:1]

    # The coarsest key, such as the patient's beside that of the stay, keeps the finer ones together too. A doctor's
    # does not, and unlike a patient's it determines no other column.
    is_bare = {name: not _list_attributes(keys[name], _omit(columns, name)) for name in issued}
    gaps = {name: sum(np.count_nonzero(~part.valid) for part in columns[name]) for name in issued}
    return sorted(issued, key=lambda name: (is_bare[name], gaps[name], counts[name]))


def _omit(columns: SiteColumns, omitted: str) -> list[Sequence[Column]]:
    return [parts for name, parts in columns.items() if name != omitted]


def _list_attributes(groupings: Mapping[int, Grouping], others: Sequence[Sequence[Column]]) -> list[Sequence[Column]]:
    """Return the columns that describe a group, and not a row."""
    return [
        other
        for other in others
        if all(grouping.determines(other[site]) for site, grouping in groupings.items())
        and any(grouping.has_attribute(other[site]) for site, grouping in groupings.items())
    ]


def _may_hold_keys(name: str, parts: Sequence[Column]) -> bool:
    kinds = {part.kind for part in parts if part.valid.any()}
    return bool(kinds) and kinds <= {"integer", "string"} and not is_named(_TIME, name)


def _is_repeated_key(groupings: Mapping[int, Grouping], others: Sequence[Sequence[Column]]) -> bool:
    """Weigh the evidence on one column, given its groups by site and the table's other columns."""
    sites = list(groupings.values())
    count = sum(grouping.count for grouping in sites)
    repeats = sum(grouping.repeats for grouping in sites)
    if count < MIN_EVIDENCE or max(grouping.count for grouping in sites) < MIN_EVIDENCE // 2:
        return False
    if count >= _MIN_UNIQUE_SHARE * (count + repeats):
        return False
    if any(grouping.count >= MIN_EVIDENCE and 2 * grouping.sizes.max() > grouping.sizes.sum() for grouping in sites):
        return False  # such as an amount that is mostly zero

    values = [grouping.values for grouping in sites]
    is_text = any(grouping.column.kind == "string" for grouping in sites)
    is_issued = look_issued(values) and (is_text or _may_number_people(values))
    if not is_issued and not is_text:
        return False

    attributes = _list_attributes(groupings, others)
    is_in_runs = all(grouping.is_in_runs for grouping in sites if grouping.repeats >= MIN_EVIDENCE // 2)
    is_in_runs = is_in_runs and any(grouping.is_in_runs for grouping in sites)
    if not is_issued:
        return _are_names(sites, len(attributes), is_in_runs)

    # Ages and counts are consecutive too, so short numbers need more evidence than their form.
    has_key_form = is_text or all(map(have_key_width, values))
    if are_disjoint(values):
        is_counted_off = count >= 5 * MIN_EVIDENCE and not is_text and are_serial(np.concatenate(values))
        return has_key_form or is_counted_off or is_in_runs or bool(attributes)

    # A product's code means the same at all sites, whereas each site's patient 1 is somebody else.
    if attributes and len(sites) > 1:
        is_site_specific = not all(_agree_across_sites(groupings, attribute) for attribute in attributes)
        return is_site_specific and (is_text or all(are_serial(part) or part[0] <= 1 for part in values))
    if attributes:  # a short code may well determine one other column
        return has_key_form or is_in_runs or len(attributes) > 1

    # A table may also be sorted by the day of the month or by the week.
    counts_from_one = not is_text and all(part[0] <= 1 and part[-1] <= len(part) for part in values)
    is_calendar = max(map(len, values)) in (12, 24, 31, 52, 53, 365, 366)
    return is_in_runs and ((counts_from_one and not is_calendar) or has_key_form)


def _may_number_people(site_values: Sequence[Array]) -> bool:
    """Return whether each site's distinct integers may be keys. Without their ties, measurements look serial too."""
    pooled = np.concatenate(site_values)
    if have_key_width(pooled) or (are_disjoint(site_values) and are_serial(pooled)):
        return True

    numbers = max(site_values, key=len)
    may_be_ages = numbers[0] > 5 and numbers[-1] <= 120
    return not may_be_ages and are_spread_evenly(numbers, int(numbers[0]), int(numbers[-1]))


def _are_names(sites: Sequence[Grouping], attributes: int, is_in_runs: bool) -> bool:
    """Return whether texts without a register's form name people. A town has more rows, and a code is short."""
    values = [grouping.values for grouping in sites]
    has_few_rows = all(grouping.repeats < 50 * grouping.count for grouping in sites)
    if not has_few_rows or _are_short_codes(np.concatenate(values)):
        return False

    evidence = attributes + int(is_in_runs)
    return evidence >= 3 if len(sites) == 1 else evidence >= 1 and are_disjoint(values)


def _are_short_codes(texts: Array) -> bool:
    is_code = [len(text) < _MIN_KEY_DIGITS and any(map(str.isdigit, text)) for text in map(str, texts)]
    return bool(np.mean(is_code) > 0.5)


def _agree_across_sites(groupings: Mapping[int, Grouping], attribute: Sequence[Column]) -> bool:
    """Return whether a value that several sites hold has the same attribute at each."""
    seen: dict[object, object] = {}
    matches = []
    for site, grouping in groupings.items():
        is_known = attribute[site].valid[grouping.first_rows]
        cells = get_cells(attribute[site], grouping.first_rows[is_known])
        for value, cell in zip(grouping.values[is_known].tolist(), cells.tolist(), strict=True):
            if value in seen:
                matches.append(seen[value] == cell)
            seen[value] = cell
    return sum(matches) >= 0.9 * len(matches)


def find_personal_columns(columns: SiteColumns, key: Sequence[Column]) -> list[str]:
    """Return the columns that identify a person, given each site's column of person keys.

    Such a column is constant within a person, and differs between people. So does a baseline measurement, so a number
    must also have the form of a key. The key itself may be among the result.
    """
    persons = [Grouping(part) for part in key]
    return [name for name, parts in columns.items() if _may_hold_keys(name, parts) and _is_personal(parts, persons)]


def _is_personal(parts: Sequence[Column], persons: Sequence[Grouping]) -> bool:
    values = []
    for part, grouping in zip(parts, persons, strict=True):
        if not grouping.determines(part):
            return False

        rows = grouping.first_rows[part.valid[grouping.first_rows]]
        if len(rows):
            values.append(get_cells(part, rows))

    people = sum(map(len, values))
    if people < MIN_EVIDENCE // 2:
        return False

    share_within_sites = sum(len(set(part.tolist())) for part in values) / people
    if share_within_sites >= 0.9 and look_issued(values):
        return True

    pooled = np.concatenate(values)
    if pooled.dtype != object:
        return False

    # Among a few people, most diagnosis codes differ by chance. Names, on the other hand, are often shared.
    share = len(set(pooled.tolist())) / people
    if _are_short_codes(pooled):
        return people >= 5 * MIN_EVIDENCE and share >= 0.98
    return people >= MIN_EVIDENCE and share >= 0.6


def find_site_columns(columns: SiteColumns) -> list[str]:
    """Return the columns that have one value within each site, and not the same at all, so that they name the site.

    For a single site, these are its constant columns; only the other sites could tell which of them name it.
    """
    found = []
    for name, parts in columns.items():
        filled = [part for part in parts if part.valid.any()]
        if filled and all(np.ptp(part.values[part.valid]) == 0 for part in filled):
            constants = {get_cells(part, np.flatnonzero(part.valid)[:1])[0] for part in filled}
            if len(constants) > 1 or len(parts) == 1:
                found.append(name)
    return found


def describe_identifiers(table: Table, *, read: Collection[str] | None = None, counted: str = "") -> str:
    """Return a warning for the owner of a table that offers likely identifiers of people; empty if it offers none.

    Args:
        table: the columns that the binding offers.
        read: those that a run reads; None for all. Any other matters only if it shows that people have several rows.
        counted: the key by which the run counts people, if the binding names none.
    """
    columns = _read_columns(table)
    keys = _list_person_keys(table, columns)

    personal = list(keys)
    if table.persons is not None:
        personal += find_personal_columns(columns, [Column.from_numbers(table.persons[:_MAX_ROWS])])
    elif keys:
        personal += find_personal_columns(columns, columns[keys[0]])

    # Once the persons are named, a further key is most likely that of a row.
    has_persons = table.persons is not None or bool(counted)
    for name, (column,) in columns.items():
        if (not has_persons or _is_named_personal(name)) and _identifies_people(name, column):
            personal.append(name)

    uncounted = [] if has_persons else keys
    identifiers = [
        repr(name)
        for name in columns
        if name in personal and name != table.target and (read is None or name in read or name in uncounted)
    ]
    if not identifiers:
        return ""

    remedy = "list each under drop in the binding's options"
    if uncounted:
        remedy = f"{uncounted[0]!r} repeats, and thresholds and epsilon count rows until you set person in the binding"
    elif not has_persons:
        remedy = f"set person in the binding, so that thresholds and epsilon count people, or {remedy}"
    return f"{join_names(identifiers)} may identify people; {remedy}"


def is_person_key(table: Table, name: str) -> bool:
    """Return whether a column is a repeated key of people, and no other such key has rows in several of its groups."""
    columns = _read_columns(table)
    keys = _list_person_keys(table, columns)
    return name in keys and all(Grouping(columns[key][0]).determines(columns[name][0]) for key in keys)


def find_named_person_key(table: Table) -> str:
    """Return the repeating column whose name shows that it identifies people; empty if there is none, or it is ambiguous."""
    columns = _read_columns(table)
    keys_by_values = find_repeated_keys(columns, target=table.target)

    # A bare word, such as "household" or "subject", may also name a count or a category.
    named = [
        name
        for name in _list_person_keys(table, columns)
        if is_named(PERSON_KEY, name) and (is_named(KEY, name) or name in keys_by_values) and name != table.target
    ]

    # A customer's key keeps that of each account together, whereas a clerk's does neither.
    groupings = [Grouping(columns[name][0]) for name in named]
    return next((name for name in named if all(key.determines(columns[name][0]) for key in groupings)), "")


def _read_columns(table: Table) -> SiteColumns:
    """Parse the columns that may be identifiers, or be evidence of one."""
    rows = np.arange(min(len(table), _MAX_ROWS))
    width = min(_MAX_COLUMNS, 1 + _MAX_CELLS // max(len(table), 1))

    columns = {}
    for index, name in enumerate(table.names):
        if index < width or _is_named_personal(name) or is_named(KEY, name) or is_named(POSSIBLE_KEY, name):
            # The run may not read this column, so its faults are no news for the owner.
            with suppress(DataError), warnings.catch_warnings(action="ignore"):
                columns[name] = [table[name].take(rows)]
    return columns


def _is_named_personal(name: str) -> bool:
    return is_named(PERSON_KEY, name) or is_named(CONTACT, name)


def _list_person_keys(table: Table, columns: SiteColumns) -> list[str]:
    """Return the repeated keys of one site's table, by their names or by their values."""
    named = [
        name
        for name, (column,) in columns.items()
        if is_named(PERSON_KEY, name) and _identifies_people(name, column) and Grouping(column).repeats
    ]
    return list(dict.fromkeys([*named, *find_repeated_keys(columns, target=table.target)]))


def _identifies_people(name: str, column: Column) -> bool:
    values = column.values[column.valid]
    if column.kind not in ("integer", "string") or len(np.unique(values)) < MIN_EVIDENCE // 2:
        return False

    is_text = column.kind == "string"
    if is_named(PERSON_KEY, name) or (is_text and is_named(CONTACT, name)):  # these repeat with a person's rows
        return True
    if is_text or is_named(KEY, name):
        return are_unique(values) and not is_named(_TIME, name)
    return is_integer_key(name, [values])
