"""Decides for each column whether a starter plan uses it as a feature, drops it, or splits the rows by it.

- Row numbers, keys, names, free text and empty columns are dropped. A measurement stays, even if all its values differ.
- A column that only one site has, or that has one value at each site, is dropped, because it would identify the site.
- Measurements with stray words among them are dropped with a warning, because categories would lose their order.
- Codes, and categories that some site would read as numbers, are listed in ``encode``, so that all sites read them alike.
- Of a column with too many codes, the plan keeps the frequent ones; see :mod:`hansa.starter.codes`.
- A repeated key of a person becomes the ``split_by`` group, so that no person has both training and test rows.

``hansa init`` prints the reason for each column that it drops.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Sequence
from typing import Final, Literal, NamedTuple

from hansa.data.conversion import find_case_collision
from hansa.data.key_names import CONTACT, KEY, PERSON_KEY, is_named
from hansa.data.readers.categorical_columns import FEW_CATEGORIES
from hansa.data.readers.column_types import is_numeric_text
from hansa.data.readers.detection.identifiers import (
    are_unique,
    find_personal_columns,
    find_repeated_keys,
    find_site_columns,
    is_integer_key,
)
from hansa.data.readers.value_format import ValueFormat
from hansa.data.signature.vocabularies import list_unknown, make_vocabulary
from hansa.errors import join_names
from hansa.starter.codes import MIN_PEOPLE, has_too_many_levels, list_frequent_codes
from hansa.starter.site_columns import SiteColumn

_LETTERED_CODE: Final = re.compile(r"[A-Za-z]+\d[\w.]*")


class Choice(NamedTuple):
    """What a plan does with a column, and why. The reason quotes no cell.

    A column that splits the rows, by ``group`` or by ``time``, is no feature. ``codes`` are the only categories to keep.
    ``backbone`` reads a column of images or texts.
    """

    action: Literal["keep", "encode", "embed", "drop", "group", "time"]
    reason: str = ""
    codes: tuple[str, ...] = ()
    backbone: str = ""

    @property
    def is_feature(self) -> bool:
        """Whether the model predicts from the column."""
        return self.action in ("keep", "encode", "embed")


IDENTIFIER: Final = Choice("drop", "identifier")
CONSTANT: Final = Choice("drop", "constant, so it may name the site")


def find_person_keys(columns: Sequence[SiteColumn], target: SiteColumn) -> list[SiteColumn]:
    """Return the columns that identify people who have several rows, with the one to split by first."""
    shared = {column.name: column for column in columns if len(column.parts) == len(target.parts)}

    # A split has one group column. The coarsest, such as the household, keeps the finer ones together too.
    named = [name for name, column in shared.items() if column.kinds and _is_repeated_person(column)]
    named.sort(key=lambda name: len(shared[name].counts) or -len(name))

    cells = {column.name: column.parts for column in (*shared.values(), target)}
    recognized = find_repeated_keys(cells, target=target.name)
    return [shared[name] for name in dict.fromkeys([*named, *recognized])]


def choose_use(column: SiteColumn, sites: int, person: SiteColumn | None) -> Choice:
    """Decide on a column that is not among :func:`find_person_keys`."""
    kinds = column.kinds
    if len(column.parts) == 1 < sites:  # its sums would be those of one site, despite the secure sum
        return Choice("drop", f"only at {join_names(list(column.by_site))}")
    if not kinds:
        return Choice("drop", "empty")

    cells = {column.name: column.parts}
    if find_site_columns(cells) or _names_one_site(column):
        return Choice("drop", "names the site") if sites > 1 else CONSTANT
    if _is_identifier(column) or _is_repeated_person(column):
        return IDENTIFIER
    if person is not None and find_personal_columns(cells, [person.by_site[site] for site in column.by_site]):
        return IDENTIFIER

    if kinds == {"date"}:
        return Choice("keep", "dates, as days since 1970")
    if "date" in kinds:
        dated = [site for site, part in column.by_site.items() if part.kind == "date"]
        return Choice("drop", f"dates only at {join_names(dated)}")
    if "string" in kinds or (kinds == {"integer"} and is_named(KEY, column.name)):
        return _choose_for_levels(column, person)
    return Choice("keep")


def _names_one_site(column: SiteColumn) -> bool:
    """Return whether a site has just one level, which no other site has. A hub would exclude that site."""
    if "string" not in column.kinds and not is_named(KEY, column.name):
        return False

    for part, counts in zip(column.parts, column.site_counts, strict=True):
        if len(counts) == 1 and counts.total() >= max(MIN_PEOPLE, len(part) / 2):
            others = [make_vocabulary(list(other)) for other in column.site_counts if other and other is not counts]
            if all(list_unknown(levels, list(counts)) for levels in others):
                return True
    return False


def _is_repeated_person(column: SiteColumn) -> bool:
    """Return whether a column identifies persons, of whom some have several rows, or may have for all that is known."""
    if not is_named(PERSON_KEY, column.name):
        return False
    if not column.values:
        return is_named(KEY, column.name)

    persons = sum(map(len, column.site_counts))
    are_keys = len(column.counts) > (2 if is_named(KEY, column.name) else FEW_CATEGORIES) and "real" not in column.kinds
    return are_keys and persons < column.counts.total()


def _is_identifier(column: SiteColumn) -> bool:
    if is_named(KEY, column.name) and all(map(are_unique, column.values)):
        return True

    # A column such as "phone" or "address" may also say whether there is one, or for how many years.
    if is_named(CONTACT, column.name):
        is_varied_text = "string" in column.kinds and len(column.counts) > FEW_CATEGORIES
        return is_varied_text or all(map(are_unique, column.values))
    return column.kinds == {"integer"} and is_integer_key(column.name, column.values)


def _count_numbers(column: SiteColumn) -> int:
    """Return how many of a column's distinct values are numbers."""
    value_format = ValueFormat()
    return sum(is_numeric_text(level, value_format) for level in column.counts)


def _choose_for_levels(column: SiteColumn, person: SiteColumn | None) -> Choice:
    """Decide on a column that holds text or codes at one site at least."""
    counts = column.counts
    has_two_types = "string" in column.kinds and len(column.kinds) > 1
    is_mixed = bool(column.error) or (has_two_types and 2 * _count_numbers(column) > len(counts))

    # As categories, measurements with a stray word among them would lose their order. Codes such as 428 and V45 have none.
    are_codes = is_mixed and sum(bool(_LETTERED_CODE.fullmatch(level)) for level in counts) > FEW_CATEGORIES
    if is_mixed and not are_codes and not 0 < len(counts) <= FEW_CATEGORIES:
        with_text = join_names([site for site, part in column.by_site.items() if part.kind == "string"])
        cause = column.error or f"column '{column.name}' holds text at {with_text}, and numbers at the other sites"
        warnings.warn(f"{cause}. The plan leaves the column out", stacklevel=2)
        return Choice("drop", "its values are of mixed types")
    if has_too_many_levels(column):
        codes = list_frequent_codes(column, person)
        if codes:
            return Choice("encode", f"{len(counts):,} codes, of which the plan lists the frequent ones", tuple(codes))
        return Choice("drop", "names, keys or free text")

    if column.kinds == {"integer"}:
        return Choice("encode", "codes")
    if is_mixed or _count_numbers(column) or any(part.kind != "string" for part in column.parts):
        return Choice("encode", "the sites might otherwise read it as different types")

    for part in column.parts:
        if len(part.categories) > max(FEW_CATEGORIES, len(part) // 2):
            return Choice("encode", "it has many categories for the size of a small site")
        if find_case_collision(part.categories):
            return Choice("encode", "some categories differ only in upper and lower case")
    return Choice("keep")
