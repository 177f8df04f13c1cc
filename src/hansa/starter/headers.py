"""Files that hold only a header row, by which a partner names its columns without giving away a row."""

from __future__ import annotations

import csv
from itertools import islice
from pathlib import Path

import numpy as np

from hansa.core.table import Column
from hansa.core.table.spelling import fold
from hansa.starter.site_columns import SiteColumn


def read_header(path: Path) -> list[str] | None:
    """Return the columns of a text file that has a header and no row; None for any other file."""
    if path.suffix.lower() not in (".csv", ".tsv", ".txt") or not path.is_file():
        return None

    with path.open(encoding="utf-8-sig", errors="replace", newline="") as file:
        lines = list(islice(filter(str.strip, file), 2))
    if len(lines) != 1:
        return None

    delimiter = max(",;\t|", key=lines[0].count)
    (names,) = csv.reader(lines, delimiter=delimiter)
    return [name.strip() for name in names if name.strip()]


def list_header_columns(headers: dict[str, list[str]]) -> dict[str, SiteColumn]:
    """Return the sites' columns by their folded names. Each counts as numbers, and a node reads its own as they are."""
    columns: dict[str, SiteColumn] = {}
    for site, names in headers.items():
        for name in names:
            column = columns.setdefault(fold(name), SiteColumn(name))
            column.by_site[site] = Column("real", np.zeros(0, np.int64), np.zeros(0, bool))
    return columns
