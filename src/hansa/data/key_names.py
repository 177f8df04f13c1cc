"""The names which say that a column or a field identifies rows or people."""

from __future__ import annotations

import re
from typing import Final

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
POSSIBLE_KEY: Final = re.compile(rf"(.* )?({_NUMBER})|{_PERSON}|index|idx|row|order|serial|record|case")


def is_named(pattern: re.Pattern[str], name: str) -> bool:
    """Return whether the words of a column's name match a pattern, however they are joined.

    >>> [is_named(KEY, name) for name in ("customerID", "Loan.Id", "uric_acid")]
    [True, True, False]
    """
    words = re.split(r"[\W_]+|(?<=[a-z])(?=[A-Z])", name)
    return pattern.fullmatch(" ".join(words).strip().lower()) is not None


def is_person_name(field: str) -> bool:
    """Return whether the name of a record's field, which may lie within an object, says that it identifies people.

    >>> [is_person_name(field) for field in ("meta.user_id", "customer.id", "agent.id")]
    [True, True, False]
    """
    leaf = field.rpartition(".")[2]
    return is_named(PERSON_KEY, field if leaf.lower() == "id" else leaf)
