"""Write a party's tabular result, such as predictions or a PSI intersection, as CSV."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Protocol, runtime_checkable

from hansa.core.tensor import Array
from hansa.data.readers.formats.csv_output import format_csv

PATTERN = "result-*.csv"
"""The names of the files."""


@runtime_checkable
class Tabular(Protocol):
    """A result that can be represented as a table."""

    def table(self) -> Mapping[str, Array]:
        """Return its columns by name, all of one length."""
        ...


def path(folder: Path, party: str) -> Path:
    """Return the file of a party's result in the folder of a run."""
    return folder / PATTERN.replace("*", party)


def write(folder: Path, party: str, result: object) -> Path | None:
    """Write a party's result to the run folder and return its path, or None if the result is not tabular."""
    if not isinstance(result, Tabular):
        return None
    columns = result.table()
    written = path(folder, party)
    rows = zip(*(column.tolist() for column in columns.values()), strict=True)
    written.write_text(format_csv(columns, rows), encoding="utf-8", newline="")
    return written
