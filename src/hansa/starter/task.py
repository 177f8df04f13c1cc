"""Chooses between classification and regression from the values of the target.

Text and a few distinct integers are classes. Other numbers mean regression, and so do integers of which one is too rare
to be a class, because those are usually counts or scores.
"""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Collection, Mapping

from hansa.data.readers.encoding.target import MAX_INFERRED_CLASSES
from hansa.errors import DataError
from hansa.starter.codes import MIN_LISTED_PEOPLE, MIN_PEOPLE, has_too_many_levels
from hansa.starter.guesses import Guess, guess_task
from hansa.starter.site_columns import SiteColumn


def find_stated_task(options: Mapping[str, str]) -> str:
    """Return the task that the options of the user's source imply; empty if they leave it open."""
    return options.get("task") or ("classification" if "threshold" in options else "")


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
        if has_too_many_levels(target):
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


def list_task_guesses(target: SiteColumn, task: str) -> list[Guess]:
    """Return the guess behind the result of :func:`choose_task`, if the target's values would suit both tasks."""
    is_ambiguous = target.kinds == {"integer"} and 2 < len(target.counts) <= MAX_INFERRED_CLASSES
    return [guess_task(target.name, task)] if is_ambiguous else []


def has_rare_numbers(target: SiteColumn, people: Collection[Counter[str]]) -> bool:
    """Return whether a target has more than two numbers, of which one is too rare to be a class.

    No node names such a value, and the plan should not list it, so the sites could not agree on the classes.
    ``people`` has the number of people with each value, at each site.
    """
    if target.kinds != {"integer"} or len(target.counts) <= 2:
        return False

    for value in target.counts:
        by_site = [counts[value] for counts in people]
        if max(by_site) < MIN_PEOPLE and sum(by_site) < MIN_LISTED_PEOPLE:
            return True
    return False
