"""The columns of the sites' tables, from their files, their data frames or the published catalogue.

Each table is read by itself, as its node would read it, so that differences between the sites show.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from hansa.core.table.column import Column, ColumnKind
from hansa.core.table.spelling import fold
from hansa.core.tensor import Array
from hansa.data.read_context import FOR_QUERY
from hansa.data.sources import load_source
from hansa.errors import DataError

if TYPE_CHECKING:
    from hansa.deployment.wire.catalogue import DatasetEntry

_PUBLISHED_KINDS: Final[Mapping[str, ColumnKind]] = {"number": "real", "date": "date"}


@dataclass
class SiteColumn:
    """One column across the sites.

    Args:
        name: its name at the first site that has it.
        parts: its cells at each site that has it. They have no rows if only the catalogue is known.
        error: why some site cannot parse it as one type; that site's part then holds strings. This may quote a cell.
    """

    name: str
    parts: list[Column] = field(default_factory=list)
    error: str = ""

    @property
    def kinds(self) -> set[str]:
        """Its types at the sites where it is not empty."""
        return {part.kind for part in self.parts if part.valid.any() or not len(part)}

    @cached_property
    def values(self) -> list[Array]:
        """The cells that are not missing, for each site that has any. Strings are codes of that site."""
        return [part.values[part.valid] for part in self.parts if part.valid.any()]

    @cached_property
    def site_counts(self) -> list[Counter[str]]:
        """The number of rows with each value, at each site."""
        return [Counter(str(cell) for cell in part.to_list() if cell is not None) for part in self.parts]

    @cached_property
    def counts(self) -> Counter[str]:
        """The number of rows with each value, at all sites together."""
        return sum(self.site_counts, Counter())


def read_columns(sources: Sequence[Any], target: str) -> dict[str, SiteColumn]:
    """Read one source string or data frame per site, and return the columns by their folded names.

    Raises:
        DataError: a table cannot be read, or lacks the target or a header.
    """
    columns: dict[str, SiteColumn] = {}
    for source in sources:
        table = load_source(source, {"target": target}, FOR_QUERY).data.raw.get_table()

        failed = []
        for name in table.names:
            if name in table.auxiliary:
                continue

            column = columns.setdefault(fold(name), SiteColumn(name))
            try:
                column.parts.append(table[name])
            except DataError as error:
                column.error = str(error)
                failed.append(name)

        if failed:
            table = load_source(source, {"target": target, "encode": failed}, FOR_QUERY).data.raw.get_table()
            for name in failed:
                columns[fold(name)].parts.append(table[name])

    if fold(target) in columns:
        _require_header(columns[fold(target)], list(columns.values()))
    return columns


def _require_header(target: SiteColumn, columns: Sequence[SiteColumn]) -> None:
    """Check that the first row was not taken for the header, because the plan would disclose it as names of columns."""
    are_positions = [column.name for column in columns] == [str(position) for position in range(len(columns))]
    if _has_cell_as_name(target) and not are_positions and sum(map(_has_cell_as_name, columns)) > 1:
        raise DataError(
            f"'{target.name}' looks like a value of its column, so the table seems to have no header; add one, or name"
            " the columns as in 'sites/*.csv?header=age,sex,outcome'"
        )


def _has_cell_as_name(column: SiteColumn) -> bool:
    if "string" in column.kinds:
        return column.name in column.counts
    return not any(map(str.isalpha, column.name))


def list_published_columns(datasets: Sequence[DatasetEntry]) -> dict[str, SiteColumn]:
    """Return the columns of the nodes' published datasets by their folded names."""
    columns: dict[str, SiteColumn] = {}
    for dataset in datasets:
        for entry in dataset.columns:
            if entry.role not in ("feature", "target"):
                continue

            has_classes = entry.role == "target" and (dataset.classes or entry.categories)
            kind = "string" if has_classes else _PUBLISHED_KINDS.get(entry.type, "string")
            column = columns.setdefault(fold(entry.name), SiteColumn(entry.name))
            column.parts.append(Column(kind, np.zeros(0, np.int64), np.zeros(0, bool)))
            if entry.type == "unknown":
                column.error = f"a node cannot parse column '{entry.name}'; hansa doctor shows its owner why"

    return columns
