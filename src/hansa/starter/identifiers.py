"""Recognition of columns that identify a row or a person, by their names and their values.

An identifier says nothing about new rows, and leaks the outcome if the table is sorted by it. Being unique is not enough
to be one, because a finely measured amount is unique too.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

import numpy as np

from hansa.core.tensor import Array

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
