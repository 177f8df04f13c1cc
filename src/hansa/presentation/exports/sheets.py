"""An answer as a flat list of tables, which is the form that every file format needs."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from hansa.presentation.answer_view import TERM_ORDER, AnswerView, TablePath, format_path

_MAIN_TITLE: Final = "answer"
_MAX_STEM_LENGTH: Final = 56
"""In characters. Each takes up to four bytes, and file systems allow names of 255."""
_WINDOWS_DEVICES: Final = re.compile(r"con|prn|aux|nul|(com|lpt)\w", re.IGNORECASE)


class Sheet(NamedTuple):
    """One table of an answer.

    Args:
        path: where it lies in the answer.
        header: the columns' names, after an empty one for the row labels.
        rows: each row's label and cells. NaN is a value that is suppressed or undefined.
        notes: the scalar results, followed by the counts of the accounting.
        remarks: the sentences that qualify the table.
    """

    path: TablePath
    header: list[str]
    rows: list[list[float | str]]
    notes: list[tuple[str, float]]
    remarks: list[str]

    @property
    def title(self) -> str:
        return format_path(self.path) or _MAIN_TITLE

    @property
    def has_missing_values(self) -> bool:
        cells = [*(cell for row in self.rows for cell in row), *(value for _, value in self.notes)]
        return any(map(is_missing, cells))


def is_missing(cell: float | str) -> bool:
    """Return whether a cell is suppressed or undefined."""
    return not isinstance(cell, str) and math.isnan(cell)


def make_sheet(answer: AnswerView, path: TablePath = ()) -> Sheet:
    """Return an answer's own table, without its further ones."""
    notes = list(answer.marked_notes.items())
    if answer.accounting is not None:
        for step, count in answer.accounting.list_counts():
            notes.append((answer.labels.name_in_sentence(step), math.nan if count is None else count))

    rows = [list(row) for row in zip(answer.rows, *answer.list_cells(), strict=True)]
    return Sheet(path=path, header=["", *answer.names], rows=rows, notes=notes, remarks=answer.remarks)


def list_sheets(answer: AnswerView) -> list[Sheet]:
    """Return an answer's table and all nested ones, except those that only hold further tables."""
    sheets = []
    for path, table in answer.walk():
        if table.kind == TERM_ORDER:
            continue

        sheet = make_sheet(table, path)
        if sheet.rows or sheet.notes or sheet.remarks or not table.tables:
            sheets.append(sheet)
    return sheets


def make_file_stem(title: str) -> str:
    """Return a title as a file name that every system accepts, without a suffix.

    >>> make_file_stem("model / likelihood ratio tests"), make_file_stem("../.."), make_file_stem("nul")
    ('model-likelihood-ratio-tests', 'table', 'nul-table')
    """
    stem = "-".join(re.findall(r"\w+", title))[:_MAX_STEM_LENGTH]
    if _WINDOWS_DEVICES.fullmatch(stem):
        return f"{stem}-table"
    return stem or "table"


def make_unique(names: Iterable[str], reserved: Iterable[str] = ()) -> list[str]:
    """Append a number to each name that equals an earlier or a reserved one.

    Case is ignored, as in Excel and many file systems.

    >>> make_unique(["Male", "male", "notes"], reserved=["notes"])
    ['Male', 'male-2', 'notes-2']
    """
    taken = {name.casefold() for name in reserved}
    unique_names = []
    for name in names:
        candidate = name
        copies = 1
        while candidate.casefold() in taken:
            copies += 1
            candidate = f"{name}-{copies}"

        taken.add(candidate.casefold())
        unique_names.append(candidate)
    return unique_names
