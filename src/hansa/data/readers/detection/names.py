"""Matching of column names that differ in case or whitespace."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

from hansa.core.table.spelling import INDEX_COLUMN
from hansa.data.readers.detection.categories import fold, match_names
from hansa.data.readers.raw_table import RawTable


def match_columns(table: RawTable, wanted: Collection[str]) -> RawTable:
    """Rename the columns that unambiguously match a ``wanted`` name.

    If a header in capitals matches names in lower case, its other names are lowered too, so that the features are
    named as they are for a file with the lower-case header.
    """
    renamed = dict(match_names(wanted, table.columns))
    if not renamed:
        return table

    is_capitals = all(name == name.upper() for name in table.columns if not INDEX_COLUMN.fullmatch(name))
    matches_lower_case = all(name.islower() for name in renamed.values())
    are_distinct = len({fold(name) for name in table.columns}) == len(table.columns)
    if is_capitals and matches_lower_case and are_distinct:
        lowered = {name: name.lower() for name in table.columns if name not in wanted and name.isupper()}
        renamed = lowered | renamed

    columns = {renamed.get(name, name): cells for name, cells in table.columns.items()}
    layouts = []
    for layout in table.layouts:
        units = {renamed.get(name, name): unit for name, unit in layout.units.items()}
        layouts.append(replace(layout, units=units, renamed={**layout.renamed, **renamed}))

    return replace(table, columns=columns, layouts=layouts)


def align_columns(tables: Sequence[RawTable], wanted: Collection[str]) -> list[RawTable]:
    """Spell the columns of all tables alike: as ``wanted`` does, and otherwise as the first header not in capitals."""
    reference = min(tables, key=_has_header_in_capitals)
    names = dict.fromkeys([*wanted, *match_columns(reference, wanted).columns])
    return [match_columns(table, names) for table in tables]


def _has_header_in_capitals(table: RawTable) -> bool:
    """Return whether a file's header is in capitals. If columns were renamed already, their original names decide."""
    names = table.layouts[0].renamed or table.columns
    return all(name == name.upper() for name in names)
