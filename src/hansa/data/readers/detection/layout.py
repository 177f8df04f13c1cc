"""Detection of a CSV file's delimiter and of the line at which its table starts."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Final

from hansa.errors import DataError

DELIMITERS: Final = {"tab": "\t", "\\t": "\t", "comma": ",", "semicolon": ";", "pipe": "|", "space": " ", "blank": " "}
"""The names of delimiters that are hard to write in a plan."""
_CANDIDATE_DELIMITERS: Final = ",;\t|"
_SNIFF_LINES: Final = 1000
"""The number of lines sampled to detect the delimiter."""


def detect_layout(
    lines: Iterable[str], path: Path, delimiter: str, skiprows: int, header: Sequence[str]
) -> tuple[str, int]:
    """Return the delimiter and the number of lines above the table. Only the first of ``lines`` are consumed.

    Args:
        lines: the file's lines, with their terminators.
        path: the file.
        delimiter, skiprows, header: the source's options.
    """
    first = [*islice(lines, skiprows, skiprows + _SNIFF_LINES)]
    if first and (sep_line := re.fullmatch(r'"?sep=(.)"?\s*', first[0])):  # Excel writes and obeys this line
        delimiter, first, skiprows = delimiter or sep_line[1], first[1:], skiprows + 1
    separator = DELIMITERS.get(delimiter, delimiter) or _sniff_delimiter(first, path)
    if len(separator) != 1:
        raise DataError(f"{path}: delimiter must be one character, or tab or space, not {delimiter!r}")
    return separator, skiprows


def iter_rows(lines: Iterable[str], delimiter: str, skipped: int) -> Iterator[tuple[int, list[str]]]:
    """Yield each non-blank row with the number of its last line."""
    if delimiter == " ":
        lines = (line.strip().replace("\t", " ") for line in lines)
    reader = csv.reader(lines, delimiter=delimiter, strict=True, skipinitialspace=delimiter == " ")
    for row in reader:
        if row and (row[0].strip() or "".join(row).strip()):
            yield reader.line_num + skipped, row


def _sniff_delimiter(lines: Sequence[str], path: Path) -> str:
    """Detect the delimiter that splits the first lines into a consistent number of fields; default to a comma."""
    if {".tsv", ".tab"} & {suffix.lower() for suffix in path.suffixes}:
        return "\t"
    widths: dict[str, int] = {}
    for delimiter in _CANDIDATE_DELIMITERS:
        try:
            field_counts = [len(row) for _, row in islice(iter_rows(lines, delimiter, 0), 50)]
        except csv.Error:
            continue
        if (
            field_counts
            and field_counts[0] > 1
            and len(set(field_counts[1:])) <= 1
            and field_counts[-1] - field_counts[0] in (0, 1)
        ):
            widths[delimiter] = field_counts[0]
    return max(widths, key=lambda delimiter: widths[delimiter]) if widths else ","
