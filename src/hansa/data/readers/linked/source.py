"""Reads a linked table with the readers, the mapping and the screening of any other table.

A linked table can be far larger than the main one, and many plans do not use it. So its files are only hashed for the data
version. They are parsed when a variable needs them, and must not have changed in between.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, final

import numpy as np
from blake3 import blake3

from hansa.config.file_patterns import iter_folder
from hansa.config.source_strings import Source
from hansa.core.disclosure.tallies import UNIDENTIFIED
from hansa.core.platforms import FileVersion, open_shared, read_file_version
from hansa.core.study.definitions import fold_name
from hansa.core.table import Column, Table
from hansa.core.table.spelling import fold
from hansa.core.tensor import Array
from hansa.data.option_values import parse_mapping
from hansa.data.raw import Address
from hansa.data.read_context import ReadContext
from hansa.data.readers.cells.typed import NumberCells
from hansa.data.readers.derived.mapping import apply_mapping, get_mapped_options
from hansa.data.readers.detection.names import align_columns, match_columns
from hansa.data.readers.formats.files import detect_scheme, expand_glob
from hansa.data.readers.linked.keys import Keys, match_keys, read_keys, report_defect
from hansa.data.readers.persons import list_markers
from hansa.data.readers.raw_source import RawSource
from hansa.data.readers.raw_table import RawTable, concatenate_tables
from hansa.data.readers.row_screening import screen_cells
from hansa.data.readers.table import check_options
from hansa.data.readers.table_digest import digest_table
from hansa.data.readers.table_evidence import attach_evidence, list_named_columns
from hansa.data.readers.table_options import Linkable, TableOptions
from hansa.data.readers.typed_table import build_typed_table
from hansa.errors import DataError


@final
class LinkedSource(Linkable):
    """One entry of the option ``tables``, as :func:`~hansa.data.linked_tables.normalize_tables` returns it.

    ``person`` is the main table's person column, which is also the default for this table's. ``main_context`` is the main
    table's, and ``read_raw`` is :func:`hansa.data.sources.read_table_source`.
    """

    def __init__(
        self,
        name: str,
        entry: Mapping[str, Any],
        person: str,
        main_context: ReadContext,
        read_raw: Callable[[Any, Mapping[str, Any], ReadContext], RawSource],
    ) -> None:
        self._read_raw = read_raw
        self.name = name
        source = Source.parse(entry["source"]) if isinstance(entry["source"], str) else entry["source"]
        self._address = Address(source, entry["options"])
        self._person = str(self._address.all_options.get("person", person))
        self._mapping = parse_mapping(self._address.all_options.get("columns", ""))
        self._hashed_files: list[FileVersion] | None = None
        self.units = {f"{self.name}.{column.name}": column.unit for column in self._mapping if column.unit}
        self._whole: tuple[RawTable, TableOptions] | None = None

        # The digest is part of reading the main table. Variables read this table later, in the same way for any job.
        self._main_context = main_context
        self.context = ReadContext(is_private=main_context.is_private, cache=main_context.cache)

    def link(self, main: RawTable, options: TableOptions) -> JoinedTable:
        return JoinedTable(self, main, options)

    @cached_property
    def digest(self) -> str:
        """The digest of the files' bytes, or of the cells of a database or a data frame."""
        if not self._paths:
            return digest_table(*self._read_whole(self._main_context), held_out=0)

        self._hashed_files = self._stat_files()
        digests = []
        for path in self._list_files():
            partition_keys = [folder for folder in path.parent.parts if "=" in folder]
            with open_shared(path) as file:
                file_hash = hashlib.file_digest(file, blake3)  # type: ignore[type-var]
            digests.append([partition_keys, file_hash.hexdigest()])
        return hashlib.sha256(json.dumps(digests).encode()).hexdigest()

    def read(self, columns: Collection[str] | None) -> tuple[Table, Keys, bool]:
        """Return the typed table, its keys, and whether it has the values of all columns, and not only of ``columns``."""
        is_whole = columns is None or bool(self._mapping) or not self._can_skip_columns()
        table, options = self._read_whole(self.context) if is_whole else self._read_cells(columns, self.context)

        place = f"column '{options.person}' of the linked table '{self.name}'"
        keys = read_keys(table.columns[options.person], list_markers(options), place, self.context)

        # The person column stays in `drop`, which hides it.
        table, options = attach_evidence(screen_cells(table, options, self.context), replace(options, person=""))
        typed = build_typed_table(table, options, {})
        if not table.layouts[0].is_empty:
            return typed, keys, is_whole

        # An export that has failed looks like a site without such events, and only the owner knows which it is.
        if self._address.all_options.get("missing") != "keep":
            problem = (
                f"the linked table '{self.name}' has no rows; export it again, or set missing=keep in its options if"
                " this site has none"
            )
            report_defect(problem, "its counts are 0 and its other variables are missing", self.context)

        no_values = Column.from_numbers(np.zeros(0))
        return Table(dict.fromkeys(typed.names, no_values), 0), keys._replace(codes=keys.codes[:0]), True

    def _can_skip_columns(self) -> bool:
        return any(detect_scheme(path, "csv") in ("csv", "parquet") for path in self._paths)

    def _read_whole(self, context: ReadContext) -> tuple[RawTable, TableOptions]:
        if self._whole is None:
            self._whole = self._read_cells(None, context)
        return self._whole

    def _read_cells(self, columns: Collection[str] | None, context: ReadContext) -> tuple[RawTable, TableOptions]:
        source, settings = self._address
        if "person" not in self._address.all_options:
            settings = {**settings, "person": self._person}

        mapping = {column.name: column.written for column in self._mapping}
        if mapping:
            columns = [name for column in self._mapping for name in column.expression.columns]
            if fold_name(self._person) not in map(fold_name, mapping):
                mapping[self._person] = {"from": self._person}

        needed = () if columns is None else (self._person, *columns)
        context = replace(context, linked_columns=tuple(sorted(set(map(fold, needed)))))

        try:
            raw = self._read_raw(source, {**settings, "columns": mapping}, context)
            tables = [table for table in raw.tables if not table.layouts[0].is_empty] or [raw.tables[0]]
            options = raw.options
            del raw  # the unmapped tables can then be freed

            if self._mapping:
                tables = [_map_columns(table, options, context) for table in tables]
                options = get_mapped_options(options)
            table = concatenate_tables(align_columns(tables, list_named_columns(options)), context)
            check_options(table, options, table.files[0])
        except DataError as error:
            raise DataError(f"the linked table '{self.name}': {error}") from None

        if self._hashed_files not in (None, self._stat_files()):
            raise DataError(f"the linked table '{self.name}' changed while it was read; try again")
        return table, options

    @property
    def _paths(self) -> list[Path]:
        """The table's files or Parquet folders; none for a database or a data frame."""
        source = self._address.source
        if not isinstance(source, Source) or source.scheme == "sql":
            return []
        return expand_glob(source.location, source.scheme)

    def _list_files(self) -> list[Path]:
        files = [file for path in self._paths for file in (iter_folder(path) if path.is_dir() else [path])]
        catalog = self._address.all_options.get("catalog")
        return [*files, Path(catalog)] if catalog else files

    def _stat_files(self) -> list[FileVersion]:
        return [read_file_version(path) for path in self._list_files()]


def _map_columns(table: RawTable, options: TableOptions, context: ReadContext) -> RawTable:
    """Apply the mapping, but let a renamed key of numbers bypass it, which would turn each of them into text."""
    key = next(column for column in options.columns if fold_name(column.name) == fold_name(options.person))
    others = tuple(column for column in options.columns if column is not key)

    cells = match_columns(table, key.expression.columns).columns.get(key.expression.column or "")
    if not others or key.expression.column is None or not isinstance(cells, NumberCells):
        return apply_mapping(table, options, context)

    mapped = apply_mapping(table, replace(options, columns=others), context)
    return replace(mapped, columns={**mapped.columns, key.name: cells})


@final
class JoinedTable:
    """Implements :class:`~hansa.core.table.table.LinkedTable` for a source, and a main table with its options."""

    def __init__(self, source: LinkedSource, main: RawTable, options: TableOptions) -> None:
        self.results: dict[object, Column] = {}
        self.main_persons: Array = np.zeros(0, np.int32)

        self._source = source
        self._main_cells = main.columns[options.person]
        self._main_markers = list_markers(options)
        self._main_place = f"column '{options.person}' of the main table"

        self._place = ""
        self._table: Table | None = None
        self._columns_read: set[str] = set()
        self._is_whole = False

    @property
    def digest(self) -> str:
        return self._source.digest

    def read(self, columns: Collection[str] | None) -> Table:
        needed = None if columns is None else self._columns_read | set(map(fold_name, columns))
        if self._table is not None and (self._is_whole or needed == self._columns_read):
            return self._table

        table, keys, is_whole = self._source.read(needed)
        main_keys = read_keys(self._main_cells, self._main_markers, self._main_place, self._source.context)
        self.main_persons, persons = match_keys(main_keys, keys, self._source.context)

        self._place = keys.place
        self._columns_read = needed or set()
        self._is_whole = is_whole
        self._table = table.with_persons(persons)
        return self._table

    def require_single_rows(self) -> Array:
        persons = self.read(()).persons
        assert persons is not None
        is_repeated = (np.bincount(persons) > 1)[persons] & (persons != UNIDENTIFIED)

        if is_repeated.any():
            person = self._main_cells[int(np.argmax(self.main_persons == persons[is_repeated][0]))]
            problem = (
                f"{self._place} has duplicates, such as '{person}', but a variable without take expects one row for each"
                " person; remove them, or set take in the plan"
            )
            report_defect(problem, "the variable is missing for those people", self._source.context)
        return np.where(is_repeated, UNIDENTIFIED, persons)
