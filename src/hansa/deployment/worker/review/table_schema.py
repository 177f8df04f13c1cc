"""The schema of a bound dataset, as its node publishes it in the data catalogue.

A column's coarse type depends on the rows, and so do the categories and classes that an owner publishes by listing them in
``share``. Row counts are never part of it, and neither are the columns that the binding drops or reserves, or whose names its
owner has not confirmed.
"""

from __future__ import annotations

import warnings
from typing import Any, Final

import numpy as np
from msgspec import UNSET, structs

from hansa.config.plan_files import LAZY
from hansa.core.table import Table
from hansa.core.table.run_schema import SHAREABLE
from hansa.core.table.table import LINKED_ROWS
from hansa.data import Dataset, codebook
from hansa.data.forms import adapt_to_query
from hansa.data.lazy.deferred import DeferredDataset
from hansa.data.read_context import ReadContext, TableCache
from hansa.data.readers.categorical_columns import sort_categories
from hansa.data.readers.detection.categories import fold
from hansa.data.readers.encoding.columns import MISSING_CATEGORY
from hansa.data.readers.encoding.target import MAX_INFERRED_CLASSES, name_threshold_classes
from hansa.data.signature.vocabularies import list_frequent
from hansa.data.site.binding import Binding
from hansa.data.site.confirmed_names import digest_names, select_confirmed
from hansa.data.sources import load_party
from hansa.deployment.wire.catalogue import (
    MAX_CATEGORIES,
    MAX_CLASSES,
    MAX_COLUMNS,
    MAX_LABEL_CHARS,
    ColumnEntry,
    ColumnRole,
    ColumnType,
    DatasetEntry,
    Private,
)
from hansa.errors import DataError

_BUILT_IN: Final = ("sklearn", "synthetic")
"""The schemes whose column names come from a library, and not from the owner's files."""
_MAX_SHOWN_NAMES: Final = 50


def describe_schema(
    binding: Binding, min_people: int | None = None, *, cache: TableCache | None = None
) -> DatasetEntry:
    """Return a dataset's catalogue entry, without a name. It has no columns if the source is no table.

    A category that the binding shares is listed if its codebook declares it, or if ``min_people`` is set and that many hold it.

    Raises:
        DataError: the table cannot be read or published.
    """
    table = _read_table(binding, cache)
    if table is None:
        return DatasetEntry("", classes=_limit_classes(binding.classes))

    usable = _list_usable_names(table)
    confirmed = _select_confirmed(binding, table)
    _require_publishable(confirmed)
    with warnings.catch_warnings(action="ignore"):  # a run that reads the data reports them
        columns = tuple(_add_levels(_describe_column(table, name), table, binding, min_people) for name in confirmed)

    if table.threshold is None:
        declared_classes = table.ordinal.get(table.target, ())
    else:
        declared_classes = name_threshold_classes(table.threshold)

    options = binding.source_options
    reserves_columns = bool(options.get("drop") or options.get("person")) or not set(table.names) <= set(usable)
    return DatasetEntry(
        "",
        columns=columns,
        classes=_limit_classes(binding.classes or declared_classes),
        hides_columns=reserves_columns or confirmed != usable,
        has_codebook="codebook" in options,
        private=_list_private(binding) or UNSET,
    )


def explain_unconfirmed(binding: Binding) -> str:
    """Tell the owner which names the catalogue lacks against the binding's intent, and how to confirm them; or return "".

    The text quotes names that may be a patient's row, so it is only for the owner's screen.

    Raises:
        DataError: the table cannot be read.
    """
    table = _read_table(binding, cache=None)
    if table is None:
        return ""

    usable = _list_usable_names(table)
    confirmed = _select_confirmed(binding, table)
    if isinstance(binding.publish, tuple):
        absent = [name for name in binding.publish if fold(name) not in map(fold, confirmed)]
        return f"publish lists {_quote(absent)}, but the table has no such column to publish" if absent else ""
    if confirmed == usable:
        return ""

    cause = "have changed" if isinstance(binding.publish, str) else "are not confirmed"
    return (
        f"it is published without columns, because their names {cause}. They read: {_quote(usable)}. If these are names"
        f' and not a row of data, set publish = "{digest_names(usable)}", or list the names to publish'
    )


def _quote(names: list[str]) -> str:
    more = f" and {len(names) - _MAX_SHOWN_NAMES} more" if len(names) > _MAX_SHOWN_NAMES else ""
    return ", ".join(map(repr, names[:_MAX_SHOWN_NAMES])) + more


def _read_table(binding: Binding, cache: TableCache | None) -> Table | None:
    """Return a binding's table, or None if its source is no table."""
    if binding.parsed_source.scheme in LAZY:
        return None

    with warnings.catch_warnings(action="ignore"):  # a run that reads the data reports them
        context = adapt_to_query(ReadContext(is_private=False, cache=cache), binding.parsed_source, None)
        source = load_party(binding.parsed_source, binding.options, context).data
        if isinstance(source, DeferredDataset) and source.in_memory:
            source = source.read()
        if not isinstance(source, Dataset) or not source.has_table:
            return None

        table = source.raw.get_table()
        for linked in table.linked.values():
            linked.read(None)
        return table


def _list_usable_names(table: Table) -> list[str]:
    """Return the names of the ID columns, and then of the columns that a plan can read."""
    readable = [name for name in table.names if name not in table.auxiliary and name != table.weight]
    linked = [
        f"{name}.{column}"
        for name, each in sorted(table.linked.items())
        for column in (LINKED_ROWS, *each.read(None).names)
    ]
    return [*table.ids, *readable, *linked]


def _select_confirmed(binding: Binding, table: Table) -> list[str]:
    names = _list_usable_names(table)
    if binding.parsed_source.scheme in _BUILT_IN and isinstance(binding.publish, bool):
        return names
    return select_confirmed(names, table, binding.publish, binding.source_options)


def _describe_column(table: Table, name: str) -> ColumnEntry:
    if name in table.ids:
        return ColumnEntry(name, "unknown", "id")
    if name not in table:  # a linked table's column, which plans can read although it is no feature
        linked, _, column = name.partition(".")
        column_type = "number" if column == LINKED_ROWS else _find_type(table.linked[linked].read(None), column)
        return ColumnEntry(name, column_type, "outcome")
    return ColumnEntry(name, _find_type(table, name), _find_role(table, name))


def _list_private(binding: Binding) -> tuple[Private, ...]:
    """Return what a model needs but no run learns. It follows from the binding's settings alone."""
    private: list[Private] = [kind for kind in SHAREABLE if not binding.shares(kind)]
    if binding.source_options.get("standardize", "none") != "none":
        private.append("statistics")
    return tuple(private)


def _add_levels(entry: ColumnEntry, table: Table, binding: Binding, min_people: int | None) -> ColumnEntry:
    """Return a column's entry with its categories or classes, if the binding explicitly shares them."""
    kind = {"feature": "categories", "target": "classes"}.get(entry.role)
    if kind not in (binding.share or ()) or entry.type in ("date", "unknown"):
        return entry

    options = binding.source_options
    declared = {fold(name): code.categories for name, code in codebook.read(options.get("codebook", {})).items()}
    levels = declared.get(fold(entry.name), ())
    if not levels and min_people is not None:
        levels = _list_frequent_levels(table, entry, options, min_people)

    fits = 0 < len(levels) <= MAX_CATEGORIES and all(len(level) <= MAX_LABEL_CHARS for level in levels)
    return structs.replace(entry, categories=levels) if fits else entry


def _list_frequent_levels(
    table: Table, entry: ColumnEntry, options: dict[str, Any], min_people: int
) -> tuple[str, ...]:
    """Return the levels of a column that enough people hold, in the order in which training encodes them."""
    column = table[entry.name]
    persons = None if table.persons is None else table.persons[column.valid]
    values = column.values[column.valid]

    if column.kind == "string":
        names = list(column.categories)
    else:
        distinct, values = np.unique(values, return_inverse=True)
        is_plain_target = entry.role == "target" and table.threshold is None and not table.outcomes
        are_few_integers = len(distinct) <= MAX_INFERRED_CLASSES and not (distinct % 1).any()
        if not (is_plain_target and are_few_integers) or options.get("task") == "regression":
            return ()
        names = [str(int(number)) for number in distinct.tolist()]

    frequent = list_frequent(names, values, persons, min_people)
    levels = [level for level in column.order if level in frequent] or list(sort_categories(frequent))

    # Under these options, an empty cell is a category of its own.
    if entry.role == "feature" and options.get("missing") in ("mean", "keep") and MISSING_CATEGORY not in levels:
        absent = ~column.valid
        absent_persons = None if table.persons is None else table.persons[absent]
        levels += list_frequent([MISSING_CATEGORY], np.zeros(absent.sum(), np.int64), absent_persons, min_people)
    return tuple(levels)


def _require_publishable(names: list[str]) -> None:
    """Check that the catalogue can hold these column names."""
    if len(names) > MAX_COLUMNS or any(len(name) > MAX_LABEL_CHARS for name in names):
        raise DataError(f"the catalogue holds at most {MAX_COLUMNS} columns, of {MAX_LABEL_CHARS} characters a name")


def _limit_classes(classes: tuple[str, ...]) -> tuple[str, ...]:
    """Return the classes, or none if the catalogue cannot hold them all."""
    if len(classes) <= MAX_CLASSES and all(len(name) <= MAX_LABEL_CHARS for name in classes):
        return classes
    return ()


def _find_role(table: Table, name: str) -> ColumnRole:
    """Return how a model would use a column."""
    if name == table.target:
        return "target"
    return "outcome" if name in table.outcomes else "feature"


def _find_type(table: Table, name: str) -> ColumnType:
    """Return a column's coarse type; ``"unknown"`` if it cannot be parsed."""
    try:
        column = table[name]
    except DataError:
        return "unknown"

    if column.kind == "date":
        return "date"
    if column.kind != "string":
        return "number"  # Integers are not told from reals, because one row can turn them into reals.
    if column.categories and {text.lower() for text in column.categories} <= {"false", "true"}:
        return "boolean"

    has_codes = table.infers_ordinal or name in table.ordinal or all(map(_is_number, column.categories))
    return "category" if has_codes else "string"


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True
