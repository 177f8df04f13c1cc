"""Read a worksheet of an Excel (xlsx, xlsb, xls) or OpenDocument (ods) workbook with python-calamine.

The *wanted* names are those of the columns that the options refer to, such as the target. They decide which of several
sheets holds the table, and which row is its header.
"""

from __future__ import annotations

import zipfile
import zlib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from hansa.core.platforms import open_shared
from hansa.data.option_values import Names, parse_count, parse_list
from hansa.data.read_context import ReadContext
from hansa.data.readers.detection.extra_rows import drop_extra_rows
from hansa.data.readers.detection.layout import find_header
from hansa.data.readers.formats.columns import build_table, format_cell, import_library
from hansa.data.readers.formats.workbook_limits import check_workbook_size
from hansa.data.readers.raw_table import FileLayout, RawTable, make_empty_table
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.table_options import TableOptions
from hansa.errors import DataError, nearest

_HEADER_SEARCH_ROWS: Final = 50


class _Row(NamedTuple):
    """A worksheet's row: its number, counted from 1, and its values, with None for an empty cell."""

    number: int
    cells: list[Any]


def read_excel(
    path: Path,
    options: TableOptions,
    context: ReadContext,
    *,
    sheet: str | int = "",
    header: Names = "",
    skiprows: str | int = 0,
) -> RawTable:
    """Read one worksheet, without titles above the header, totals and notes below the table, or empty rows and columns."""
    calamine = import_library("python_calamine", f"reading the Excel workbook {path}", "site")
    skipped = parse_count("skiprows", skiprows)
    sheet_name, rows = _read_sheet(calamine, path, sheet, skipped, options)

    # With header=, the sheet has no row of names. With skiprows=, it is the first row that remains.
    where = f"{path}, sheet '{sheet_name}'"
    start = 0 if header or skipped else _find_header(rows, options)
    body = rows[start:] if header else rows[start + 1 :]
    if not body:
        return make_empty_table(
            (str(cell).strip() for row in rows[start:] for cell in row.cells if cell), where, context
        )

    columns = list(zip(*(row.cells for row in body), strict=True))
    if header:
        names = list(parse_list(header))
        columns = [cells for cells in columns if _count_cells(cells)]
        if len(names) != len(columns):
            raise DataError(f"{where} has {len(columns)} columns, but header= names {len(names)}")
    else:
        used = _find_used_columns(rows[start], columns, where)
        names = _format_cells([rows[start].cells[index] for index in used])
        columns = [columns[index] for index in used]

    # Totals and notes are recognized in a copy of the table as text, and then left out of the typed table.
    origins = RowOrigins.of(f"{path.name}, row", [row.number for row in body])
    layout = FileLayout(lines_above=rows[start].number - 1)
    text_columns = {name: _format_cells(cells) for name, cells in zip(names, columns, strict=True)}
    text = RawTable(text_columns, origins, (path.stem,), layouts=[layout])
    return _build_without_extra_rows(names, columns, text, where, options, context)


def _read_sheet(
    calamine: Any, path: Path, sheet: str | int, skipped: int, options: TableOptions
) -> tuple[str, list[_Row]]:
    """Open the workbook, and return the name and the non-empty rows of the selected sheet."""
    try:
        check_workbook_size(path)
        with open_shared(path) as file:  # a file object is recognized by its content, a path by its suffix
            workbook = calamine.CalamineWorkbook.from_filelike(file)
            worksheet = _select_sheet(workbook, calamine, sheet, options, path)
            return worksheet.name, _read_rows(worksheet, skipped)
    except (calamine.CalamineError, OSError, EOFError, zlib.error, zipfile.BadZipFile) as error:
        raise DataError(
            f"{path} cannot be read as an Excel workbook: {error}; if it has a password, save a copy without one"
        ) from error
    except BaseException as error:
        if type(error).__name__ != "PanicException":  # how Rust reports some kinds of damage
            raise
        raise DataError(f"{path} cannot be read as an Excel workbook: it is damaged") from None


def _find_used_columns(header: _Row, columns: Sequence[Sequence[Any]], where: str) -> list[int]:
    """Return the indices of the columns that have a name or values. Only the first may lack a name, as an index does."""
    used = [index for index, name in enumerate(header.cells) if name is not None or _count_cells(columns[index])]
    for index in used[1:]:
        if header.cells[index] is None:
            raise DataError(
                f"{where}: column {index + 1} has values but no name in row {header.number}; name it, or skip the "
                "rows above the header with skiprows="
            )

    return used


def has_sheet(path: Path, sheet: str | int) -> bool:
    """Return whether a workbook has a sheet of this name or index; False if it is unreadable."""
    calamine = import_library("python_calamine", f"reading the Excel workbook {path}", "site")
    try:
        check_workbook_size(path)
        with open_shared(path) as file:
            names = calamine.CalamineWorkbook.from_filelike(file).sheet_names
    except calamine.CalamineError, OSError, EOFError, zlib.error, zipfile.BadZipFile:
        return False

    indices = [str(index) for index in range(len(names))]
    return str(sheet) in names or str(sheet) in indices


def _select_sheet(workbook: Any, calamine: Any, sheet: str | int, options: TableOptions, path: Path) -> Any:
    """Return the named sheet, or else the only visible one with data, or else the only one with the named columns."""
    names = workbook.sheet_names
    if sheet != "":
        if str(sheet) in names:
            return workbook.get_sheet_by_name(str(sheet), load_merged_cells=False)
        if str(sheet).isdecimal() and int(sheet) < len(names):
            return workbook.get_sheet_by_index(int(sheet), load_merged_cells=False)
        raise DataError(f"{path} has no sheet '{sheet}': {nearest(str(sheet), names)}")

    visible_sheets = [
        workbook.get_sheet_by_name(entry.name, load_merged_cells=False)
        for entry in workbook.sheets_metadata
        if entry.visible == calamine.SheetVisibleEnum.Visible and entry.typ == calamine.SheetTypeEnum.WorkSheet
    ]
    sheets = [worksheet for worksheet in visible_sheets if worksheet.height > 0]
    if not sheets:
        raise DataError(f"{path} has no rows")
    if len(sheets) == 1:
        return sheets[0]

    wanted = _list_wanted(options)
    matching = []
    for entry in sheets:
        mentions_columns = any(wanted <= _fold_cells(row) for row in entry.to_python(nrows=_HEADER_SEARCH_ROWS))
        if mentions_columns and _has_header(entry, wanted):
            matching.append(entry)

    if len(matching) == 1:
        return matching[0]
    raise DataError(f"{path} has several sheets; choose one with sheet=: {', '.join(entry.name for entry in sheets)}")


def _has_header(worksheet: Any, wanted: set[str]) -> bool:
    """Return whether the wanted names are in the header, unlike in a data dictionary, which lists them in its rows."""
    rows = _read_rows(worksheet, skipped=0, limit=_HEADER_SEARCH_ROWS)
    if not rows:
        return False

    header = rows[_find_first_full_row(rows)]
    return wanted <= _fold_cells(header.cells)


def _read_rows(worksheet: Any, skipped: int, limit: int | None = None) -> list[_Row]:
    """Return the non-empty rows after the first ``skipped``. A cell with only white space counts as empty."""
    rows = []
    for number, values in enumerate(worksheet.to_python(skip_empty_area=False, nrows=limit), 1):
        cells = [None if isinstance(value, str) and not value.strip() else value for value in values]
        if number > skipped and _count_cells(cells):
            rows.append(_Row(number, cells))
    return rows


def _build_without_extra_rows(
    names: Sequence[str],
    columns: Sequence[Sequence[Any]],
    text: RawTable,
    where: str,
    options: TableOptions,
    context: ReadContext,
) -> RawTable:
    """Build the typed table of the rows that are data. Totals, units and notes would turn their columns into text."""
    kept = drop_extra_rows(text)
    rows = np.searchsorted(text.origins.number, kept.origins.number).tolist()
    values = [[cells[row] for row in rows] for cells in columns]

    table = build_table(
        names, columns=values, origins=kept.origins, where=where, stem=text.files[0], options=options, context=context
    )
    return replace(table, layouts=kept.layouts)


def _find_header(rows: Sequence[_Row], options: TableOptions) -> int:
    """Return the index of the header: the first full row, or a later one if only that holds the named columns."""
    first = _find_first_full_row(rows)
    wanted = _list_wanted(options)
    for index in range(first, min(len(rows), _HEADER_SEARCH_ROWS)):
        if wanted <= _fold_cells(rows[index].cells):
            return index
    return first


def _find_first_full_row(rows: Sequence[_Row]) -> int:
    """Return the index of the first row that names every column; titles and notes do not."""
    sample = [_format_cells(row.cells) for row in rows[: 4 * _HEADER_SEARCH_ROWS]]

    # Ignore the columns that are empty in the second half of the sample, which is data.
    columns = zip(*sample, strict=True)
    used_columns = [column for column in columns if any(column[len(sample) // 2 :])]
    trimmed_rows = list(zip(*used_columns, strict=True))
    return find_header(trimmed_rows)


def _format_cells(cells: Sequence[Any]) -> list[str]:
    return ["" if cell is None else format_cell(cell).strip() for cell in cells]


def _list_wanted(options: TableOptions) -> set[str]:
    """Return the case-folded names of the columns that the options refer to, such as the target."""
    return {column.casefold() for _, column in options.named_columns}


def _fold_cells(cells: Sequence[Any]) -> set[str]:
    """Return the case-folded texts of a row's cells, for comparison with the wanted names."""
    return {format_cell(cell).strip().casefold() for cell in cells if cell is not None}


def _count_cells(cells: Sequence[Any]) -> int:
    """Return the number of cells that are not empty."""
    return len(cells) - cells.count(None)
