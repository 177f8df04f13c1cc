"""A table source before it is opened, and after its raw tables have been read."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, final

from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_options import TableOptions


class Database(NamedTuple):
    """A database server's connection string, its name in errors, and the table to read if the query is for a whole one."""

    connection: str
    name: str
    table: str


@final
@dataclass(frozen=True, slots=True, repr=False)
class TableSource:
    """A source of tables whose options have been parsed, and which has not been opened.

    Args:
        scheme: the declared format.
        location: a file or a glob pattern, a database server, or data frames by the name of their party.
        test: the file or data frame of the predefined test set; empty for none.
        options: the options that all formats share.
        reader_options: the options of this format's parser.
    """

    scheme: str
    location: str | Database | Mapping[Any, Any]
    test: Any
    options: TableOptions
    reader_options: Mapping[str, Any]


@final
@dataclass(frozen=True, slots=True)
class RawSource:
    """The tables of a source, before their cells are converted.

    Args:
        tables: one for each file or data frame.
        test_tables: the predefined test set, if there is one.
        options: how the tables become a dataset.
        name: the source's name in errors.
        recipe: the entries of a model's recipe with which new rows are parsed as these were.
        are_frames: whether the tables come from data frames.
        folders: for each table and then each test table, the folder to which its paths are relative; empty for the
            working directory.
        are_class_folders: whether the tables list the images in those folders.
    """

    tables: Sequence[RawTable]
    test_tables: Sequence[RawTable]
    options: TableOptions
    name: str
    recipe: Mapping[str, Any] = field(default_factory=dict)
    are_frames: bool = False
    folders: Sequence[Path] = ()
    are_class_folders: bool = False

    def locate_rows(self) -> RowFolders:
        """Return the folder of each row of the joined tables, if the study embeds a column."""
        if not self.options.study.embeddings:
            return RowFolders(())

        tables = [*self.tables, *self.test_tables]
        by_row = []
        for table, folder in zip(tables, self.folders or [Path()] * len(tables), strict=True):
            by_row += [folder] * len(table.origins)
        return RowFolders(by_row, self.are_class_folders)


class RowFolders(NamedTuple):
    """The folder to which each row's paths are relative, and whether the rows list the images in those folders."""

    by_row: Sequence[Path]
    are_class_folders: bool = False

    def resolve(self, cells: Sequence[str]) -> list[str]:
        """Return the file that each cell of a column names; an empty cell stays empty."""
        from hansa.data.images.lookup import FileFinder  # few plans need it

        finders = {folder: FileFinder(folder) for folder in set(self.by_row)}
        return [finders[folder].find(cell) if cell else "" for folder, cell in zip(self.by_row, cells, strict=True)]
