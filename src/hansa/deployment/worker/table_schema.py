"""The schema of a bound dataset, as its node publishes it in the data catalogue.

Only a column's coarse type depends on the rows. Row counts, inferred categories and inferred classes are never part of
it, and neither are the columns that the binding drops or reserves.
"""

from __future__ import annotations

import warnings
from urllib.parse import parse_qsl

from hansa.config.plan_files import LAZY
from hansa.config.source_strings import split_source
from hansa.core.table import Table
from hansa.data import Dataset
from hansa.data.forms import read_for_query
from hansa.data.lazy.deferred import DeferredDataset
from hansa.data.readers.encoding.target import name_threshold_classes
from hansa.data.sources import load_party
from hansa.deployment.wire.catalogue import (
    MAX_CLASSES,
    MAX_COLUMNS,
    MAX_LABEL_CHARS,
    ColumnEntry,
    ColumnRole,
    ColumnType,
    DatasetEntry,
)
from hansa.deployment.worker.binding import Binding
from hansa.errors import DataError


def describe_schema(binding: Binding) -> DatasetEntry:
    """Return a dataset's catalogue entry, without a name. It has no columns if the source is no table.

    Raises:
        DataError: the table cannot be read or published.
    """
    scheme, _, query = split_source(binding.source)
    if scheme in LAZY:
        return DatasetEntry("", classes=_limit_classes(binding.classes))

    with warnings.catch_warnings(action="ignore"):  # a run that reads the data reports them
        source = read_for_query(binding.source, None, lambda: load_party(binding.source, **binding.options))
        if isinstance(source, DeferredDataset) and source.in_memory:
            source = source.read()

        if not isinstance(source, Dataset) or not source.has_table:
            return DatasetEntry("", classes=_limit_classes(binding.classes))

        table = source.raw.get_table()
        options = {**dict(parse_qsl(query)), **binding.options}
        names = [name for name in table.names if name not in table.auxiliary and name != table.weight]
        _require_publishable([*names, *table.ids])

        # If an option names a column of the file, its first line is certainly a header.
        has_known_header = table.target or table.ids or "header" in options
        if source.raw.table is not None and not has_known_header:
            _require_header(table)

        columns = [ColumnEntry(name, _find_type(table, name), _find_role(table, name)) for name in names]

    if table.threshold is None:
        declared_classes = table.ordinal.get(table.target, ())
    else:
        declared_classes = name_threshold_classes(table.threshold)

    id_columns = [ColumnEntry(name, "unknown", "id") for name in table.ids]
    return DatasetEntry(
        "",
        columns=(*id_columns, *columns),
        classes=_limit_classes(binding.classes or declared_classes),
        hides_columns=bool(options.get("drop") or options.get("person")) or len(names) < len(table.names),
        has_codebook="codebook" in options,
    )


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


def _require_header(table: Table) -> None:
    """Reject a table whose column names look like a row, since a file without a header would publish its first one."""
    for name in table.names:
        column_type = _find_type(table, name)
        if column_type in ("number", "date"):
            looks_like_a_cell = not any(map(str.isalpha, name))
        else:
            looks_like_a_cell = column_type != "unknown" and name in table[name].categories
        if looks_like_a_cell:
            raise DataError("its first line looks like a row of data; name the columns with header=, or set target=")
