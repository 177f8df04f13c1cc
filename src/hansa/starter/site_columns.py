"""The columns of the sites' tables, from their files, their data frames or the published catalogue.

Each table is read by itself, as its node would read it, so that differences between the sites show.
"""

from __future__ import annotations

import warnings
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from hansa.core.table.column import Column, ColumnKind
from hansa.core.table.spelling import fold
from hansa.core.tensor import Array
from hansa.data.readers.detection.record import get_formats
from hansa.data.readers.value_format import ABSENT_WORDS, MISSING
from hansa.errors import DataError, join_names
from hansa.starter.names import reduce_to_letters
from hansa.starter.unique_texts import read_table

if TYPE_CHECKING:
    from hansa.deployment.wire.catalogue import DatasetEntry

_PUBLISHED_KINDS: Final[Mapping[str, ColumnKind]] = {"number": "real", "date": "date"}


@dataclass
class SiteColumn:
    """One column across the sites.

    Args:
        name: its name at the first site that has it.
        by_site: its cells at each site that has it. They have no rows if only the catalogue is known.
        error: why some site cannot parse it as one type; that site's part then holds strings. This may quote a cell.
        units: the unit that follows its numbers, at each site whose cells have one.
        persons: the number of each row's person, at each site whose source has the option ``person``.
    """

    name: str
    by_site: dict[str, Column] = field(default_factory=dict)
    error: str = ""
    units: dict[str, str] = field(default_factory=dict)
    persons: dict[str, Array] = field(default_factory=dict)

    def list_persons(self, site: str, key: SiteColumn | None) -> Sequence[object] | None:
        """Return whose each of a site's cells is, given the column that identifies people; None if nothing says so."""
        if site in self.persons:
            return [(site, number) for number in self.persons[site].tolist()]
        return None if key is None else key.by_site[site].to_list()

    @property
    def parts(self) -> list[Column]:
        """Its cells at each site that has it."""
        return list(self.by_site.values())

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
        return list(map(_count_cells, self.parts))

    @cached_property
    def counts(self) -> Counter[str]:
        """The number of rows with each value, at all sites together."""
        counts = Counter[str]()
        for site_counts in self.site_counts:
            counts.update(site_counts.elements())
        return counts


def _count_cells(part: Column) -> Counter[str]:
    if part.kind == "string":
        return Counter(map(part.categories.__getitem__, part.values[part.valid].tolist()))
    return Counter(str(cell) for cell in part.to_list() if cell is not None)


def ignore_step(text: str) -> None:
    """Show no progress."""


def read_columns(
    sources: Mapping[str, Any],
    target: str,
    *,
    skipped: Collection[str] = (),
    on_step: Callable[[str], None] = ignore_step,
) -> dict[str, SiteColumn]:
    """Read one source or data frame per site, and return the columns by their folded names.

    ``on_step`` is told of each table before it is read.

    Raises:
        DataError: a table cannot be read, or lacks the target or a header.
    """
    columns: dict[str, SiteColumn] = {}
    for number, (site, source) in enumerate(sources.items(), start=1):
        on_step(f"Reading {site} ({number} of {len(sources)})")
        dataset, unique_texts = read_table(source, {"target": target})
        table = dataset.raw.get_table()
        formats = get_formats(dataset.recipe)

        failed = []
        for name in table.names:
            if name in table.auxiliary or fold(name) in map(fold, skipped):
                continue

            column = columns.setdefault(fold(name), SiteColumn(name))
            if name in formats and formats[name].unit:
                column.units[site] = formats[name].unit
            if table.persons is not None:
                column.persons[site] = table.persons

            try:
                column.by_site[site] = unique_texts[name] if name in unique_texts else table[name]
            except DataError as error:
                column.error = str(error)
                failed.append(name)

        if failed:
            dataset, _ = read_table(source, {"target": target, "encode": failed})
            table = dataset.raw.get_table()
            for name in failed:
                columns[fold(name)].by_site[site] = table[name]

    if fold(target) in columns:
        _require_header(columns[fold(target)], list(columns.values()))
    return columns


def _require_header(target: SiteColumn, columns: Sequence[SiteColumn]) -> None:
    """Check that the first row was not taken for the header, because the plan would disclose it as names of columns."""
    are_positions = [column.name for column in columns] == [str(position) for position in range(len(columns))]
    if are_positions or not _has_cell_as_name(target) or any(map(_has_word_above_numbers, columns)):
        return

    # A column "dead" may hold the word "dead". Without a header, though, most columns of categories repeat their name.
    repeated_names = sum(map(_has_cell_as_name, columns))
    if repeated_names > max(1, sum(map(_has_name_beside_levels, columns))):
        raise DataError(
            f"'{target.name}' looks like a value of its column, so the table seems to have no header; add one, or name"
            " the columns as in 'sites/*.csv?header=age,sex,outcome'"
        )


def _has_cell_as_name(column: SiteColumn) -> bool:
    if "string" in column.kinds:
        return column.name in column.counts
    return not any(map(str.isalpha, column.name))


def _has_word_above_numbers(column: SiteColumn) -> bool:
    is_word = column.name[:1].isalpha() and not any(map(str.isdigit, column.name))
    is_marker = column.name in MISSING | ABSENT_WORDS
    return is_word and not is_marker and bool(column.kinds) and "string" not in column.kinds


def _has_name_beside_levels(column: SiteColumn) -> bool:
    """Return whether all of a column's texts repeat, and its name is none of them."""
    return column.kinds == {"string"} and column.name not in column.counts and min(column.counts.values()) > 1


def warn_of_other_spellings(columns: Sequence[SiteColumn]) -> None:
    """Warn of the names that differ between sites only in how their words are joined, such as ``pi ratio`` and ``pi_ratio``."""
    by_letters = defaultdict[str, list[SiteColumn]](list)
    for column in columns:
        by_letters[reduce_to_letters(column.name)].append(column)

    for spellings in by_letters.values():
        usual = max(spellings, key=lambda column: len(column.by_site))
        for column in spellings:
            if usual.by_site.keys().isdisjoint(column.by_site):
                warnings.warn(
                    f"column '{column.name}' at {join_names(list(column.by_site))} is probably '{usual.name}' at"
                    f" {join_names(list(usual.by_site))}, but a plan takes them for two columns; rename it in the file"
                    " or in the node's column mapping, and write the plan again",
                    stacklevel=2,
                )


def list_published_columns(datasets: Mapping[str, DatasetEntry]) -> dict[str, SiteColumn]:
    """Return the columns of the nodes' published datasets by their folded names."""
    columns: dict[str, SiteColumn] = {}
    for site, dataset in datasets.items():
        for entry in dataset.columns:
            if entry.role not in ("feature", "target"):
                continue

            has_classes = entry.role == "target" and (dataset.classes or entry.categories)
            kind = "string" if has_classes else _PUBLISHED_KINDS.get(entry.type, "string")
            column = columns.setdefault(fold(entry.name), SiteColumn(entry.name))
            column.by_site[site] = Column(kind, np.zeros(0, np.int64), np.zeros(0, bool))
            if entry.type == "unknown":
                column.error = f"a node cannot parse column '{entry.name}'; hansa doctor shows its owner why"

    return columns
