"""The record of what was detected, which a recipe stores under ``detected``.

It maps each file that is not plain CSV to its layout and, under ``columns``, to the format of each column that does
not hold plain numbers or categories.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from typing import Any, Final

from hansa.core.table.spelling import fold
from hansa.data.readers.detection.evidence import ColumnFormat
from hansa.data.readers.detection.numbers import find_unit_conflict
from hansa.data.readers.detection.values import UNAMBIGUOUS
from hansa.data.readers.raw_table import FileLayout
from hansa.errors import DataError, join_names

PERCENTAGES: Final = {"percentages": "as written"}
"""The entry by which a table's recipe says that ``35%`` is 35."""
SHARED_PERCENT: Final = "percent"
"""The unit of such a column in a run's schema. A hub stores schemas, and in those ``%`` means that it is 0.35."""
_MAX_DESCRIBED_FILES: Final = 10
_MAX_LISTED_ITEMS: Final = 5


def build_record(
    files: Sequence[str], layouts: Sequence[FileLayout], formats: Mapping[str, Sequence[ColumnFormat]]
) -> dict[str, Any]:
    """Return the record as plain data; ``formats`` holds each column's format in each file, or one for all."""
    record: dict[str, Any] = {}
    for index, file in enumerate(files):
        layout = layouts[index]

        columns = {}
        for name, by_file in formats.items():
            if by_file:
                column_format = by_file[0] if len(by_file) == 1 else by_file[index]
                columns[name] = _omit_empty(asdict(column_format))
        for name, unit in layout.units.items():
            columns[name] = {"unit": unit, **columns.get(name, {})}

        entry = {
            "delimiter": layout.delimiter.strip(","),  # the comma is the default, and is not recorded
            "encoding": layout.encoding,
            "lines_above": layout.lines_above,
            "skipped_lines": list(layout.skipped_lines),
            "renamed": dict(layout.renamed),
            "columns": _omit_empty(columns),
        }
        record[file] = _omit_empty(entry)

    return _omit_empty(record)


def get_formats(recipe: Mapping[str, Any]) -> dict[str, ColumnFormat]:
    """Return each column's recorded format. A separator or date order on which the files disagree is left unknown."""
    formats: dict[str, ColumnFormat] = {}
    for name, entries in _group_by_column(recipe.get("detected", {}).values()).items():
        # A file in which the order made no difference does not count against the others. If no single order remains,
        # UNAMBIGUOUS still marks the column as dates.
        date_orders = _collect(entries, "dates")
        date_order = _get_only(date_orders - {UNAMBIGUOUS})
        if date_orders and not date_order:
            date_order = UNAMBIGUOUS

        formats[name] = ColumnFormat(
            decimal=_get_only(_collect(entries, "decimal")),
            thousands=_get_only(_collect(entries, "thousands")),
            unit=_get_only(_collect(entries, "unit")),
            dates=date_order,
        )

    return formats


def get_units(recipe: Mapping[str, Any]) -> dict[str, str]:
    """Return the unit of each column that has one."""
    return _omit_empty({name: column.unit for name, column in get_formats(recipe).items()})


def require_same_units(name: str, units: Mapping[str, str]) -> None:
    """Check that a column has compatible units; ``units`` maps each table's description to its unit.

    Raises:
        DataError: two units differ.
    """

    def describe(unit: str) -> str:
        table = next(table for table in units if units[table] == unit)
        return f"is in {unit} in {table}" if unit else f"has no unit in {table}"

    conflict = find_unit_conflict(units.values())
    if conflict:
        first, second = conflict
        raise DataError(f"column '{name}' {describe(first)}, but {describe(second)}; convert it to one unit")


def merge_recipes(recipes: Mapping[str, Mapping[str, Any]]) -> Mapping[str, Any]:
    """Return the parties' common recipe with all their records; empty if they differ in more than their spelling.

    A recipe's *spelling* is how a party's files write their values, such as the delimiter or the decimal mark.

    Raises:
        DataError: a column's unit differs between parties.
    """
    units = {party: get_units(recipe) for party, recipe in recipes.items()}
    for name in {name for columns in units.values() for name in columns}:
        by_party = {f"site '{party}'": columns[name] for party, columns in units.items() if name in columns}
        require_same_units(name, by_party)

    if not recipes:
        return {}
    first, *others = recipes.values()
    if any(_omit_spelling(recipe) != _omit_spelling(first) for recipe in others):
        return {}

    return {**first, **merge_records(recipes)}


def merge_records(recipes: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """Return the ``detected`` entry for all parties' recipes, keyed by party instead of by file; nothing if it is empty."""
    record = {}
    for party, recipe in recipes.items():
        for entry in recipe.get("detected", {}).values():
            record[party] = entry

    return {"detected": record} if record else {}


def require_common_units(recipe: Mapping[str, Any], columns: Iterable[str]) -> None:
    """Check that the files or parties in a recipe's record agree on the units of these columns.

    Raises:
        DataError: two units differ.
    """
    for name in columns:
        units = {}
        for party, entry in recipe.get("detected", {}).items():
            for column, column_format in entry.get("columns", {}).items():
                if fold(column) == fold(name) and column_format.get("unit"):
                    units[f"site '{party}'"] = column_format["unit"]
        require_same_units(name, units)


def describe_record(recipe: Mapping[str, Any]) -> list[str]:
    """Describe a recipe's record in one line per file.

    >>> describe_record({"detected": {"north": {"delimiter": ";", "columns": {"dose": {"decimal": ",", "unit": "mg"}}}}})
    ["north: delimiter ';'; decimal ',', unit 'mg' in dose"]
    """
    lines = [f"{file}: {_describe_file(entry)}" for file, entry in recipe.get("detected", {}).items()]
    if len(lines) <= _MAX_DESCRIBED_FILES:
        return lines
    return [*lines[:_MAX_DESCRIBED_FILES], f"{len(lines) - _MAX_DESCRIBED_FILES} more files"]


def _describe_file(entry: Mapping[str, Any]) -> str:
    """Describe a file's layout, and then each format with the columns that have it."""
    parts = [f"{key} {entry[key]!r}" for key in ("delimiter", "encoding") if key in entry]
    if "lines_above" in entry:
        parts.append(f"table starts at line {entry['lines_above'] + 1}")
    if "skipped_lines" in entry:
        line_numbers = [str(number) for number in entry["skipped_lines"]]
        parts.append(f"no data in line {_abbreviate(line_numbers)}")
    if "renamed" in entry:
        parts.append(_abbreviate([f"{old} read as {new}" for old, new in entry["renamed"].items()]))

    by_format: dict[str, list[str]] = defaultdict(list)
    for name, column in entry.get("columns", {}).items():
        settings = (f"{value} dates" if key == "dates" else f"{key} {value!r}" for key, value in column.items())
        description = ", ".join(settings).removeprefix(f"{UNAMBIGUOUS} ")
        by_format[description].append(name)
    parts += [f"{description} in {_abbreviate(names)}" for description, names in by_format.items()]

    return "; ".join(parts)


def _omit_spelling(recipe: Mapping[str, Any]) -> dict[str, Any]:
    """Return what parties must agree on: a recipe without layouts and formats, but with its missing-value markers."""
    reading = dict(recipe.get("reading", {}))
    spelling = reading.pop("spelling", {})
    na_options = {key: value for key, value in spelling.items() if "na" in key.split("_")}  # such as na_values
    others = {key: value for key, value in recipe.items() if key not in ("detected", "layout", "reading")}
    return {**others, "reading": reading, **na_options}


def _group_by_column(entries: Iterable[Mapping[str, Any]]) -> dict[str, list[Mapping[str, str]]]:
    """Return each column's formats in the entries of several files."""
    columns: dict[str, list[Mapping[str, str]]] = defaultdict(list)
    for entry in entries:
        for name, column in entry.get("columns", {}).items():
            columns[name].append(column)
    return columns


def _collect(formats: Iterable[Mapping[str, str]], key: str) -> set[str]:
    """Return the distinct non-empty values of one field."""
    return {column_format.get(key, "") for column_format in formats} - {""}


def _get_only(values: set[str]) -> str:
    """Return the single element of a set, or an empty string if it has none or several."""
    return next(iter(values)) if len(values) == 1 else ""


def _abbreviate(items: Sequence[str]) -> str:
    return join_names(items, _MAX_LISTED_ITEMS)


def _omit_empty(mapping: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in mapping.items() if value}
