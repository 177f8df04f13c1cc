"""The one CSV writer. It prevents formula injection (CWE-1236): text stays text when a spreadsheet opens the file."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterable
from itertools import chain
from typing import Final

_FORMULA: Final = re.compile(r"'*[ \n]*[=+\-@\t\r]")
"""Text that already has the guard gets another, so that :func:`unescape_cell` is the exact inverse."""
_NUMBER: Final = re.compile(r"(?!\+\d{7,}$)[-+](?:(?:\d+(?:[.,]\d+)*\.?|\.\d+)(?:[eE][-+]?\d+)?|inf)", re.ASCII)
"""A signed number, unless it looks like a telephone number."""


def format_csv(header: Iterable[object], rows: Iterable[Iterable[object]], newline: str = "\n") -> str:
    """Render a table as CSV, with an apostrophe before each text that a spreadsheet would evaluate.

    >>> print(format_csv(["id", "=x"], [["@ann", -1.5], ["bob", "-2"]]), end="")
    id,'=x
    '@ann,-1.5
    bob,-2
    """
    out = io.StringIO(newline="")

    # With its default terminator, CRLF, the writer quotes cells that hold either character. So it keeps that
    # terminator, and each one is overwritten with ``newline``.
    writer = csv.writer(out)
    for row in chain([header], rows):
        writer.writerow(map(_escape_cell, row))
        out.seek(out.tell() - len("\r\n"))
        out.write(newline)

    return out.getvalue()[: out.tell()]


def _escape_cell(value: object) -> object:
    if value is None or isinstance(value, int | float):
        return value

    text = str(value)
    return f"'{text}" if is_formula(text) else text


def is_formula(text: str) -> bool:
    """Return whether :func:`format_csv` puts an apostrophe before a text."""
    return bool(_FORMULA.match(text)) and not _NUMBER.fullmatch(text.lstrip("'"))


def unescape_cell(text: str) -> str:
    """Return the text from which :func:`format_csv` wrote a cell.

    >>> unescape_cell("'=1+1"), unescape_cell("'t Zand")
    ('=1+1', "'t Zand")
    """
    if text.startswith("'") and _escape_cell(text[1:]) == text:
        return text[1:]
    return text
