"""What the detection of number formats and of date formats share. Both look at one column's distinct cells in one file.

A *convention* is a decimal mark or a date order, and a *reading* is the values that the cells have under it. A reading is
accepted if it alone fits every cell. Where two fit and give different values, the file's other columns decide, then the
format that was recorded in training; otherwise the error names both readings and the deciding option.

In a *screened* file, which is read under DP, one row must not decide how the others are read. The file's other columns
then cannot settle a doubt, since a single cell of theirs may be the evidence.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, final

from hansa.data.readers.detection.dates import DateFields
from hansa.data.readers.detection.evidence import ColumnFormat, Evidence
from hansa.data.readers.detection.numbers import Quantity
from hansa.errors import DataError

UNAMBIGUOUS: Final = "unambiguous"
"""The recorded date order of a column whose values do not depend on the order."""


class Reading(NamedTuple):
    """The value of each distinct cell, and the format that gives it."""

    values: Mapping[str, float]
    format: ColumnFormat


@final
@dataclass(frozen=True, slots=True)
class Cells:
    """The distinct cells of a column in one file.

    Args:
        name: the column's name.
        texts: the cells that are not missing.
        file: the file's index.
        evidence: the table's context.
        locate: quotes a cell with its file and line.
        remedy: tells how to read the column as categorical.
        has_many: whether the column has too many distinct cells to be presumed categorical.
    """

    name: str
    texts: Sequence[str]
    file: int
    evidence: Evidence
    locate: Callable[[str], str]
    remedy: str
    has_many: bool

    @property
    def recorded(self) -> ColumnFormat:
        """The column's format in training."""
        return (self.evidence.recorded or {}).get(self.name, ColumnFormat())

    def reject(self, text: str, problem: str) -> DataError:
        """Return the error for one cell."""
        return DataError(f"column '{self.name}' holds {self.locate(text)}: {problem}{self.remedy}")


def split_cells[Parts: (Quantity, DateFields)](
    texts: Sequence[str], split: Callable[[str], Parts | None]
) -> dict[str, Parts]:
    """Return the parts of each cell that ``split`` recognizes; the other cells are left out."""
    parts_by_text = {}
    for text in texts:
        parts = split(text)
        if parts:
            parts_by_text[text] = parts
    return parts_by_text


def list_readings(
    parts: Mapping[str, Quantity] | Mapping[str, DateFields], conventions: Sequence[str]
) -> dict[str, dict[str, float]]:
    """Return the values under each convention that fits every cell."""
    readings: dict[str, dict[str, float]] = {}
    for convention in conventions:
        values: dict[str, float] = {}
        for text, part in parts.items():
            value = part.parse(convention)
            if value is None:
                break
            values[text] = value
        else:
            readings[convention] = values

    return readings


def find_disagreement(readings: Mapping[str, Mapping[str, float]]) -> str:
    """Return a cell to which two readings give different values, or an empty string."""
    first, *others = readings.values()
    for other in others:
        for text, value in first.items():
            if other[text] != value:
                return text
    return ""
