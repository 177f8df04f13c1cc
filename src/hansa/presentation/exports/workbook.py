"""An answer as an Excel workbook with one sheet per table.

A text may come from another site. XlsxWriter's ``write`` would turn some into formulas or links, so every text goes through
``write_string``, and Excel neither evaluates nor converts it.
"""

from __future__ import annotations

import io
import math
import re
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any, Final

from hansa.presentation.answer_view import AnswerView
from hansa.presentation.exports.sheets import Sheet, is_missing, list_sheets, make_unique
from hansa.presentation.incomplete_answers import drop_gaps, select_gaps
from hansa.presentation.number_formats import DASH, explain_mark
from hansa.presentation.rounded_numbers import MARK, Rounded

_CREATED: Final = datetime(1980, 1, 1, tzinfo=UTC)
"""A fixed date, so that equal answers give equal files."""
_MAX_TAB_LENGTH: Final = 27
"""Excel allows 31 characters in a sheet's name. The rest is left for a number that makes it unique."""
_FORBIDDEN_IN_TABS: Final = re.compile(r"[^\w =<>(),.+%&-]|[^\x00-\uffff]")


class _ExactNumber(float):
    """A number that ignores XlsxWriter's format of 16 digits, because a float can need 17."""

    def __format__(self, _: str) -> str:
        return repr(self)


def render_workbook(answer: AnswerView) -> bytes:
    """Return the workbook of an answer. Each sheet has its table at the top, and the notes and remarks below."""
    import xlsxwriter

    sheets = list_sheets(answer)
    tabs = make_unique(map(_name_tab, sheets), reserved=["History"])  # Excel keeps that name for itself

    file = io.BytesIO()
    with xlsxwriter.Workbook(file, {"in_memory": True}) as workbook:
        workbook.set_properties({"created": _CREATED})
        for sheet, tab in zip(sheets, tabs, strict=True):
            _add_worksheet(workbook, sheet, tab[-31:])  # The thousandth table of one name has a longer number.
    return file.getvalue()


def _name_tab(sheet: Sheet) -> str:
    name = _FORBIDDEN_IN_TABS.sub("-", sheet.title.replace(" / ", ", "))
    return name[:_MAX_TAB_LENGTH].strip() or "table"


def _add_worksheet(workbook: Any, sheet: Sheet, tab: str) -> None:
    remarks = drop_gaps(sheet.remarks)
    if sheet.has_missing_values:
        remarks.append(explain_mark(DASH))
    if tab != sheet.title.replace(" / ", ", "):
        remarks.append(f"The table's full name: {sheet.title}")

    rows: list[Sequence[float | str]] = [sheet.header, *sheet.rows, []] if len(sheet.header) > 1 or sheet.rows else []
    has_header = bool(rows)
    gaps = select_gaps(sheet.remarks)
    rows[:0] = [[gap] for gap in gaps]
    rows += sheet.notes
    rows += [[remark] for remark in remarks]

    # With the number format "@", a cell stays text when it is edited.
    label_format = workbook.add_format({"num_format": "@"})
    value_format = workbook.add_format({"num_format": "@", "align": "right"})
    heading_format = workbook.add_format({"num_format": "@", "align": "right", "bold": True})

    worksheet = workbook.add_worksheet(tab)
    _set_widths(worksheet, sheet)
    for row, cells in enumerate(rows):
        text_format = heading_format if has_header and row == len(gaps) else value_format
        for column, cell in enumerate(cells):
            if isinstance(cell, Rounded):
                worksheet.write_number(row, column, cell, workbook.add_format({"num_format": _describe_digits(cell)}))
            elif not isinstance(cell, str) and math.isfinite(cell):
                worksheet.write_number(row, column, _ExactNumber(cell))
            elif cell != "":
                # Excel has no infinite numbers, so they become text too. A lone surrogate cannot be encoded.
                text = DASH if is_missing(cell) else str(cell).encode(errors="replace").decode()
                worksheet.write_string(row, column, text, text_format if column else label_format)


def _describe_digits(number: Rounded) -> str:
    """Return the number format with which Excel shows a rounded number's mark and digits."""
    mantissa, _, exponent = number.text.partition("e")
    _, point, decimals = mantissa.partition(".")
    digits = "0" + point + "0" * len(decimals) + ("E+0" if exponent else "")
    return f'"{MARK}"{digits};"{MARK}"-{digits}'


def _set_widths(worksheet: Any, sheet: Sheet) -> None:
    """Make each column as wide as its texts. Remarks run on into the empty cells beside them."""
    widths = [12] * max(2, len(sheet.header))
    rows: list[Sequence[float | str]] = [sheet.header, *sheet.rows, *sheet.notes]
    for cells in rows:
        for column, cell in enumerate(cells):
            if isinstance(cell, str):
                widths[column] = max(widths[column], min(len(cell) + 2, 60))

    for column, width in enumerate(widths):
        worksheet.set_column(column, column, width)
