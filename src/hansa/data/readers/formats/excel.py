"""Read a worksheet of an Excel (xlsx, xlsb, xls) or OpenDocument (ods) workbook with python-calamine."""

from __future__ import annotations

import zipfile
import zlib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np

from hansa.data.option_values import Names, parse_count, parse_list
from hansa.data.readers.detection.extra_rows import drop_extra_rows
from hansa.data.readers.detection.layout import find_header
from hansa.data.readers.formats.columns import build_table, format_cell, import_library
from hansa.data.readers.formats.workbook_limits import check_workbook_size
from hansa.data.readers.raw_table import FileLayout, RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.table_options import TableOptions
from hansa.errors import DataError, nearest

_HEADER_SEARCH_ROWS: Final = 50
Row = tuple[int, list[Any]]


def read_excel(
    path: Path, options: TableOptions, *, sheet: str | int = "", header: Names = "", skiprows: str | int = 0
) -> RawTable:
    """Read one worksheet, without titles above the header, totals and notes below the table, or empty rows and columns."""
    calamine = import_library("python_calamine", f"reading the Excel workbook {path}", "excel")
    skipped = parse_count("skiprows", skiprows)
    try:
        check_workbook_size(path)
        with path.open("rb") as file:  # a file object is recognized by its content, a path by its suffix
            workbook = calamine.CalamineWorkbook.from_filelike(file)
            worksheet = _select_sheet(workbook, calamine, sheet, options, path)
            rows = _read_rows(worksheet, skipped)
    except (calamine.CalamineError, OSError, EOFError, zlib.error, zipfile.BadZipFile) as error:
        raise DataError(
            f"{path} cannot be read as an Excel workbook: {error}; if it has a password, save a copy without one"
        ) from error
    except BaseException as error:
        if type(error).__name__ != "PanicException":  # how Rust reports some kinds of damage
            raise
        raise DataError(f"{path} cannot be read as an Excel workbook: it is damaged") from None

    where = f"{path}, sheet '{worksheet.name}'"
    start = 0 if header or skipped else _find_header(rows, options)
    body = rows[start if header else start + 1 :]
    if not body:
        raise DataError(f"{where} has no rows")

    columns = list(zip(*(cells for _, cells in body), strict=True))
    if header:
        names = list(parse_list(header))
        columns = [cells for cells in columns if _count_cells(cells)]
        if len(names) != len(columns):
            raise DataError(f"{where} has {len(columns)} columns, but header= names {len(names)}")
    else:
        used = [index for index, name in enumerate(rows[start][1]) if name is not None or _count_cells(columns[index])]
        unnamed = [index for index in used[1:] if rows[start][1][index] is None]
        if unnamed:
            raise DataError(
                f"{where}: column {unnamed[0] + 1} has values but no name in row {rows[start][0]}; name it, or skip the "
                "rows above the header with skiprows="
            )

        names = _format_cells([rows[start][1][index] for index in used])
        columns = [columns[index] for index in used]

    origins = RowOrigins.of(f"{path.name}, row", [number for number, _ in body])
    layout = FileLayout(lines_above=rows[start][0] - 1)
    text = dict(zip(names, map(_format_cells, columns), strict=True))
    return _build(names, columns, RawTable(text, origins, (path.stem,), layouts=[layout]), where, options)


def has_sheet(path: Path, sheet: str | int) -> bool:
    """Return whether a workbook has a sheet of this name or index; False if it is unreadable."""
    calamine = import_library("python_calamine", f"reading the Excel workbook {path}", "excel")
    try:
        check_workbook_size(path)
        with path.open("rb") as file:
            names = calamine.CalamineWorkbook.from_filelike(file).sheet_names
    except (calamine.CalamineError, OSError, EOFError, zlib.error, zipfile.BadZipFile):
        return False

    return str(sheet) in (*names, *map(str, range(len(names))))


def _select_sheet(workbook: Any, calamine: Any, sheet: str | int, options: TableOptions, path: Path) -> Any:
    """Return the named sheet, or else the only visible one with data, or else the only one with the named columns."""
    names = workbook.sheet_names
    if sheet != "":
        if str(sheet) in names:
            return workbook.get_sheet_by_name(str(sheet))
        if str(sheet).isdecimal() and int(sheet) < len(names):
            return workbook.get_sheet_by_index(int(sheet))
        raise DataError(f"{path} has no sheet '{sheet}': {nearest(str(sheet), names)}")

    sheets = [
        workbook.get_sheet_by_name(entry.name)
        for entry in workbook.sheets_metadata
        if entry.visible == calamine.SheetVisibleEnum.Visible and entry.typ == calamine.SheetTypeEnum.WorkSheet
    ]
    sheets = [entry for entry in sheets if entry.height]
    if not sheets:
        raise DataError(f"{path} has no rows")

    wanted = _list_wanted(options)
    matching = [
        entry
        for entry in sheets
        if any(wanted <= _fold_cells(row) for row in entry.to_python(nrows=_HEADER_SEARCH_ROWS))
        and (len(sheets) == 1 or _has_header(entry, wanted))
    ]
    if len(sheets) > 1 and len(matching) != 1:
        raise DataError(
            f"{path} has several sheets; choose one with sheet=: {', '.join(entry.name for entry in sheets)}"
        )

    return (matching or sheets)[0]


def _has_header(worksheet: Any, wanted: set[str]) -> bool:
    """Return whether the wanted names are in the header, unlike in a data dictionary, which lists them in its rows."""
    rows = _read_rows(worksheet, 0, _HEADER_SEARCH_ROWS)
    return bool(rows) and wanted <= _fold_cells(rows[_find_first_full_row(rows)][1])


def _read_rows(worksheet: Any, skipped: int, limit: int | None = None) -> list[Row]:
    """Return the non-empty rows with their numbers, and None for empty cells."""
    rows = (
        (number, [None if isinstance(cell, str) and not cell.strip() else cell for cell in cells])
        for number, cells in enumerate(worksheet.to_python(skip_empty_area=False, nrows=limit), 1)
    )
    return [(number, cells) for number, cells in rows if number > skipped and _count_cells(cells)]


def _build(
    names: Sequence[str], columns: Sequence[Sequence[Any]], text: RawTable, where: str, options: TableOptions
) -> RawTable:
    """Build the typed table of the rows that are data. Totals, units and notes would turn their columns into text."""
    kept = drop_extra_rows(text)
    rows = np.searchsorted(text.origins.number, kept.origins.number).tolist()
    values = [[cells[row] for row in rows] for cells in columns]

    return replace(
        build_table(names, columns=values, origins=kept.origins, where=where, stem=text.files[0], options=options),
        layouts=kept.layouts,
    )


def _find_header(rows: Sequence[Row], options: TableOptions) -> int:
    """Return the index of the header: the first full row, or a later one if only that holds the named columns."""
    first = _find_first_full_row(rows)
    wanted = _list_wanted(options)
    candidates = range(first, min(len(rows), _HEADER_SEARCH_ROWS))
    return next((index for index in candidates if wanted <= _fold_cells(rows[index][1])), first)


def _find_first_full_row(rows: Sequence[Row]) -> int:
    """Return the index of the first row that names every column; titles and notes do not."""
    sample = [_format_cells(cells) for _, cells in rows[: 4 * _HEADER_SEARCH_ROWS]]
    used = [column for column in zip(*sample, strict=True) if any(column[len(sample) // 2 :])]
    return find_header(list(zip(*used, strict=True)))


def _format_cells(cells: Sequence[Any]) -> list[str]:
    return ["" if cell is None else format_cell(cell).strip() for cell in cells]


def _list_wanted(options: TableOptions) -> set[str]:
    return {column.casefold() for _, column in options.named_columns}


def _fold_cells(cells: Sequence[Any]) -> set[str]:
    return {format_cell(cell).strip().casefold() for cell in cells if cell is not None}


def _count_cells(cells: Sequence[Any]) -> int:
    return len(cells) - cells.count(None)
