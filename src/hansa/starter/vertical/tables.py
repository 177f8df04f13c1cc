"""The tables of a vertical plan. Each comes from another company, and so has its own format and options."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from hansa.config.source_strings import Source, find_scheme
from hansa.core.table.spelling import fold
from hansa.core.tensor import Array
from hansa.data.read_context import FOR_QUERY
from hansa.data.readers.formats.files import expand_glob
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table import prepare, read_ids
from hansa.data.readers.table_options import TableOptions
from hansa.data.sources import read_table_source
from hansa.deployment.identity.names import RESERVED
from hansa.deployment.wire.catalogue import DatasetEntry
from hansa.plan.role_options import ROLE_OPTIONS
from hansa.starter.data_table import name_image_folders, name_sites, relate_path
from hansa.starter.headers import begins_with_column, read_header
from hansa.starter.names import name_after
from hansa.starter.site_columns import SiteColumn, read_columns

_ROLES: Final = ("guest", "host", "dealer", "coordinator")
"""A host's node must not have the name of a role in any protocol that the user may switch to."""


class TableFile(NamedTuple):
    """A file, its source without a path or options, and the options that the user gave for it or for several files."""

    path: Path
    start: Source
    reading: Mapping[str, str]
    modelling: Mapping[str, str]
    shares_options: bool

    def to_source(self, options: Mapping[str, str], folder: Path = Path()) -> Source:
        """Return the source with these modelling options, for a plan in ``folder``."""
        escapes = str.maketrans({"%": "%25", "&": "%26", "+": "%2B"})
        query = "&".join(f"{key}={value.translate(escapes)}" for key, value in {**options, **self.reading}.items())
        return replace(self.start.with_path(relate_path(str(self.path), folder)), query=query)


class Outline(NamedTuple):
    """A host of which only the names of the columns are known."""

    node: str
    file: TableFile
    columns: Sequence[str]


@dataclass(frozen=True)
class PartyTable:
    """One party's table.

    Args:
        node: the name of the party's node.
        file: where the table is.
        target: the column to predict; None at a host.
        columns: the other columns, by their folded names.
        raw, raw_options: the unparsed cells, and how they are read.
    """

    node: str
    file: TableFile
    target: SiteColumn | None
    columns: Mapping[str, SiteColumn]
    raw: RawTable
    raw_options: TableOptions

    @property
    def rows(self) -> int:
        """The number of rows."""
        return len(self.raw.origins)

    def to_outline(self) -> Outline:
        """Return the table without its rows."""
        return Outline(self.node, self.file, [column.name for column in self.columns.values()])

    def read_ids(self, names: tuple[str, ...]) -> Array:
        """Return the IDs in some columns as the party's node will read them, such as with their leading zeros."""
        return read_ids(self.raw, replace(self.raw_options, ids=names), np.arange(self.rows))

    def read_features(self, reserved: Sequence[str]) -> dict[str, SiteColumn]:
        """Read the columns other than the target and the ``reserved`` ones, with the reader's warnings about them."""
        target = "" if self.target is None else self.target.name
        columns = read_columns({self.node: self.file.to_source({})}, target, skipped=reserved)
        columns.pop(fold(target), None)
        return columns


def read_party_tables(
    given: Sequence[str], target: str, published: Mapping[str, DatasetEntry] | None = None
) -> tuple[list[PartyTable], list[Outline]]:
    """Return the tables with the guest's first, and the hosts without rows, if exactly one of several has the target.

    Otherwise both lists are empty. ``published`` has the catalogue's entries of further nodes, which lack the target.

    Raises:
        DataError: a table cannot be read.
    """
    files = _list_files(given)
    stated_targets = [file.modelling["target"] for file in files if "target" in file.modelling]
    target = target or next(iter(stated_targets), "")
    headers = {file.path: header for file in files if (header := read_header(file.path)) is not None}
    has_target = [fold(target) in map(fold, columns) for columns in headers.values()]
    if len(files) + len(published or ()) < 2 or not target or any(has_target):
        return [], []

    # Most tables are horizontal, and their first lines show that without reading them twice.
    if sum(not file.reading and begins_with_column(file.path, target) for file in files) > 1:
        return [], []

    labelled = []
    cells = {}
    for file in files:
        if file.path not in headers:
            cells[file.path] = _read_cells(file, target)
            if fold(target) in map(fold, cells[file.path][0].columns):
                labelled.append(file)
        if len(labelled) > 1:
            return [], []

    # A mapping may supply the target, and a vertical plan cannot pass one to the nodes.
    if not labelled or any("columns" in file.reading for file in files):
        return [], []

    tables = []
    outlines = [_outline_dataset(node, dataset) for node, dataset in (published or {}).items()]
    for file, node in zip(files, _name_nodes(files, labelled[0]), strict=True):
        if file.path in headers:
            outlines.append(Outline(node, file, headers[file.path]))
            continue

        with warnings.catch_warnings(action="ignore"):  # advice on features would be wrong for the ID column
            columns = read_columns({node: file.to_source({})}, target if file in labelled else "")
        target_column = columns.pop(fold(target), None)
        tables.append(PartyTable(node, file, target_column, columns, *cells[file.path]))
    return sorted(tables, key=lambda table: table.target is None), outlines


def _outline_dataset(node: str, dataset: DatasetEntry) -> Outline:
    """Return a host from the catalogue, with the IDs that its owner has bound, and without the owner's own outcomes."""
    ids = [column.name for column in dataset.columns if column.role == "id"]
    columns = [column.name for column in dataset.columns if column.role in ("id", "feature")]
    options = {"ids": ",".join(ids)} if ids else {}
    return Outline(node, TableFile(Path(f"{node}.csv"), Source("csv"), {}, options, shares_options=False), columns)


def _list_files(given: Sequence[str]) -> list[TableFile]:
    """Return the files that the user named; none if any source is not a table's file.

    As in a horizontal plan, a path without options is parsed like the first one of its format.
    """
    if Source.parse(name_image_folders(given)[0]).scheme == "images":
        return []

    files = []
    first_reading: dict[str, dict[str, str]] = {}
    for text in given:
        argument = Source.parse_argument(text)
        source = replace(argument, scheme=argument.scheme or "csv")
        if not source.is_table or not source.path:
            return []

        options = source.options_with_blanks
        modelling = {key: value for key, value in options.items() if key in ROLE_OPTIONS}
        reading = {key: value for key, value in options.items() if key not in ROLE_OPTIONS}
        inherited = first_reading.setdefault(source.scheme, reading)

        paths = expand_glob(source.path, source.scheme)
        for path in paths:
            own_scheme = argument.scheme or find_scheme(path.name) or source.scheme
            start = replace(source.with_path(""), scheme=own_scheme, query="")
            files.append(TableFile(path, start, reading if source.query else inherited, modelling, len(paths) > 1))
    return files


def _read_cells(file: TableFile, target: str) -> tuple[RawTable, TableOptions]:
    with warnings.catch_warnings(action="ignore"):  # reading the columns gives the same warnings
        source = read_table_source(file.to_source({}), {"target": target}, FOR_QUERY)
        return prepare(source.tables[0], source.options)


def _name_nodes(files: Sequence[TableFile], guest: TableFile) -> list[str]:
    """Return a valid and distinct name for each file's node."""
    nodes: list[str] = []
    for file, site in zip(files, name_sites([file.path for file in files]), strict=True):
        taken = {*nodes, *RESERVED, *(() if file is guest else _ROLES)}
        name = name_after(site, "site")
        candidates = [name, *(f"{name}-{number + 1}" for number in range(len(files)))]
        nodes.append(next(candidate for candidate in candidates if candidate not in taken))
    return nodes
