"""Checks that each column which a plan names in ``drop``, ``encode``, ``dates`` or ``split_key`` exists at some site.

One site may lack such a column, so no site can judge the plan alone. But a name that no site has is a mistake, and a model
would train on the very column that its author meant to drop. Each site therefore reports which of the names it has, and
the hub or the simulator merges the reports before any training.

A report depends only on the names of a table's columns, and never on its rows, so it costs no privacy budget.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final, TypeAlias

from hansa.core.escaping import printable
from hansa.core.row_keys import NO_SPLIT_KEY, SITE_AND_CONTENT
from hansa.core.study import Study
from hansa.core.table import Table
from hansa.core.table.spelling import INDEX_COLUMN, fold
from hansa.errors import nearest
from hansa.plan.preparation import AUTO, list_names

ListedColumn: TypeAlias = tuple[str, str]
"""An option of the plan, and a column that it names."""
ColumnMatch: TypeAlias = tuple[str, str, bool]
"""A :data:`ListedColumn`, and whether a site has it."""

_COLUMN_LISTS: Final = ("drop", "encode", "dates")
_MAX_NAME_CHARS: Final = 60


def list_columns(options: Mapping[str, Any], study: Study) -> tuple[ListedColumn, ...]:
    """Return the columns in a plan's modelling options that a site may lack. Every site must have those of other options.

    >>> list_columns({"drop": "name,hiv", "split_key": "auto", "weight": "survey"}, Study())
    (('drop', 'name'), ('drop', 'hiv'))
    """
    listed = [(option, name) for option in _COLUMN_LISTS for name in list_names(options.get(option, ()))]

    split_key = str(options.get("split_key", AUTO))
    if split_key not in (AUTO, NO_SPLIT_KEY, SITE_AND_CONTENT):
        listed.append(("split_key", split_key))
    return tuple((option, name) for option, name in dict.fromkeys(listed) if study.find_variable(name) is None)


def match_columns(listed: Sequence[ListedColumn], table: Table) -> tuple[ColumnMatch, ...]:
    """Return a site's report. A column that its owner hides counts as present, because the plan has then named it rightly."""
    omitted = set(map(fold, table.omitted))

    matches = []
    for option, name in listed:
        is_present = table.resolve(name) in table or fold(name) in omitted or bool(INDEX_COLUMN.fullmatch(name))
        matches.append((option, name, is_present))
    return tuple(matches)


def explain_unmatched(reports: Iterable[Sequence[ColumnMatch]], known: Collection[str]) -> str:
    """Return why a run must not start, given all sites' reports; empty if each column exists at some site.

    ``known`` are the names that may be suggested to the plan's author.

    >>> explain_unmatched([[("drop", "agee", False)], [("drop", "agee", False)]], ["age", "sex"])
    "no site has the column 'agee'; correct it in the plan's drop, or remove it; did you mean 'age'?"
    """
    matches = [match for report in reports for match in report]
    present = {name for _, name, is_present in matches if is_present}

    for option, name, _ in matches:
        if name not in present:
            cause = f"no site has the column '{printable(name, _MAX_NAME_CHARS)}'"
            remedy = f"correct it in the plan's {printable(option, _MAX_NAME_CHARS)}, or remove it"
            return f"{cause}; {remedy}; {nearest(name, known)}" if known else f"{cause}; {remedy}"
    return ""
