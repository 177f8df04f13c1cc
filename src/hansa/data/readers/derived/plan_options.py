"""Applies a plan's modelling options to a table that its owner's options have already parsed, mapped and hidden.

The plan's author need not own the rows. The options therefore reach only the columns that the owner offers, and a hidden
column is treated like an absent one.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from hansa.core.study import Study
from hansa.core.study.selection import require_column
from hansa.core.table import Table
from hansa.core.table.spelling import fold
from hansa.data.option_values import parse_list
from hansa.data.readers.shared_options import parse_table_options
from hansa.data.readers.table_options import TableOptions
from hansa.data.train_test_split import get_split_column
from hansa.errors import DataError, find_closest

_DELIBERATE: Final = {"missing": "drop", "standardize": "party"}
"""The values of a source's options that a learner's default would otherwise replace unnoticed."""


def apply_plan_options(options: TableOptions, table: Table) -> TableOptions:
    """Return a source's options with those of its study in their place. ``drop`` then lists only the plan's columns.

    Raises:
        DataError: an option gives a role to a column that the table does not offer.
    """
    study = options.study
    stated = dict(study.options)
    for option in ("split_key", "dates"):  # these change no cell, so they apply once the table is encoded
        stated.pop(option, None)
    parsed = parse_table_options(**stated)

    changes = {option: getattr(parsed, option) for option in stated}
    changes["drop"] = tuple(map(table.resolve, parsed.drop))
    changes["encode"] = tuple(dict.fromkeys([*options.encode, *map(table.resolve, parsed.encode)]))
    for option in ("weight", "event", "exposure"):
        if changes.get(option):
            changes[option] = _find_stored_column(option, changes[option], table, [getattr(options, option)])

    kind, _, column = parsed.split_by.partition(":")
    if column:
        # A split by group only compares the values, so it may use an identifier that no plan can read.
        identifiers = [options.person, *options.ids] if kind == "group" else []
        reserved = [get_split_column(options.split_by), *identifiers]
        changes["split_by"] = f"{kind}:{_find_stored_column('split_by', column, table, reserved)}"

    for option, value in _DELIBERATE.items():
        if getattr(options, option) == value and changes.get(option, value) != value:
            remedy = f'to keep it, set {option} = "{value}" in the plan\'s [preparation]'
            warnings.warn(f"the plan replaces the source's option {option}={value}; {remedy}", stacklevel=2)

    if study.replaces_target(options.target):  # these options describe the source's own target
        options = replace(
            options, threshold=None, task="auto", event="", event_value=(), exposure="", positive_class=""
        )
    return replace(options, ids=options.ids if study.is_vertical else (), **changes)


def list_empty_dates(study: Study, table: Table, features: Sequence[str], *, is_private: bool) -> list[str]:
    """Return the features that the plan declares to hold dates, but that have none here, and so would pass for numbers.

    Raises:
        DataError: such a column holds other values. Under DP, no single row may decide that, so most of the rows must.
    """
    declared = dict(study.options).get("dates", ())
    names = [table.resolve(name) for name in (parse_list(declared) if isinstance(declared, str) else declared)]
    columns = [
        name for name in names if name in features and name not in table.variables and table[name].kind != "date"
    ]

    for name in columns:
        has_value = table[name].valid
        if has_value.sum() > (len(has_value) / 2 if is_private else 0):
            raise DataError(
                f"the plan lists '{name}' under dates, but the column holds other values; name it in the source's"
                " parse_dates, or correct the plan"
            )
    return columns


def _find_stored_column(option: str, name: str, table: Table, reserved: Sequence[str]) -> str:
    """Return the table's spelling of a column that it offers, or that its owner has ``reserved`` for this use."""
    for column in reserved:
        if fold(column) == fold(name):
            return column

    column = require_column(name, table, f"{option} names")
    if column in table.variables:
        raise DataError(f"{option} needs a column of the table, but '{name}' is one of the plan's variables")
    return column


def warn_of_misspelled_drops(dropped: Sequence[str], features: Sequence[str], columns: Sequence[str]) -> None:
    """Warn of a dropped name that resembles a feature. Its absence is no error, because only other sites may have it."""
    known = set(map(fold, columns))
    for name in dropped:
        closest = None if fold(name) in known else find_closest(name, features)
        if closest:
            warnings.warn(f"the plan drops '{name}', which this table lacks; '{closest}' stays a feature", stacklevel=2)
