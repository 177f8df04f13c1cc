"""Files that hold only a header row, by which a partner names its columns without giving away a row."""

from __future__ import annotations

import csv
from itertools import islice
from pathlib import Path

import numpy as np

from hansa.core.table import Column
from hansa.core.table.spelling import fold
from hansa.errors import DataError
from hansa.starter.site_columns import SiteColumn


def read_header(path: Path) -> list[str] | None:
    """Return the columns of a text file that has a header and no row; None for any other file."""
    if path.suffix.lower() not in (".csv", ".tsv", ".txt") or not path.is_file():
        return None

    # Text mode also ends a line at a bare carriage return. Latin-1 keeps the bytes as they are.
    with path.open(encoding="latin-1") as file:
        raw_lines = (line.encode("latin-1") for line in file)
        lines = list(islice(filter(bytes.strip, raw_lines), 2))
    if len(lines) != 1:
        return None

    try:
        text = lines[0].decode("utf-8-sig")
    except UnicodeDecodeError:
        raise DataError(f"the header row in {path} is not in UTF-8; save it in that encoding") from None

    return _split_names(text)


def begins_with_column(path: Path, name: str) -> bool:
    """Return whether the first line of a text file is a header with this column. False may also mean that it is unclear."""
    if path.suffix.lower() not in (".csv", ".tsv") or not path.is_file():
        return False

    try:
        with path.open(encoding="utf-8-sig") as file:
            names = _split_names(file.readline())
    except OSError, UnicodeDecodeError, csv.Error:  # the table's reader handles these
        return False
    return len(names) > 1 and name in names


def _split_names(text: str) -> list[str]:
    """Return the names in a header row, whichever delimiter it has."""
    delimiters = [delimiter for delimiter in ",;\t|" if delimiter in text] or [","]
    candidates = [next(csv.reader([text], delimiter=delimiter), []) for delimiter in delimiters]
    without_quotes = [names for names in candidates if not any('"' in name for name in names)]
    names = max(without_quotes or candidates, key=len)
    return [name.strip() for name in names if name.strip()]


def list_header_columns(headers: dict[str, list[str]]) -> dict[str, SiteColumn]:
    """Return the sites' columns by their folded names. Their types are unknown, so the draft assumes numbers."""
    columns: dict[str, SiteColumn] = {}
    for site, names in headers.items():
        for name in names:
            column = columns.setdefault(fold(name), SiteColumn(name))
            column.by_site[site] = Column("real", np.zeros(0, np.int64), np.zeros(0, bool))
    return columns
