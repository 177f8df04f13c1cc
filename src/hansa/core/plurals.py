"""Numbers with their nouns, for messages and reports."""

from __future__ import annotations


def format_count(number: float, singular: str, plural: str = "") -> str:
    """Return a number with its noun. By default, the plural is the singular with an s.

    >>> format_count(1, "round"), format_count(1200, "party", "parties")
    ('1 round', '1,200 parties')
    """
    plural = plural or f"{singular}s"
    noun = singular if number == 1 else plural
    return f"{number:,.0f} {noun}"
