"""The choice of the task, and of what becomes of each column."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Final, Literal, NamedTuple

from hansa.core.plurals import format_count
from hansa.data.conversion import find_case_collision
from hansa.data.readers.categorical_columns import FEW_CATEGORIES, MAX_CATEGORIES
from hansa.data.readers.column_types import is_numeric_text
from hansa.data.readers.detection.identifiers import CONTACT, KEY, PERSON_KEY, are_unique, is_integer_key, is_named
from hansa.data.readers.encoding.target import MAX_INFERRED_CLASSES
from hansa.data.readers.value_format import ValueFormat
from hansa.errors import DataError
from hansa.starter.site_columns import SiteColumn

MIN_PEOPLE: Final = 5
"""A new node names no class or category that fewer people hold."""


class Choice(NamedTuple):
    """What a plan does with a column, and why. The reason quotes no cell."""

    action: Literal["keep", "encode", "drop", "group"]
    reason: str = ""


def choose_task(target: SiteColumn) -> str:
    """Return the task for a target; ``"auto"`` for numbers of which only the type is known.

    Raises:
        DataError: the column cannot be predicted.
    """
    counts = target.counts
    if target.error and (not counts or len(counts) > MAX_INFERRED_CLASSES):
        raise DataError(target.error)
    if not target.kinds or len(counts) == 1:
        raise DataError(f"target '{target.name}' has fewer than two values; choose another, or add a site's table")

    if "string" in target.kinds:
        if _has_too_many_levels(target):
            raise DataError(f"target '{target.name}' has {len(counts):,} texts, too many for classes; choose another")
        if target.error:
            warnings.warn(target.error, stacklevel=2)
        return "classification"

    if not counts:
        return "auto"
    if target.kinds != {"integer"} or len(counts) > MAX_INFERRED_CLASSES:
        return "regression"

    # Many values with a thin tail are counts or scores.
    has_tail = len(counts) > MAX_INFERRED_CLASSES // 2 and min(counts.values()) < MIN_PEOPLE
    return "regression" if has_tail else "classification"


def warn_of_rare_classes(target: SiteColumn) -> None:
    """Warn of the classes that no site holds often enough to name them."""
    rare = [name for name in target.counts if all(counts[name] < MIN_PEOPLE for counts in target.site_counts)]
    if rare:
        warnings.warn(
            f"'{target.name}' has {format_count(len(rare), 'class', 'classes')} with fewer than {MIN_PEOPLE} rows at every"
            " site, which nodes will not name; list all classes as its categories under [codebook], or merge the rare"
            " ones under [variables]",
            stacklevel=2,
        )


def choose_uses(columns: Mapping[str, SiteColumn], sites: int) -> dict[str, Choice]:
    """Return the choice for each column, by its name."""
    choices = {column.name: _choose_use(column, sites) for column in columns.values()}

    # A split has one group column. The coarsest, such as the household, keeps the finer ones together too.
    persons = [column for column in columns.values() if choices[column.name].action == "group"]
    persons.sort(key=lambda column: len(column.counts) or -len(column.name))
    return choices | {column.name: Choice("drop", "identifier") for column in persons[1:]}


def _choose_use(column: SiteColumn, sites: int) -> Choice:
    kinds = column.kinds
    if len(column.parts) < sites:
        return Choice("drop", "not at every site")
    if not kinds:
        return Choice("drop", "empty")
    if _is_repeated_person(column):
        return Choice("group", "a person's rows stay together")
    if _is_identifier(column):
        return Choice("drop", "identifier")

    if kinds == {"date"}:
        return Choice("keep", "dates, as days since 1970")
    if "date" in kinds:
        return Choice("drop", "dates at only some sites")
    if "string" in kinds or (kinds == {"integer"} and is_named(KEY, column.name)):
        return _choose_for_levels(column)
    return Choice("keep")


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


def _choose_for_levels(column: SiteColumn) -> Choice:
    """Decide on a column that holds text or codes at one site at least."""
    counts = column.counts
    numbers = sum(is_numeric_text(level, ValueFormat()) for level in counts)
    is_mostly_numbers = "string" in column.kinds and 2 * numbers > len(counts)
    is_mixed = bool(column.error) or (is_mostly_numbers and len(column.kinds) > 1)

    # As categories, measurements with a stray word among them would lose their order.
    if is_mixed and not 0 < len(counts) <= FEW_CATEGORIES:
        cause = column.error or f"column '{column.name}' holds numbers at some sites, and text at others"
        warnings.warn(f"{cause}. The plan leaves the column out", stacklevel=2)
        return Choice("drop", "not of one type")
    if _has_too_many_levels(column):
        return Choice("drop", "names, keys or free text")

    if column.kinds == {"integer"}:
        return Choice("encode", "codes")
    if is_mixed or numbers or any(part.kind != "string" for part in column.parts):
        return Choice("encode", "sites could differ on the type")

    for part in column.parts:
        if len(part.categories) > max(FEW_CATEGORIES, len(part) // 2):
            return Choice("encode", "many levels for a small site")
        if find_case_collision(part.categories):
            return Choice("encode", "levels differ only in case")
    return Choice("keep")


def _has_too_many_levels(column: SiteColumn) -> bool:
    """Return whether a column has more levels than a site would encode, or most of its rows have a rare one."""
    counts = column.counts
    rare_rows = sum(count for count in counts.values() if count < MIN_PEOPLE)
    return len(counts) > MAX_CATEGORIES or (len(counts) > FEW_CATEGORIES and 2 * rare_rows > counts.total())
