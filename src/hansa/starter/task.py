"""Chooses between classification and regression from the values of the target.

Text and a few distinct integers are classes. Other numbers mean regression, and so do more than ten distinct integers of
which one is rare, because those are usually counts or scores.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping

from hansa.core.plurals import format_count
from hansa.data.readers.encoding.target import MAX_INFERRED_CLASSES
from hansa.errors import DataError
from hansa.starter.codes import MIN_PEOPLE, has_too_many_levels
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


def warn_of_rare_classes(target: SiteColumn) -> None:
    """Warn of the classes that no site holds often enough to name them."""
    rare = [name for name in target.counts if all(counts[name] < MIN_PEOPLE for counts in target.site_counts)]
    if rare:
        warnings.warn(
            f"'{target.name}' has {format_count(len(rare), 'class', 'classes')} with fewer than {MIN_PEOPLE} rows at every"
            " site, which nodes will not name; list all classes as its categories under [codebook], or merge the rare"
            ' ones under [variables]. If the values are amounts, set task = "regression" instead',
            stacklevel=2,
        )
