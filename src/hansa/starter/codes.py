"""The frequent codes of a column that has too many to encode them all, such as a diagnosis.

They are the only values of rows that a starter plan holds. Every site receives the plan, so it lists no code that a new
node would refuse to name.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from hansa.core.table.spelling import fold_category
from hansa.data.readers.categorical_columns import FEW_CATEGORIES, MAX_CATEGORIES
from hansa.data.readers.encoding.columns import MISSING_CATEGORY
from hansa.starter.site_columns import SiteColumn

MIN_PEOPLE: Final = 5
"""A new node names no class or category that fewer people hold."""
_MAX_CODES: Final = 100
"""Each code becomes a feature, and so adds to every histogram."""
_MIN_COVERAGE: Final = 0.1
"""Names and free text repeat now and then too, but their frequent values cover few of the rows."""


def list_frequent_codes(column: SiteColumn, person: SiteColumn | None) -> list[str]:
    """Return the categories for the plan's codebook; none if the frequent values would say too little."""
    by_site = [_count_people(column, person, site) for site in column.by_site]
    totals = sum(by_site, Counter[str]())

    frequent: list[str] = []
    for code, total in totals.most_common():
        if total < 2 * MIN_PEOPLE or len(frequent) == _MAX_CODES:
            break

        # A value that only one of several sites has may be the name of a person who was not recognized.
        holders = [counts[code] for counts in by_site if code in counts]
        if max(holders) >= MIN_PEOPLE and len(holders) >= min(2, len(by_site)):
            frequent.append(code)

    if len(frequent) < 2 or sum(totals[code] for code in frequent) < _MIN_COVERAGE * totals.total():
        return []

    # Each code gets its most common spelling. The list is sorted, so that it does not rank them.
    spellings = {fold_category(text): text for text, _ in reversed(column.counts.most_common())}
    codes = sorted(spellings[code] for code in frequent)
    if MISSING_CATEGORY not in frequent:
        codes.append(MISSING_CATEGORY)
    return codes


def _count_people(column: SiteColumn, person: SiteColumn | None, site: str) -> Counter[str]:
    """Return how many people of a site hold each code, however they spell it."""
    cells = column.by_site[site].to_list()
    holders = range(len(cells)) if person is None else person.by_site[site].to_list()
    codes = {cell: fold_category(str(cell)) for cell in set(cells)}

    # A dict keeps the order of the rows, so that ties between codes are broken alike in every process.
    pairs = dict.fromkeys(
        (codes[cell], holder) for cell, holder in zip(cells, holders, strict=True) if cell is not None
    )
    return Counter(code for code, _ in pairs)


def has_too_many_levels(column: SiteColumn) -> bool:
    """Return whether a column has more levels than a site would encode, or most of its rows have a rare one."""
    counts = column.counts
    rare_rows = sum(count for count in counts.values() if count < MIN_PEOPLE)
    return len(counts) > MAX_CATEGORIES or (len(counts) > FEW_CATEGORIES and 2 * rare_rows > counts.total())
