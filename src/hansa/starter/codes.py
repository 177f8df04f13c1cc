"""The levels that a starter plan lists for a categorical feature, such as a diagnosis.

A node names only the levels that five of its own people hold, so the more sites share the rows, the fewer levels a run
would find. The starter has read all tables, and lists the levels that ten people hold across two or more sites.

*Disclosure*: the hub and every site receive the plan before any owner approves it. They learn that at least ten people
hold each listed level, but no count and no site. With two sites, each learns that the other has the level too.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from hansa.core.table.spelling import fold_category
from hansa.data.readers.categorical_columns import FEW_CATEGORIES, MAX_CATEGORIES, build_matcher
from hansa.data.readers.detection.categories import align_vocabularies
from hansa.data.readers.encoding.columns import MISSING_CATEGORY
from hansa.data.readers.value_format import ValueFormat
from hansa.starter.site_columns import SiteColumn

MIN_PEOPLE: Final = 5
"""A new node names no class or category that fewer people hold."""
MIN_LISTED_PEOPLE: Final = 2 * MIN_PEOPLE
"""A plan lists no level of a feature that fewer people hold at all sites together."""
_MIN_COVERAGE: Final = 0.1
"""Names and free text repeat now and then too, but their frequent values cover few of the rows."""
_MAX_LEVEL_CHARS: Final = 200
"""A run's schema holds no longer name."""


class Levels(NamedTuple):
    """The levels that a run will have for a column.

    Args:
        listed: the categories for the plan's codebook; none if the nodes are left to name them.
        share_without: the share of the rows whose value is none of the run's levels.
    """

    listed: Sequence[str]
    share_without: float


def choose_levels(column: SiteColumn, person: SiteColumn | None) -> Levels:
    """List the levels of a column that the nodes could also encode by themselves, if more rows then have a level.

    A list is closed. It shuts out the levels of a single site, and those of a later month, so it must gain something.
    """
    spellings = align_vocabularies(column.site_counts)
    people = _count_people(column, person, spellings)
    named = {level for level, count in people.items() if count.most_at_one_site >= MIN_PEOPLE}
    common = _select_common(people, len(column.parts))

    rows = Counter[str]()
    for text, count in column.counts.items():
        rows[spellings[text]] += count

    # A named level of fewer than ten people adds nothing to a model, so its loss does not count against the list.
    useful = [level for level in named if people[level].total >= MIN_LISTED_PEOPLE]
    if sum(rows[level] for level in common) > sum(rows[level] for level in useful):
        listed = _format_list(common)
        return Levels(listed, measure_unlisted(column, listed))

    n_without = sum(count for level, count in rows.items() if level not in named)
    return Levels((), n_without / sum(map(len, column.parts)))


def list_frequent_codes(column: SiteColumn, person: SiteColumn | None) -> list[str]:
    """Return the categories of a column that has too many to encode them all; none if they would say too little."""
    # Nine in ten rows of a listed code repeat an earlier row. This bound spares counting the people of an identifier.
    n_rows = column.counts.total()
    n_repeats = n_rows - len(column.counts)
    if n_repeats < _MIN_COVERAGE * n_rows / 2:
        return []

    # Each code gets its most common spelling.
    keys = {text: fold_category(text) for text in column.counts}
    usual = {keys[text]: text for text, _ in reversed(column.counts.most_common())}
    people = _count_people(column, person, {text: usual[key] for text, key in keys.items()})

    common = _select_common(people, len(column.parts))
    n_covered = sum(people[code].total for code in common)
    if len(common) < 2 or n_covered < _MIN_COVERAGE * sum(count.total for count in people.values()):
        return []
    return _format_list(common)


def measure_unlisted(column: SiteColumn, listed: Sequence[str]) -> float:
    """Return the share of the rows whose value a site will match to none of the listed categories."""
    match = build_matcher(listed, ValueFormat())
    n_unlisted = sum(count for text, count in column.counts.items() if match(text) is None)
    return n_unlisted / sum(map(len, column.parts))


class _People(NamedTuple):
    """The number of people who hold a level, and of the sites at which they are."""

    total: int
    most_at_one_site: int
    sites: int


def _count_people(column: SiteColumn, person: SiteColumn | None, spellings: Mapping[str, str]) -> dict[str, _People]:
    """Count the people of each level, given the level of each cell."""
    by_site = defaultdict[str, list[int]](list)
    everywhere: set[tuple[str, object]] = set()
    for (site, part), rows in zip(column.by_site.items(), column.site_counts, strict=True):
        holders = column.list_persons(site, person)
        people = Counter[str]()
        if holders is None:
            for text, count in rows.items():
                people[spellings[text]] += count
        else:
            cells = zip(part.to_list(), holders, strict=True)
            pairs = {(spellings[str(cell)], holder) for cell, holder in cells if cell is not None}
            people.update(level for level, _ in pairs)
            everywhere |= pairs

        for level, count in people.items():
            by_site[level].append(count)

    # The same key at two sites may be one patient who has visited both, so it counts once.
    distinct = Counter(level for level, _ in everywhere)
    return {
        level: _People(distinct[level] or sum(counts), max(counts), len(counts)) for level, counts in by_site.items()
    }


def _select_common(people: Mapping[str, _People], n_sites: int) -> list[str]:
    """Return the levels that a plan may list. If a site would refuse so many, return the most common ones."""
    # A value that only one of several sites has may be the name of a person who was not recognized.
    common = [
        level
        for level, count in people.items()
        if count.total >= MIN_LISTED_PEOPLE and count.sites >= min(2, n_sites) and len(level) <= _MAX_LEVEL_CHARS
    ]
    common.sort(key=lambda level: (-people[level].total, level))
    return common[: MAX_CATEGORIES - 1]  # one place is for the empty cells


def _format_list(levels: Collection[str]) -> list[str]:
    """Sort levels, so that the list does not rank them, and add that of empty cells, whether or not there are any."""
    return [*sorted(level for level in levels if level != MISSING_CATEGORY), MISSING_CATEGORY]


def has_too_many_levels(column: SiteColumn) -> bool:
    """Return whether a column has more levels than a site would encode, or most of its rows have a rare one."""
    counts = column.counts
    if len(counts) > MAX_CATEGORIES:
        return True

    rare_rows = sum(count for count in counts.values() if count < MIN_PEOPLE)
    return len(counts) > FEW_CATEGORIES and 2 * rare_rows > counts.total()
