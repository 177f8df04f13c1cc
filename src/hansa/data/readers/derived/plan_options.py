"""Lays a plan's modelling options over those of a site's source, for :mod:`.study_table`.

Two people give options for one table. The site's owner writes the *source's* options, which say how the file is parsed and
which of its columns are *offered* to plans. The plan's author writes the *plan's* options, mostly in ``[preparation]``, which
say how the offered columns become a model's inputs. Those arrive here as ``study.options``.

Where both state an option, the plan's value applies. With ``missing=drop&encode=ward`` in the source, and
``missing = "mean"`` and ``encode = ["stage"]`` in the plan, gaps are imputed, and both columns are categorical: the lists
``encode`` and ``drop`` are exceptions, to which the plan can only add. A plan's mere default has already given way to the
source's option; see :mod:`hansa.plan.source_choices`.

The plan's author need not own the rows. The plan's options therefore reach only the offered columns, and a column that the
owner hides is treated like an absent one.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from hansa.core.study import Study
from hansa.core.study.selection import require_column
from hansa.core.table import Table
from hansa.core.table.spelling import fold
from hansa.data.option_values import parse_list
from hansa.data.readers.shared_options import parse_table_options
from hansa.data.readers.table_options import TableOptions
from hansa.data.train_test_split import get_split_column
from hansa.errors import DataError
from hansa.plan.source_choices import SOURCE_CHOICES

_APPLIED_LATER: Final = ("split_key", "dates")
"""The plan's options that change no cell, and so apply only once the table is encoded."""
_COLUMN_OPTIONS: Final = ("weight", "event", "exposure")
"""The options whose value is the name of one column."""
_DELIBERATE_CHOICES: Final = {"missing": "drop", "standardize": "party"}
"""The values of a source's options that an owner chooses on purpose, and that a plan should not replace unnoticed."""


def apply_plan_options(options: TableOptions, table: Table) -> TableOptions:
    """Return the options with which a site encodes its table for a plan.

    Args:
        options: the source's options. Their ``study`` holds the plan's.
        table: the parsed table, with the plan's variables.

    Raises:
        DataError: an option of the plan gives a role to a column that the table does not offer.
    """
    study = options.study
    changes = _read_plan_options(options, table)
    _warn_of_replaced_choices(options, changes)

    if study.replaces_target(options.target):
        options = _forget_source_outcome(options)

    # Only a vertical run needs the ID columns, by which the parties match their rows.
    ids = options.ids if study.is_vertical else ()
    return replace(options, ids=ids, **changes)


def _read_plan_options(source: TableOptions, table: Table) -> dict[str, Any]:
    """Return the new value of each option that the plan changes, with every column spelled as the table spells it."""
    stated = {option: value for option, value in source.study.options if option not in _APPLIED_LATER}
    stated.pop(SOURCE_CHOICES, None)  # it is no option of a table

    # Parsing fills in a default for every other option, and those defaults must not replace the source's values.
    parsed = parse_table_options(**stated)
    changes = {option: getattr(parsed, option) for option in stated}

    # The source's own `drop` was applied when the table was parsed, so only the plan's is left to apply.
    changes["drop"] = tuple(table.resolve(name) for name in parsed.drop)

    plan_categorical = [table.resolve(name) for name in parsed.encode]
    changes["encode"] = tuple(dict.fromkeys([*source.encode, *plan_categorical]))

    for option in _COLUMN_OPTIONS:
        name = changes.get(option)
        if name:
            source_column = getattr(source, option)
            changes[option] = _find_stored_column(option, name, table, reserved=[source_column])

    split_kind, _, split_column = parsed.split_by.partition(":")
    if split_column:
        reserved = _list_reserved_for_split(source, split_kind)
        stored_column = _find_stored_column("split_by", split_column, table, reserved)
        changes["split_by"] = f"{split_kind}:{stored_column}"

    return changes


def _list_reserved_for_split(source: TableOptions, split_kind: str) -> list[str]:
    """Return the columns by which a plan may split the rows, even if the table does not offer them."""
    reserved = [get_split_column(source.split_by)]
    if split_kind == "group":
        # A split by group only compares the values, so it may use an identifier that no plan can read.
        reserved += [source.person, *source.ids]
    return reserved


def _find_stored_column(option: str, name: str, table: Table, reserved: Sequence[str]) -> str:
    """Return the table's spelling of the column that an option of the plan names.

    Args:
        option: the option, for error messages.
        name: the column as the plan spells it.
        table: the table.
        reserved: the columns that the owner has set aside for this use, and that need not be offered otherwise.

    Raises:
        DataError: the column is neither reserved nor offered, or it is a variable that the plan computes.
    """
    for column in reserved:
        if fold(column) == fold(name):
            return column

    column = require_column(name, table, f"{option} names")
    if column in table.variables:
        raise DataError(f"{option} needs a column of the table, but '{name}' is one of the plan's variables")
    return column


def _warn_of_replaced_choices(source: TableOptions, changes: Mapping[str, Any]) -> None:
    for option, value in _DELIBERATE_CHOICES.items():
        is_owners_choice = getattr(source, option) == value
        is_replaced = option in changes and changes[option] != value
        if is_owners_choice and is_replaced:
            remedy = f'to keep it, set {option} = "{value}" in the plan\'s [preparation]'
            warnings.warn(f"the plan replaces the source's option {option}={value}; {remedy}", stacklevel=3)


def _forget_source_outcome(source: TableOptions) -> TableOptions:
    """Reset the options that describe the source's own target, for a plan that predicts something else."""
    without_times = replace(source, event="", event_value=(), competing_value=(), horizon=None)
    return replace(without_times, threshold=None, task="auto", exposure="", positive_class="")


def list_empty_dates(study: Study, table: Table, features: Sequence[str], *, is_private: bool) -> list[str]:
    """Return the features that the plan lists under ``dates``, but in which this site has no date.

    A site recognizes a column of dates by its cells. An empty one would pass for numbers, and be encoded unlike the same
    column at the other sites, so the caller records it as a column of dates.

    Raises:
        DataError: such a column holds other values. Under DP, no single row may cause an error, so more than half must.
    """
    declared = dict(study.options).get("dates", ())
    if isinstance(declared, str):
        declared = parse_list(declared)

    without_dates = []
    for name in map(table.resolve, declared):
        is_stored_feature = name in features and name not in table.variables
        if is_stored_feature and table[name].kind != "date":
            without_dates.append(name)

    for name in without_dates:
        has_value = table[name].valid
        tolerated_values = len(has_value) / 2 if is_private else 0
        if has_value.sum() > tolerated_values:
            raise DataError(
                f"the plan lists '{name}' under dates, but the column holds other values; name it in the source's"
                " parse_dates, or correct the plan"
            )
    return without_dates
