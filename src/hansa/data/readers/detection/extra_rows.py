"""Detection of the rows below a header that are not data: a row of units, repeated headers, comments, totals and notes.

Dropping a row of data would silently change results, so a label such as "Total" is never enough. A row must also break
the table's pattern: it has text in a numeric column, gaps in full columns or too few fields, or holds the sums of the
rows above. The rules for the rows at the bottom are in :mod:`hansa.data.readers.detection.footers`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Final

import numpy as np

from hansa.data.readers.cells.typed import NumberCells, SampledCells, match_cells, take_cells
from hansa.data.readers.detection.categories import fold
from hansa.data.readers.detection.footers import (
    TOTAL_LABEL,
    SampledColumns,
    is_footer,
    is_value,
)
from hansa.data.readers.detection.numbers import canonicalize_unit, is_known_unit
from hansa.data.readers.raw_table import RawTable

_SAMPLE_ROWS: Final = 50
_MAX_FOOTER_ROWS: Final = 30
_LABEL_COLUMNS: Final = 2
"""The label of a total or subtotal is looked for in this many columns from the left."""


def drop_extra_rows(table: RawTable, short_lines: Collection[int] = ()) -> RawTable:
    """Return one file's table without the rows that are not data; its layout lists their lines.

    Args:
        table: the table, with short rows padded.
        short_lines: the lines that had the wrong number of fields.
    """
    # Without its text source, a typed column prints its values instead of reading the file again.
    columns = {
        name: NumberCells(cells.to_numbers()) if isinstance(cells, NumberCells) else cells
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

    samples = [_take_first(column, min(_SAMPLE_ROWS, last_row)) for column in cells]
    numeric = [index for index, sample in enumerate(samples) if _is_numeric(sample)]
    table = SampledColumns(cells, samples, numeric)

    # Comments and repeated headers can be anywhere.
    extra = {row for row in short_rows if cells[0][row].startswith("#")}
    extra |= _find_repeated_headers(names, cells, numeric)

    # The first row may state units. Dashes there stand for no unit, or rule a line.
    first_row = [sample[0] for sample in samples]
    units = _read_units(names, first_row, numeric)
    is_only_dashes = not any(text.strip("-=–[]()") for text in first_row)
    if units or is_only_dashes:
        extra.add(0)

    # "Subtotal" can also be a category, as in subtotal gastrectomy, so such rows are summaries only above a total.
    ends_with_total = any(TOTAL_LABEL.fullmatch(fold(column[last_row])) for column in cells[:_LABEL_COLUMNS])
    if ends_with_total:
        subtotals = _find_subtotals(cells) - {last_row}
        if is_footer(table, last_row, extra | subtotals, is_short=False):
            extra |= subtotals

    # Remove footers from the bottom up, until a row is data.
    for row in range(last_row, max(last_row - _MAX_FOOTER_ROWS, 0), -1):
        if row not in extra and not is_footer(table, row, extra, is_short=row in short_rows):
            break
        extra.add(row)

    return sorted(extra), units


def _take_first(column: Sequence[str], rows: int) -> Sequence[str]:
    """Return a column's first cells. Numbers are only printed when they are read, and few of them are."""
    return NumberCells(column.stored[:rows]) if isinstance(column, NumberCells) else column[:rows]


def _read_units(names: Sequence[str], first_row: Sequence[str], numeric: Sequence[int]) -> dict[str, str]:
    """Return the known units that the first row gives to numeric columns; none if it has a value in such a column."""
    if any(is_value(first_row[index]) for index in numeric):
        return {}

    units = {names[index]: canonicalize_unit(first_row[index].strip("[]()")) for index in numeric}
    return {name: unit for name, unit in units.items() if is_known_unit(unit)}


def _is_numeric(sample: Sequence[str]) -> bool:
    """Return whether most of a column's first five non-empty cells are values."""
    texts = sample[:5]
    if not all(texts):
        texts = [text for text in sample if text][:5]

    values = [text for text in texts if is_value(text)]
    return 2 * len(values) > len(texts)


def _find_repeated_headers(names: Sequence[str], cells: Sequence[Sequence[str]], numeric: Sequence[int]) -> set[int]:
    """Find the headers that page breaks and concatenated files leave."""
    if any(isinstance(column, NumberCells) for column in cells):  # a header would have made it a text column
        return set()

    # Search one column for its own name, and then compare the other columns only in those rows.
    complete = [index for index in (*range(len(names)), *numeric) if not isinstance(cells[index], SampledCells)]
    probe = complete[-1] if complete else 0
    spellings = frozenset((names[probe], names[probe].upper(), names[probe].lower()))
    candidates: list[int] = np.flatnonzero(match_cells(cells[probe], spellings)).tolist()
    for name, column in zip(names, cells, strict=True):
        candidates = [row for row in candidates if fold(column[row]).strip('"') == fold(name)]

    return set(candidates)


def _find_subtotals(cells: Sequence[Sequence[str]]) -> set[int]:
    """Find the rows that a spreadsheet inserts after each group: "Subtotal", or the label above and "Total"."""
    rows: set[int] = set()
    for column in cells[:_LABEL_COLUMNS]:
        if isinstance(column, NumberCells):
            continue
        for row, (above, text) in enumerate(pairwise(column), 1):
            if text.casefold() in ("subtotal", "sub-total", "zwischensumme", f"{above.casefold()} total"):
                rows.add(row)

    return rows
