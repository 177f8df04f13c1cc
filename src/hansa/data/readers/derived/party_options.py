"""Applies a vertical plan's modelling options to the table source of one party.

The ids decide how a file is parsed, and a prediction encodes the source's table again. The plan's options therefore become
the source's own before it is read, once it is clear that they name no column that the owner hides. Only ``drop`` and
``encode`` wait for the table, because it may lack their columns, and its digest must cover a column that one plan drops.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from hansa.core.study import Study
from hansa.core.table.spelling import fold
from hansa.data.readers.table_options import PlannedOptions, TableOptions
from hansa.errors import DataError, nearest
from hansa.plan.preparation import list_names
from hansa.plan.role_options import (
    COLUMN_LISTS,
    MISSING_FALLBACK,
    find_changes,
    list_option_columns,
    override_options,
)


def merge_party_options(own: Mapping[str, Any], study: Study, name: str) -> tuple[dict[str, Any], PlannedOptions]:
    """Return the options of the source ``name`` with those of a vertical study, and the rest, which needs the table.

    Raises:
        DataError: the study names a column that the source hides or reserves.
    """
    stated = dict(study.options)
    fallback = stated.pop(MISSING_FALLBACK, "")

    own_ids = set(map(fold, list_names(own.get("ids", ()))))
    other_ids = []
    if own_ids and own_ids != set(map(fold, list_names(stated.get("ids", ())))):
        other_ids = list_names(stated.pop("ids", ()))

    for option, value in find_changes(own, stated).items():
        _require_offered(option, value, own, str(stated.get("target", "")), name)

    own_lists = {option: own[option] for option in COLUMN_LISTS if option in own}
    merged = override_options({option: own[option] for option in own if option not in own_lists}, stated)
    if fallback and merged.get("standardize", "none") != "none":  # the moments need every value
        fallback = "mean"

    planned = PlannedOptions(
        drop=tuple(list_names(merged.pop("drop", ()))),
        encode=tuple(list_names(merged.pop("encode", ()))),
        missing_fallback="" if "missing" in merged else fallback,
        other_ids=tuple(other_ids),
        features=tuple(list_names(merged.pop("features", ()))),
    )

    definitions = replace(study, options=()) if study else Study()
    return {**merged, **own_lists, "study": definitions}, planned


def _require_offered(option: str, value: Any, own: Mapping[str, Any], planned_target: str, name: str) -> None:
    """Check that a plan may change one of a source's options to this value."""

    def find_own_columns(*options: str) -> set[str]:
        return {fold(column) for each in options for column in list_option_columns(each, own.get(each, ""))}

    columns = list_option_columns(option, value)
    if option == "person" and own.get(option):
        raise DataError(
            f"{name}: the plan has person={value}, but the table is offered with person={own[option]}; name the same"
            " column in both"
        )

    offered = set(map(fold, list_names(own.get("features", ()))))
    read = list_names(value) if option == "features" else columns
    unlisted = [column for column in read if offered and fold(column) not in offered | find_own_columns(*own)]
    if unlisted:
        raise DataError(f"{name}: the plan's {option} names the column '{unlisted[0]}', which the table does not offer")

    hidden = set(map(fold, list_names(own.get("drop", ()))))
    hidden |= find_own_columns("ids", "person", "party", "weight", "split_by")
    hidden -= find_own_columns(option)

    # Grouping only compares the values, so it may use an identifier that no plan can read.
    if option == "person" or (option == "split_by" and str(value).startswith("group:")):
        hidden -= find_own_columns("ids", "person")

    labels = find_own_columns("target", "event") | {fold(planned_target)}
    for column in columns:
        if fold(column) in hidden:
            raise DataError(
                f"{name}: the plan's {option} names the column '{column}', which the table does not offer; name"
                f" another, or its owner can set {option} in the binding"
            )
        if option in ("ids", "person", "split_by") and fold(column) in labels:
            raise DataError(
                f"{name}: the plan's {option} names the outcome '{column}', which the other sites would then learn;"
                " name another column"
            )


def check_other_ids(options: TableOptions, columns: Sequence[str], name: str) -> None:
    """Let a source's ids stand for the plan's only if they can be its own names for them, because it lacks those columns.

    Raises:
        DataError: the plan would match on other columns than the owner has chosen.
    """
    planned = options.planned.other_ids
    if not planned:
        return

    difference = (
        f"{name}: the plan has ids={','.join(planned)}, but the table is offered with ids={','.join(options.ids)}"
    )
    if len(planned) != len(options.ids) or set(map(fold, planned)) <= set(map(fold, columns)):
        raise DataError(f"{difference}; name the same columns in both")
    warnings.warn(f"{difference}, on which the run matches its rows", stacklevel=2)


def add_planned_columns(options: TableOptions, columns: Sequence[str]) -> TableOptions:
    """Return the options with those of the plan's columns to drop or encode that a table has.

    Raises:
        DataError: the table does not offer one of the listed features.
    """
    dropped = set(map(fold, options.planned.drop)) | _find_unlisted(options, columns)
    encoded = set(map(fold, options.planned.encode))
    visible = [column for column in columns if column not in options.drop]
    return replace(
        options,
        drop=(*options.drop, *(column for column in visible if fold(column) in dropped)),
        encode=(*options.encode, *(column for column in visible if fold(column) in encoded)),
    )


def _find_unlisted(options: TableOptions, columns: Sequence[str]) -> set[str]:
    """Return the folded names of the columns that are neither among the listed features nor have a role."""
    listed = options.planned.features
    if not listed:
        return set()

    visible = [column for column in columns if column not in options.drop]
    for feature in listed:
        if fold(feature) not in map(fold, visible):
            raise DataError(f"features lists '{feature}', which the table does not offer; {nearest(feature, visible)}")

    roles = (options.target, options.party, options.weight, options.event, options.exposure, *options.ids)
    kept = (*listed, *roles, *list_option_columns("split_by", options.split_by))
    return set(map(fold, visible)) - set(map(fold, kept))
