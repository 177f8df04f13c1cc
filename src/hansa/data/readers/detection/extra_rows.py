"""Detection of the rows below a header that are not data: a row of units, repeated headers, comments, totals and notes.

Dropping a row of data would silently change results, so a label such as "Total" is never enough. A row must also break
the table's pattern: it has text in a numeric column, gaps in full columns or too few fields, or holds the sums of the
rows above.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from itertools import islice, pairwise
from math import isclose
from typing import Final, NamedTuple

import numpy as np

from hansa.data.readers.cells.typed import NumberCells, match_cells, take_cells
from hansa.data.readers.detection.categories import fold
from hansa.data.readers.detection.dates import split_date
from hansa.data.readers.detection.numbers import DECIMAL_MARKS, canonicalize_unit, is_known_unit, split_quantity
from hansa.data.readers.raw_table import RawTable

_SAMPLE_ROWS: Final = 50
_MAX_FOOTER_ROWS: Final = 30
_MIN_DATA_ROWS: Final = 8
"""Below this many rows, a category may occur only in the last one by chance."""
_SUMMARY: Final = re.compile(
    r"((grand|sub|overall) ?)?(totals?|totale|totaal|totalt|sum|summe|somme|suma|gesamt\w*|insgesamt|mean|average|avg"
    r"|median|mittelwert|moyenne|count|min|max|sd|overall|all|合計|合计|总计|итого)( ?\(.*\)| général| general)?:?"
)
"""A label that is nothing but the name of a summary, such as "Mean" or "Grand total"."""
_TOTAL: Final = re.compile(r"(sub-?)?totals?\b.*|.* (sub-?)?total:?|zwischensumme")
"""A label that starts or ends with "total" or "subtotal", such as "North total"."""
_NOTE: Final = re.compile(
    r"[#*©†\x1a]|```|-{3}|\(?\d+ (rows?|records?)\b|(sources?|notes?|quelle|fuente|exported|generated|printed|end of|page \d|confidential)\b"
)
"""The start of a note, such as "Source:", "(12 rows)" or a comment mark."""


class _Columns(NamedTuple):
    """A table's columns, with what the heuristics know of them.

    Args:
        cells: the cells of each column.
        samples: the first cells of each column, never including the last row.
        numeric: the indices of the columns whose samples start with numbers or dates.
    """

    cells: Sequence[Sequence[str]]
    samples: Sequence[Sequence[str]]
    numeric: Sequence[int]


def drop_extra_rows(table: RawTable, short_lines: Collection[int] = ()) -> RawTable:
    """Return one file's table without the rows that are not data; its layout lists their lines.

    Args:
        table: the table, with short rows padded.
        short_lines: the lines that had the wrong number of fields.
    """
    # Without its text source, a typed column prints its values instead of reading the file again.
    columns = {
        name: NumberCells(cells.to_float64()) if isinstance(cells, NumberCells) else cells
        for name, cells in table.columns.items()
    }
    lines = table.origins.number
    short_rows = set(np.searchsorted(lines, list(short_lines)).tolist())
    extra, units = _find_extra_rows(columns, short_rows)
    if not extra or len(extra) == len(lines):
        return table

    rows = np.delete(np.arange(len(lines)), extra)
    (layout,) = table.layouts
    skipped = (*layout.skipped_lines, *lines[extra].tolist())

    return replace(
        table,
        columns={name: take_cells(cells, rows) for name, cells in table.columns.items()},
        origins=table.origins.select(rows),
        layouts=[replace(layout, skipped_lines=skipped, units={**layout.units, **units})],
    )


def _find_extra_rows(
    columns: Mapping[str, Sequence[str]], short_rows: Collection[int]
) -> tuple[list[int], dict[str, str]]:
    """Return the indices of the rows that are not data, and the units that a row of units gives to columns."""
    names = list(columns)
    cells = list(columns.values())
    last_row = len(cells[0]) - 1
    if last_row < 1 or len(names) < 2:
        return [], {}

    samples = [column[: min(_SAMPLE_ROWS, last_row)] for column in cells]
    numeric = [index for index, sample in enumerate(samples) if _is_numeric(sample)]
    table = _Columns(cells, samples, numeric)

    # Comments and repeated headers can be anywhere.
    extra = {row for row in short_rows if cells[0][row].startswith("#")}
    extra |= _find_repeated_headers(names, cells, numeric)

    # The first row may state units. Dashes there stand for no unit, or rule a line.
    first_row = [sample[0] for sample in samples]
    units = _read_units(names, first_row, numeric)
    if units or not any(text.strip("-=–[]()") for text in first_row):
        extra.add(0)

    # Subtotal is also a kind of gastrectomy, so such rows are summaries only above a total.
    if any(_TOTAL.fullmatch(fold(column[last_row])) for column in cells[:2]):
        subtotals = _find_subtotals(cells) - {last_row}
        if _is_footer(table, last_row, extra | subtotals, is_short=False):
            extra |= subtotals

    # Remove footers from the bottom up, until a row is data.
    for row in range(last_row, max(last_row - _MAX_FOOTER_ROWS, 0), -1):
        if row not in extra and not _is_footer(table, row, extra, is_short=row in short_rows):
            break
        extra.add(row)

    return sorted(extra), units


def _read_units(names: Sequence[str], first_row: Sequence[str], numeric: Sequence[int]) -> dict[str, str]:
    """Return the known units that the first row gives to numeric columns; none if it has a value in such a column."""
    if any(_is_value(first_row[index]) for index in numeric):
        return {}

    units = {names[index]: canonicalize_unit(first_row[index].strip("[]()")) for index in numeric}
    return {name: unit for name, unit in units.items() if is_known_unit(unit)}


def _is_value(text: str) -> bool:
    """Return whether a cell is a number, a quantity or a date."""
    return text.replace(".", "", 1).isdigit() or split_quantity(text) is not None or split_date(text) is not None


def _is_numeric(sample: Sequence[str]) -> bool:
    """Return whether most of a column's first five non-empty cells are values."""
    texts = [text for text in sample if text][:5]
    values = [text for text in texts if _is_value(text)]
    return 2 * len(values) > len(texts)


def _find_repeated_headers(names: Sequence[str], cells: Sequence[Sequence[str]], numeric: Sequence[int]) -> set[int]:
    """Find the headers that page breaks and concatenated files leave."""
    if any(isinstance(column, NumberCells) for column in cells):  # a header would have made it a text column
        return set()

    # Search one column for its own name, and then compare the other columns only in those rows.
    probe = numeric[-1] if numeric else len(names) - 1
    spellings = frozenset((names[probe], names[probe].upper(), names[probe].lower()))
    candidates: list[int] = np.flatnonzero(match_cells(cells[probe], spellings)).tolist()
    for name, column in zip(names, cells, strict=True):
        candidates = [row for row in candidates if fold(column[row]).strip('"') == fold(name)]

    return set(candidates)


def _find_subtotals(cells: Sequence[Sequence[str]]) -> set[int]:
    """Find the rows that a spreadsheet inserts after each group: "Subtotal", or the label above and "Total"."""
    rows: set[int] = set()
    for column in cells[:2]:
        if isinstance(column, NumberCells):
            continue
        for row, (above, text) in enumerate(pairwise(column), 1):
            if text.casefold() in ("subtotal", "sub-total", "zwischensumme", f"{above.casefold()} total"):
                rows.add(row)

    return rows


class _Candidate(NamedTuple):
    """A row that may be a footer, with the signs that it is not data.

    Args:
        row: the row's index.
        filled: the columns in which it has a cell.
        label_column: the column of its label: the first cell that is not a value, or else the first cell.
        label_text, label: the label as written, and folded.
        is_short: whether its line had the wrong number of fields.
        has_gaps: whether it has an empty cell in a column that is full above.
        is_misplaced: whether its label is text in a numeric column.
        is_leading: whether no cell precedes its label.
    """

    row: int
    filled: Sequence[int]
    label_column: int
    label_text: str
    label: str
    is_short: bool
    has_gaps: bool
    is_misplaced: bool
    is_leading: bool


def _is_footer(table: _Columns, row: int, extra: Collection[int], *, is_short: bool) -> bool:
    """Return whether the last remaining row is a note or a summary.

    Args:
        table: the table's columns.
        row: the row's index.
        extra: the rows that are known not to be data.
        is_short: whether the row's line had the wrong number of fields.
    """
    candidate = _describe_candidate(table, row, is_short)
    if _is_labelled_summary(table, candidate, extra) or _is_marked_note(candidate):
        return True

    is_lone_text = len(candidate.filled) == 1 and candidate.label and not _is_value(candidate.label_text)
    if is_lone_text:
        return _is_unmarked_note(table, candidate)

    # A row of sums without a label.
    has_only_numbers = all(index in table.numeric for index in candidate.filled)
    return candidate.has_gaps and has_only_numbers and row > 4 and _holds_sums(table, row, extra, is_labelled=False)


def _describe_candidate(table: _Columns, row: int, is_short: bool) -> _Candidate:
    """Find a row's label, and compare the row with those above it."""
    texts = [column[row] for column in table.cells]
    filled = [index for index, text in enumerate(texts) if text]
    label_column = next((index for index in filled if not _is_value(texts[index])), 0)
    label_text = texts[label_column]
    label = fold(label_text)

    return _Candidate(
        row=row,
        filled=filled,
        label_column=label_column,
        label_text=label_text,
        label=label,
        is_short=is_short,
        has_gaps=any(not text and all(sample[:row]) for text, sample in zip(texts, table.samples, strict=True)),
        is_misplaced=label_column in table.numeric and not _is_value(label_text),
        is_leading=not any(texts[:label_column]) and label != "*",  # a lone asterisk is a missing value
    )


def _is_labelled_summary(table: _Columns, candidate: _Candidate, extra: Collection[int]) -> bool:
    """Return whether a row has a label such as "Mean" or "Total", and also breaks the table's pattern."""
    is_summary_word = bool(_SUMMARY.fullmatch(candidate.label))
    is_total = bool(_TOTAL.fullmatch(candidate.label))
    if not (is_summary_word or is_total):
        return False
    if candidate.is_misplaced:
        return True

    # A label that also occurs above is a category, as in total hip replacement.
    if candidate.label_text in islice(table.cells[candidate.label_column], candidate.row):
        return False

    stands_out = candidate.has_gaps or "grand" in candidate.label or (is_total and candidate.row >= _MIN_DATA_ROWS)
    if is_summary_word and candidate.is_leading and stands_out:
        return True
    return _holds_sums(table, candidate.row, extra, is_labelled=True)


def _is_marked_note(candidate: _Candidate) -> bool:
    """Return whether a row starts like a note, such as "Source: ...", and lacks the cells of a row of data."""
    if not (candidate.is_leading and _NOTE.match(candidate.label)):
        return False

    stands_alone = len(candidate.filled) == 1 or candidate.is_misplaced
    return candidate.is_short or (candidate.has_gaps and stands_alone)


def _is_unmarked_note(table: _Columns, candidate: _Candidate) -> bool:
    """Return whether a row's only cell is a note: it has clearly more words than those above, or is long and misplaced."""
    cells_above = table.samples[candidate.label_column][: candidate.row]
    max_words_above = max(len(text.split()) for text in cells_above)
    is_prose = len(candidate.label.split()) > max_words_above + 1

    reads_like_note = is_prose or (candidate.is_misplaced and len(candidate.label) > 7)
    return (candidate.is_short or candidate.has_gaps) and reads_like_note


def _holds_sums(table: _Columns, row: int, extra: Collection[int], *, is_labelled: bool) -> bool:
    """Return whether a row holds the sums of the rows above: in every cell or, with a label, a sum or mean in any."""

    def matches(column: Sequence[str]) -> bool:
        return any(_is_sum(column, row, extra, mark, or_mean=is_labelled) for mark in DECIMAL_MARKS)

    columns = [table.cells[index] for index in table.numeric if table.cells[index][row]]
    if is_labelled:
        return any(matches(column) for column in columns)
    return bool(columns) and all(matches(column) for column in columns)


def _is_sum(column: Sequence[str], row: int, extra: Collection[int], mark: str, *, or_mean: bool) -> bool:
    """Return whether a cell is the sum (or the mean) of the non-zero values above it, under a decimal mark."""

    def parse(text: str) -> float | None:
        quantity = split_quantity(text)
        return quantity.parse(mark) if quantity else None

    total = parse(column[row])
    if not total:
        return False

    above = (parse(text) for index, text in enumerate(islice(column, row)) if index not in extra)
    values = [value for value in above if value]
    if len(values) < 2:
        return False

    if isclose(sum(values), total, rel_tol=1e-3):
        return True
    return or_mean and isclose(sum(values) / row, total, rel_tol=1e-3)
