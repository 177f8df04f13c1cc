"""Recognition of columns that identify a row or a person, by their names and their values.

An identifier says nothing about new rows, and leaks the outcome if the table is sorted by it. Being unique is not enough
to be one, because a finely measured amount is unique too.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import numpy as np

from hansa.core.table import Column, Table
from hansa.core.tensor import Array
from hansa.errors import DataError, join_names

_PERSON: Final = (
    "pat|patient|person|subj|usubj|subject|participant|respondent|cust|customer|client|user|member|employee|student"
    "|borrower|applicant|account|household"
)
_NUMBER: Final = "no|nr|nbr|num|number|code|key"
PERSON_KEY: Final = re.compile(
    rf"({_PERSON}) ?(id|uid|uuid|hash|{_NUMBER})?|(.* )?({_PERSON}) id|id ({_PERSON})|id|pid|mrn|ssn"
)
KEY: Final = re.compile(rf"(.* )?(id|uid|uuid|guid)|id .*|({_PERSON})( ?id| ({_NUMBER}))|pid|mrn|ssn|row ?(names?|id)")
"""Names that say by themselves that a column holds keys."""
CONTACT: Final = re.compile(
    rf"(({_PERSON}|first|last|full|given|family|sur) ?)?name|(.* )?(e ?mail|phone|telephone|address)( ({_NUMBER}))?"
)
_POSSIBLE_KEY: Final = re.compile(rf"(.* )?({_NUMBER})|{_PERSON}|index|idx|row|order|serial|record|case")
_TIME: Final = re.compile(r"(.* )?(time|timestamp|date|year|month|week|day|hour|age)s?( .*)?")

_MIN_UNIQUE_SHARE: Final = 0.95
"""An export may repeat a few rows, so a key need not be quite unique."""
_MIN_EVIDENCE: Final = 20
"""The number of values from which a pattern is no longer taken for chance."""
_MIN_KEY_DIGITS: Final = 8


def is_named(pattern: re.Pattern[str], name: str) -> bool:
    """Return whether the words of a column's name match a pattern, however they are joined.

    >>> [is_named(KEY, name) for name in ("customerID", "Loan.Id", "uric_acid")]
    [True, True, False]
    """
    words = re.split(r"[\W_]+|(?<=[a-z])(?=[A-Z])", name)
    return pattern.fullmatch(" ".join(words).strip().lower()) is not None


def are_unique(values: Array) -> bool:
    """Return whether nearly all values differ."""
    return len(np.unique(values)) >= _MIN_UNIQUE_SHARE * len(values)


def is_integer_key(name: str, site_values: Sequence[Array]) -> bool:
    """Return whether a column of integers numbers the rows, within each site or across them."""
    if not all(map(are_unique, site_values)) or is_named(_TIME, name):
        return False

    pooled = np.concatenate(site_values)
    if is_named(_POSSIBLE_KEY, name) or any(map(_are_serial, [*site_values, pooled])):
        return True

    # Keys that are drawn at random have one length, whereas amounts of that size vary in theirs.
    digits = len(str(pooled.min()))
    return len(pooled) >= _MIN_EVIDENCE and _MIN_KEY_DIGITS <= digits == len(str(pooled.max()))


def describe_identifiers(table: Table) -> str:
    """Return a warning for the owner of a table that offers likely identifiers of people; empty if it offers none."""
    # Once the persons are named, a further key is most likely that of a row.
    patterns = [PERSON_KEY, CONTACT]
    has_persons = table.persons is not None
    if not has_persons:
        patterns += [KEY, _POSSIBLE_KEY]

    # Parsing every column of a wide table would be slow, and a key with an unknown name usually comes first.
    identifiers = []
    for index, name in enumerate(table.names):
        is_candidate = any(is_named(pattern, name) for pattern in patterns) or (index == 0 and not has_persons)
        if is_candidate and name != table.target:
            with suppress(DataError):  # no plan can read such a column either
                if _identifies_people(name, table[name]):
                    identifiers.append(repr(name))

    if not identifiers:
        return ""

    remedy = "list each under drop in the binding's options"
    if not has_persons:
        remedy = f"set person in the binding, so that thresholds and epsilon count people, or {remedy}"
    return f"{join_names(identifiers)} may identify people; {remedy}"


def _identifies_people(name: str, column: Column) -> bool:
    values = column.values[column.valid]
    if column.kind not in ("integer", "string") or len(np.unique(values)) < _MIN_EVIDENCE // 2:
        return False

    is_text = column.kind == "string"
    if is_named(PERSON_KEY, name) or (is_text and is_named(CONTACT, name)):  # these repeat with a person's rows
        return True
    if is_text or is_named(KEY, name):
        return are_unique(values) and not is_named(_TIME, name)
    return is_integer_key(name, [values])


def _are_serial(values: Array) -> bool:
    """Return whether integers were issued in steps of one size, even if the table has only some of them.

    Two measurements are equal about half as often as they are one step apart. Serial numbers are often one step apart,
    and never equal.
    """
    gaps = np.diff(np.sort(values))
    _, counts = np.unique(gaps[gaps > 0], return_counts=True)
    steps = counts.max(initial=0)
    ties = np.count_nonzero(gaps == 0)
    is_consecutive = steps == len(gaps) >= _MIN_EVIDENCE // 2
    return bool(is_consecutive or steps >= _MIN_EVIDENCE + 10 * ties)
