"""A table as a reader returns it, before its cells are parsed."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import final

from hansa.core.table.spelling import INDEX_COLUMN, fold
from hansa.data.read_context import ReadContext
from hansa.data.readers.cells.labelled import concatenate_columns
from hansa.data.readers.row_origins import RowOrigins
from hansa.errors import DataError


@final
@dataclass(frozen=True, slots=True)
class FileLayout:
    """What was detected about one file of a table.

    Args:
        delimiter: the field separator; empty unless the file is delimited text.
        encoding: the text encoding, if it had to be inferred from the bytes.
        lines_above: the number of lines above the header.
        skipped_lines: the lines below the header that hold no data, such as totals.
        units: the units that a row below the header gives to columns.
        renamed: the spelling of each column that was renamed to match the options or other files.
        encoding_doubt: the warning that a guessed code page calls for, without the file's name; otherwise empty.
        is_screened: whether the rows were screened for DP, so that one row must not change how others are read.
        absent_columns: the folded names of the plan's optional columns that the file lacks, and that were added empty.
        is_empty: whether the file has only a header; see :func:`make_empty_table`.
    """

    delimiter: str = ""
    encoding: str = ""
    lines_above: int = 0
    skipped_lines: tuple[int, ...] = ()
    units: Mapping[str, str] = field(default_factory=dict)
    renamed: Mapping[str, str] = field(default_factory=dict)
    is_screened: bool = False
    encoding_doubt: str = field(default="", kw_only=True)
    absent_columns: frozenset[str] = field(default=frozenset(), kw_only=True)
    is_empty: bool = field(default=False, kw_only=True)


@final
@dataclass(frozen=True, slots=True)
class RawTable:
    """A table of unparsed columns, with each row's source location.

    Args:
        columns: the text of each column, stripped of whitespace. A column may be typed; see
            :mod:`hansa.data.readers.cells.typed`.
        origins: each row's file and line, for error messages.
        files: the stem of each file in ``origins``.
        layouts: the layout of each file; by default nothing was detected.
    """

    columns: Mapping[str, Sequence[str]]
    origins: RowOrigins
    files: Sequence[str]
    layouts: Sequence[FileLayout] = ()

    def __post_init__(self) -> None:
        if not self.layouts:
            object.__setattr__(self, "layouts", (FileLayout(),) * len(self.files))

    @property
    def absent_columns(self) -> frozenset[str]:
        """The columns that are only there because the plan declares them optional: none of the files has them."""
        by_file = [layout.absent_columns for layout in self.layouts]
        if not any(by_file):
            return frozenset()

        keys = frozenset.intersection(*by_file)
        return frozenset(name for name in self.columns if fold(name) in keys)


def make_empty_table(names: Iterable[str], where: str, context: ReadContext) -> RawTable:
    """Return a linked table that has only a header. The parsers need a row, so it gets a blank one, which is nobody's.

    Raises:
        DataError: the table is not a linked one, or has no header either.
    """
    columns = {} if context.linked_columns is None else {name: [""] for name in names}
    if not columns:
        raise DataError(f"{where} has no rows")
    return RawTable(columns, RowOrigins.of(f"{where}, row", [0]), (where,), (FileLayout(is_empty=True),))


def concatenate_tables(tables: Sequence[RawTable], context: ReadContext) -> RawTable:
    """Concatenate tables row-wise.

    Raises:
        DataError: their columns differ.
    """
    first = tables[0]
    if len(tables) == 1:
        return first

    difference = describe_different_columns(tables)
    if difference and not context.for_query:  # a query needs only its own columns
        raise DataError(difference)

    common_columns = set(first.columns).intersection(*(table.columns for table in tables))
    columns = {
        name: concatenate_columns([table.columns[name] for table in tables])
        for name in first.columns
        if name in common_columns
    }
    origins = RowOrigins.concatenate([table.origins for table in tables])
    files = tuple(file for table in tables for file in table.files)
    layouts = tuple(layout for table in tables for layout in table.layouts)
    return RawTable(columns, origins, files, layouts)


def describe_different_columns(tables: Sequence[RawTable]) -> str:
    """Return in which columns a table differs from the first; an empty string if none does."""
    first = tables[0]
    for table in tables[1:]:
        # Index columns may differ between the files. Like any column that some file lacks, they are then dropped.
        unshared = set(first.columns) ^ set(table.columns)
        difference = sorted(name for name in unshared if not INDEX_COLUMN.fullmatch(name))
        if difference:
            return f"{_name_file(table)} and {_name_file(first)} differ in columns: {', '.join(difference)}"
    return ""


def _name_file(table: RawTable) -> str:
    """Return the file of a table's first row, which its origin names before the first comma."""
    file_name, _, _ = table.origins[0].partition(",")
    return file_name
