"""An answer as CSV files: one per table, and one with the notes and remarks of all tables."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

from hansa.core.csv_output import format_csv, is_formula
from hansa.presentation.answer_view import AnswerView
from hansa.presentation.exports.sheets import Sheet, is_missing, list_sheets, make_file_stem, make_unique
from hansa.presentation.incomplete_answers import drop_gaps, select_gaps
from hansa.presentation.number_formats import explain_mark
from hansa.presentation.rounded_numbers import Rounded

MISSING: Final = "NA"
"""The mark of a suppressed or undefined value. R and pandas both read it as missing."""
_NOTES: Final = "notes"

_PLAIN_NUMBER: Final = re.compile(r"0|-?[1-9]\d{0,10}|-?(0|[1-9]\d{0,4})\.\d{0,3}[1-9]", re.ASCII)
"""A number that a spreadsheet shows just as it is written."""
_STATISTICS: Final = ("p_value", "p", "smd")
"""The columns of a formatted table whose texts are numbers, which a spreadsheet may read as such."""
_DECIMAL: Final = re.compile(r"-?\d+\.\d+", re.ASCII)
_MONTH: Final = (
    "jan(?:uary)?|feb(?:ruary)?|mar(?:ch)?|apr(?:il)?|may|june?|july?|aug(?:ust)?|sep(?:t|tember)?|oct(?:ober)?"
    "|nov(?:ember)?|dec(?:ember)?"
)
_NUMERIC_TEXT: Final = re.compile(rf"(?:[\d\s.,:/()%$€£¥+et-]|{_MONTH}|[ap]m?)++", re.IGNORECASE)
"""With a digit among them, these are the parts of the numbers, dates, times and amounts that a spreadsheet recognizes."""
_ESTIMATE_WITH_SPREAD: Final = re.compile(r"\d[\d.,]* \(.+\)")
"""A cell such as "54.4 (9.0)", which no spreadsheet converts."""
_KEYWORDS: Final = frozenset({"true", "false", "na", "nan", "n/a", "null", "none", "inf", "-inf"})


def render_csv_files(answer: AnswerView, stem: str = "") -> dict[str, bytes]:
    """Return the contents of an answer's CSV files by name.

    Args:
        answer: the answer.
        stem: the name of the answer's own table, which then starts the other names too; empty in a folder of their own.
    """
    sheets = list_sheets(answer)
    prefix = f"{stem}-" if stem else ""
    names = [prefix + make_file_stem(sheet.title) if sheet.path or not stem else stem for sheet in sheets]
    stems = make_unique(names, reserved=[prefix + _NOTES])

    files = {}
    notes: list[list[float | str]] = []
    for sheet, file_stem in zip(sheets, stems, strict=True):
        # A line above the header would keep programs from reading the table, so these lead its notes.
        notes += [[sheet.title, "remark", gap] for gap in select_gaps(sheet.remarks)]
        has_table = bool(sheet.rows) or len(sheet.header) > 1
        if has_table:
            files[f"{file_stem}.csv"] = _render_table(sheet.header, sheet.rows)
            notes.append([sheet.title, "file", f"{file_stem}.csv"])
        notes += _list_notes(sheet)

    files[f"{prefix}{_NOTES}.csv"] = _render_table(["table", "name", "value"], notes)
    return files


def _list_notes(sheet: Sheet) -> list[list[float | str]]:
    remarks = [*sheet.remarks, explain_mark(MISSING)] if sheet.has_missing_values else sheet.remarks

    # A mark in the value would keep programs from reading it as a number.
    rounded = [f"{name} ({value.text})" for name, value in sheet.notes if isinstance(value, Rounded)]
    if rounded:
        remarks = [f"These values are rounded: {', '.join(rounded)}.", *remarks]

    rows: list[list[float | str]] = [[sheet.title, name, value] for name, value in sheet.notes]
    return rows + [[sheet.title, "remark", remark] for remark in drop_gaps(remarks)]


def _render_table(header: Sequence[str], rows: Iterable[Iterable[float | str]]) -> bytes:
    text = format_csv(map(_format_cell, header), (map(_format_cell, row, header, strict=False) for row in rows))
    return text.encode(errors="replace")


def _format_cell(cell: float | str, column: str = "") -> float | str:
    """Return a cell for the CSV writer, which guards against formulas itself.

    CSV has no types, so the apostrophe that keeps a formula from running also keeps other text from being converted.

    >>> [_format_cell(cell) for cell in ("007", "1-2", "SEPT2", "180", "age 10", 828.0, float("nan"))]
    ["'007", "'1-2", "'SEPT2", '180', 'age 10', 828, 'NA']
    """
    if isinstance(cell, str):
        if column in _STATISTICS and _DECIMAL.fullmatch(cell):
            return cell
        return f"'{cell}" if _would_be_converted(cell) and not is_formula(cell) else cell
    if is_missing(cell):
        return MISSING

    is_count = float(cell).is_integer() and abs(cell) < 2**53
    return int(cell) if is_count else cell


def _would_be_converted(text: str) -> bool:
    """Return whether a spreadsheet, R or pandas may read text as a value that it then shows differently."""
    if text.strip().casefold() in _KEYWORDS:
        return True
    if _PLAIN_NUMBER.fullmatch(text) or _ESTIMATE_WITH_SPREAD.fullmatch(text):
        return False
    return any(map(str.isdigit, text)) and _NUMERIC_TEXT.fullmatch(text) is not None
