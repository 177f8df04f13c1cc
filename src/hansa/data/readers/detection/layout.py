"""Detection of a CSV file's delimiter and of the line at which its table starts."""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Final

from hansa.data.readers.detection.categories import fold
from hansa.errors import DataError

DELIMITERS: Final = {"tab": "\t", "\\t": "\t", "comma": ",", "semicolon": ";", "pipe": "|", "space": " ", "blank": " "}
"""The names of delimiters that are hard to write in a plan."""
_CANDIDATE_DELIMITERS: Final = ",;\t|"
_SNIFF_LINES: Final = 300
"""The number of lines sampled to detect the delimiter and the header."""
_SNIFF_CHARS: Final = 1 << 20
_MAX_FOOTER_ROWS: Final = 10
_NAME: Final = re.compile(r"[^\W\d_]")
_ABSENT: Final = frozenset(("na", "n/a", "#n/a", "<na>", "nan", "nat", "null", "none", "missing", "unknown", "inf"))
_STARTS_LIKE_NUMBER: Final = re.compile(r"[-+(−$€£¥ ]*[.,]?\d")


def detect_layout(
    lines: Iterable[str], path: Path, delimiter: str, skiprows: int, header: Sequence[str], wanted: Collection[str] = ()
) -> tuple[str, int]:
    """Return the delimiter and the number of lines above the table. Only the first of ``lines`` are consumed.

    Args:
        lines: the file's lines, with their terminators.
        path: the file.
        delimiter, skiprows, header: the source's options. With ``header`` or ``skiprows``, no further line is skipped.
        wanted: the columns that the options name, by which the header is recognized.
    """
    first: list[str] = []
    size = 0
    for line in islice(lines, skiprows, skiprows + _SNIFF_LINES):
        first.append(line)
        size += len(line)
        if size > _SNIFF_CHARS and len(first) > 10:
            break

    is_start_fixed = bool(header or skiprows)
    if first and (sep_line := re.fullmatch(r'"?sep=(.)"?\s*', first[0])):  # Excel writes and obeys this line
        delimiter = delimiter or sep_line[1]
        first = first[1:]
        skiprows = skiprows + 1

    separator = DELIMITERS.get(delimiter, delimiter)
    if len(separator) > 1:
        raise DataError(f"{path}: delimiter must be one character, or tab or space, not {delimiter!r}")

    is_tsv = {".tsv", ".tab"} & {suffix.lower() for suffix in path.suffixes}
    fits = []
    keys = set(map(fold, wanted))
    for candidate in separator or ("\t" if is_tsv else _CANDIDATE_DELIMITERS):
        starts, rows = _split_sample(first, candidate)
        after_blank = {
            index for index, start in enumerate(starts) if start and not first[start - 1].strip(candidate + " \r\n")
        }
        index = 0 if is_start_fixed else find_header(rows, after_blank)
        if keys and not is_start_fixed:
            indices = (index, *range(len(rows) - 1)) if rows else ()
            index = next((i for i in indices if len(rows[i]) > 1 and keys <= set(map(fold, rows[i]))), index)

        fits.append((_score(rows, index), candidate, starts[index] if index else 0))

    _, separator, lines_above = max(fits, key=lambda fit: fit[0])
    return separator, skiprows + lines_above


def iter_rows(lines: Iterable[str], delimiter: str, skipped: int) -> Iterator[tuple[int, list[str]]]:
    """Yield each non-blank row with the number of its last line."""
    if delimiter == " ":
        lines = (line.strip().replace("\t", " ") for line in lines)

    reader = csv.reader(lines, delimiter=delimiter, strict=True, skipinitialspace=delimiter == " ")
    for row in reader:
        if row and (row[0].strip() or "".join(row).strip()):
            yield reader.line_num + skipped, row


def find_header(rows: Sequence[Sequence[str]], after_blank: Collection[int] = ()) -> int:
    """Return the index of the header among a table's first non-blank rows of stripped cells; 0 if none is found.

    The header is the first row that names every column with values, unless a better one follows before the data. A row
    that looks like data is never skipped. ``after_blank`` holds the rows that follow a blank line.

    >>> find_header([["Ward 3", "", ""], ["Exported", "2024-12-31"], ["age", "dose", "ill"], ["61", "2.5", "no"]])
    2
    """
    if len(rows) < 2:
        return 0

    width = _find_width(rows)
    body = [row for row in rows[len(rows) // 2 :] if len(row) == width]

    filled = [column for column in range(width) if any(row[column] for row in body)]
    numeric = [column for column in filled if 2 * sum(_is_number(row[column]) for row in body) >= len(body)]
    header: int | None = None
    for index, row in enumerate(rows[:-1]):
        cells = ["", *row] if len(row) == width - 1 > 1 else row  # R writes no header for its row names
        fits = len(cells) >= width and not any(cells[width:])

        is_complete = fits and all(cells[column] for column in filled if column or width < 3)
        is_text = fits and not any(_is_number(cells[column]) for column in numeric)
        is_sparse = sum(map(bool, row)) <= max(1, len(filled) // 2)
        if header is None:
            if is_complete and (is_text or not index or all(sum(map(bool, above)) < 2 for above in rows[:index])):
                header = index
            elif fits and not is_sparse and not row[0].startswith("#") and not (numeric and is_text):
                break
        elif is_complete and is_text and numeric and (index in after_blank or _is_note(rows[header], width, numeric)):
            names = [cells[column] for column in numeric]
            header = index if all(_NAME.search(name) and fold(name) not in _ABSENT for name in names) else header
        elif fits and not is_sparse and not _is_note(row, width, ()):
            break

    return header or 0


def _is_note(row: Sequence[str], width: int, numeric: Sequence[int]) -> bool:
    """Return whether a row that has about the table's width may be a comment, a title or a key and its value."""
    if (row[0].startswith("#") and row[0] != "#") or row[0].endswith(":"):
        return True
    return bool(numeric) and (len(row) < width or (width == 2 and _is_number(row[1])))


def _is_number(cell: str) -> bool:
    return bool(_STARTS_LIKE_NUMBER.match(cell))


def _find_width(rows: Sequence[Sequence[str]]) -> int:
    """Return the most common number of fields, ignoring rows of one field, which may be notes, unless most are."""
    widths = Counter(len(row) for row in rows[1:] if len(row) > 1 and not row[0].startswith("# "))
    if not widths or (len(rows[0]) == 1 and widths.total() < 2):
        return 1
    return max(widths, key=lambda width: (widths[width], width == len(rows[0]), width))


def _split_sample(lines: Sequence[str], delimiter: str) -> tuple[list[int], list[list[str]]]:
    """Return the non-blank rows of a sample, and the number of lines above each. Stray quotes are tolerated."""
    if delimiter == " ":
        lines = [line.strip().replace("\t", " ") for line in lines]

    reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=True)
    starts = []
    rows = []
    start = 0
    try:
        for row in reader:
            cells = [cell.strip() for cell in row]
            if any(cells):
                starts.append(start)
                rows.append(cells)
            start = reader.line_num
    except csv.Error:  # a field exceeds the size limit, so this delimiter does not fit
        pass

    return starts, rows


def _score(rows: Sequence[Sequence[str]], header: int) -> tuple[int, ...]:
    """Rank a delimiter by whether it splits the header, how many rows match the header, and how little it skips."""
    if not rows or len(rows[header]) < 2:
        return (0, 0, 0, 0, 0, 0)

    width = len(rows[header])
    body = [len(row) for row in rows[header + 1 :] if len(row) > 1 or not row[0].startswith("#")]
    for _ in range(_MAX_FOOTER_ROWS):
        if len(body) > 1 and body[-1] != body[0]:
            body.pop()

    share = max(body.count(width), body.count(width + 1)) / len(body) if body else 1.0
    is_named = not header or not all(map(_is_number, rows[header][1:]))
    return share > 0 and is_named, share > 0.8, 1 not in body, -header, round(share * 100), width
