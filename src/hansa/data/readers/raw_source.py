"""A table source before it is opened, and after its raw tables have been read."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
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
    """

    tables: Sequence[RawTable]
    test_tables: Sequence[RawTable]
    options: TableOptions
    name: str
    recipe: Mapping[str, Any] = field(default_factory=dict)
    are_frames: bool = False
