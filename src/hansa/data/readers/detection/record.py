"""The record of what was detected, which a recipe stores under ``detected``.

It maps each file that is not plain CSV to its layout and, under ``columns``, to the format of each column that does
not hold plain numbers or categories.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from typing import Any, Final

from hansa.data.readers.detection.evidence import ColumnFormat
from hansa.data.readers.detection.numbers import find_unit_conflict
from hansa.data.readers.detection.values import UNAMBIGUOUS
from hansa.data.readers.raw_table import FileLayout
from hansa.errors import DataError

_MAX_DESCRIBED: Final = 10


def build_record(
    files: Sequence[str], layouts: Sequence[FileLayout], formats: Mapping[str, Sequence[ColumnFormat]]
) -> dict[str, Any]:
    """Return the record as plain data; ``formats`` holds each column's format in each file, or one for all."""
    record: dict[str, Any] = {}
    for index, file in enumerate(files):
        layout = layouts[index]
        columns = {
            name: _omit_empty(asdict(by_file[index % len(by_file)])) for name, by_file in formats.items() if by_file
        }
        columns |= {name: {"unit": unit, **columns.get(name, {})} for name, unit in layout.units.items()}
        entry = {
            "delimiter": layout.delimiter.strip(","),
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
        values = {
            key: {entry.get(key, "") for entry in entries} - {""} for key in ("decimal", "thousands", "unit", "dates")
        }
        order = _get_only(values["dates"] - {UNAMBIGUOUS}) or (UNAMBIGUOUS if values["dates"] else "")
        decimal, thousands, unit = (_get_only(values[key]) for key in ("decimal", "thousands", "unit"))
        formats[name] = ColumnFormat(decimal, thousands, unit, order)

    return formats


def get_units(recipe: Mapping[str, Any]) -> dict[str, str]:
    """Return the unit of each column that has one."""
    return _omit_empty({name: column.unit for name, column in get_formats(recipe).items()})


def require_same_units(name: str, units: Mapping[str, str]) -> None:
    """Check that a column has compatible units; ``units`` maps each table's description to its unit.

    Raises:
        DataError: two units differ.
    """
    conflict = find_unit_conflict(units.values())
    if conflict:
        places = {unit: table for table, unit in reversed(list(units.items()))}
        first, second = (f"{f'is in {unit}' if unit else 'has no unit'} in {places[unit]}" for unit in conflict)
        raise DataError(f"column '{name}' {first}, but {second}; convert it to one unit")


def merge_recipes(recipes: Mapping[str, Mapping[str, Any]]) -> Mapping[str, Any]:
    """Return the parties' common recipe with all their records; empty if they differ in more than their spelling.

    Raises:
        DataError: a column's unit differs between parties.
    """
    units = {party: get_units(recipe) for party, recipe in recipes.items()}
    for name in {name for columns in units.values() for name in columns}:
        require_same_units(name, {f"party '{party}'": units[party][name] for party in units if name in units[party]})

    first, *others = list(recipes.values()) or [{}]
    if any(_omit_spelling(recipe) != _omit_spelling(first) for recipe in others):
        return {}

    record = {party: entry for party, recipe in recipes.items() for entry in recipe.get("detected", {}).values()}
    return {**first, "detected": record} if record else first


def describe_record(recipe: Mapping[str, Any]) -> list[str]:
    """Describe a recipe's record in one line per file.

    >>> describe_record({"detected": {"north": {"delimiter": ";", "columns": {"dose": {"decimal": ",", "unit": "mg"}}}}})
    ["north: delimiter ';'; decimal ',', unit 'mg' in dose"]
    """
    lines = []
    for file, entry in recipe.get("detected", {}).items():
        parts = [f"{key} {entry[key]!r}" for key in ("delimiter", "encoding") if key in entry]
        if "lines_above" in entry:
            parts.append(f"table starts at line {entry['lines_above'] + 1}")
        if "skipped_lines" in entry:
            parts.append(f"no data in line {_abbreviate([*map(str, entry['skipped_lines'])])}")
        if "renamed" in entry:
            parts.append(_abbreviate([f"{old} read as {new}" for old, new in entry["renamed"].items()]))

        by_format = defaultdict[str, list[str]](list)
        for name, column in entry.get("columns", {}).items():
            settings = (f"{value} dates" if key == "dates" else f"{key} {value!r}" for key, value in column.items())
            by_format[", ".join(settings).removeprefix(f"{UNAMBIGUOUS} ")].append(name)

        parts += [f"{description} in {_abbreviate(names)}" for description, names in by_format.items()]
        lines.append(f"{file}: {'; '.join(parts)}")

    if len(lines) <= _MAX_DESCRIBED:
        return lines
    return [*lines[:_MAX_DESCRIBED], f"{len(lines) - _MAX_DESCRIBED} more files"]


def _omit_spelling(recipe: Mapping[str, Any]) -> dict[str, Any]:
    reading = dict(recipe.get("reading", {}))
    na_options = {key: value for key, value in reading.pop("spelling", {}).items() if "na" in key.split("_")}
    others = {key: value for key, value in recipe.items() if key not in ("detected", "layout", "reading")}
    return {**others, "reading": reading, **na_options}


def _group_by_column(entries: Iterable[Mapping[str, Any]]) -> dict[str, list[Mapping[str, str]]]:
    columns = defaultdict[str, list[Mapping[str, str]]](list)
    for entry in entries:
        for name, column in entry.get("columns", {}).items():
            columns[name].append(column)
    return columns


def _get_only(values: set[Any]) -> str:
    return next(iter(values)) if len(values) == 1 else ""


def _abbreviate(items: Sequence[str]) -> str:
    return ", ".join(items[:5]) + (f" and {len(items) - 5} more" if len(items) > 5 else "")


def _omit_empty(mapping: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in mapping.items() if value}
