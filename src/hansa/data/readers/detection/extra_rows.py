"""Detection of the rows below a header that are not data: a row of units, repeated headers, comments, totals and notes."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from itertools import islice, pairwise
from math import isclose
from typing import Final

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
_TOTAL: Final = re.compile(r"(sub-?)?totals?\b.*|.* (sub-?)?total:?|zwischensumme")
_NOTE: Final = re.compile(
    r"[#*©†\x1a]|```|-{3}|\(?\d+ (rows?|records?)\b|(sources?|notes?|quelle|fuente|exported|generated|printed|end of|page \d|confidential)\b"
)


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
    extra, units = _find_extra_rows(columns, set(np.searchsorted(lines, list(short_lines)).tolist()))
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
    size = len(cells[0])
    if size < 2 or len(names) < 2:
        return [], {}

    heads = [column[: min(_SAMPLE_ROWS, size - 1)] for column in cells]
    numeric = [index for index, head in enumerate(heads) if _is_numeric(head)]
    extra = {row for row in short_rows if cells[0][row].startswith("#")}
    extra |= _find_repeated_headers(names, cells, numeric)
    units = {names[index]: canonicalize_unit(heads[index][0].strip("[]()")) for index in numeric}
    has_units = any(map(is_known_unit, units.values())) and not any(_is_value(heads[index][0]) for index in numeric)
    if has_units or not any(head[0].strip("-=–[]()") for head in heads):  # dashes stand for no unit, or rule a line
        extra.add(0)

    # Subtotal is also a kind of gastrectomy, so such rows are summaries only above a total.
    if any(_TOTAL.fullmatch(fold(column[size - 1])) for column in cells[:2]):
        subtotals = _find_subtotals(cells) - {size - 1}
        extra |= (
            subtotals
            if _is_footer(
                row=size - 1, cells=cells, heads=heads, numeric=numeric, is_short=False, extra=extra | subtotals
            )
            else set()
        )

    for row in range(size - 1, max(size - 1 - _MAX_FOOTER_ROWS, 0), -1):
        if row not in extra and not _is_footer(row, cells, heads, numeric, row in short_rows, extra):
            break
        extra.add(row)

    return sorted(extra), {name: unit for name, unit in units.items() if has_units and is_known_unit(unit)}


def _is_value(text: str) -> bool:
    return text.replace(".", "", 1).isdigit() or split_quantity(text) is not None or split_date(text) is not None


def _is_numeric(head: Sequence[str]) -> bool:
    sample = [text for text in head if text][:5]
    return 2 * sum(map(_is_value, sample)) > len(sample)


def _find_repeated_headers(names: Sequence[str], cells: Sequence[Sequence[str]], numeric: Sequence[int]) -> set[int]:
    """Find the headers that page breaks and concatenated files leave."""
    probe = numeric[-1] if numeric else len(names) - 1
    if any(isinstance(column, NumberCells) for column in cells):
        return set()

    spellings = frozenset((names[probe], names[probe].upper(), names[probe].lower()))
    candidates: list[int] = np.flatnonzero(match_cells(cells[probe], spellings)).tolist()
    for name, column in zip(names, cells, strict=True):
        candidates = [row for row in candidates if fold(column[row]).strip('"') == fold(name)]

    return set(candidates)


def _find_subtotals(cells: Sequence[Sequence[str]]) -> set[int]:
    """Find the rows that a spreadsheet inserts after each group: "Subtotal", or the label above and "Total"."""
    rows: set[int] = set()
    for column in (cells[index] for index in range(2) if not isinstance(cells[index], NumberCells)):
        for row, (above, text) in enumerate(pairwise(column), 1):
            if text.casefold() in ("subtotal", "sub-total", "zwischensumme", f"{above.casefold()} total"):
                rows.add(row)

    return rows


def _is_footer(
    row: int,
    cells: Sequence[Sequence[str]],
    heads: Sequence[Sequence[str]],
    numeric: Sequence[int],
    is_short: bool,
    extra: Collection[int],
) -> bool:
    """Return whether the last remaining row is a note or a summary."""
    texts = [column[row] for column in cells]
    first = next((index for index, text in enumerate(texts) if text and not _is_value(text)), 0)
    label = fold(texts[first])
    filled = sum(map(bool, texts))
    has_gaps = any(not text and all(head[:row]) for text, head in zip(texts, heads, strict=True))
    is_misplaced = first in numeric and not _is_value(texts[first])
    is_leading = not any(texts[:first]) and label != "*"  # a lone asterisk is a missing value
    is_word = bool(_SUMMARY.fullmatch(label))
    is_total = bool(_TOTAL.fullmatch(label))
    if (is_word or is_total) and is_misplaced:
        return True

    # A label that also occurs above is a category, as in total hip replacement.
    if (is_word or is_total) and texts[first] not in islice(cells[first], row):
        is_evident = is_word and is_leading and (has_gaps or "grand" in label or (is_total and row >= _MIN_DATA_ROWS))
        if is_evident or _holds_sums(row, cells, numeric, extra, True):
            return True

    if is_leading and _NOTE.match(label) and (is_short or (has_gaps and (filled == 1 or is_misplaced))):
        return True

    if filled == 1 and label and not _is_value(texts[first]):
        is_prose = len(label.split()) > max(len(text.split()) for text in heads[first][:row]) + 1
        return (is_short or has_gaps) and (is_prose or (is_misplaced and len(label) > 7))

    is_unlabelled = has_gaps and all(index in numeric for index, text in enumerate(texts) if text)
    return is_unlabelled and row > 4 and _holds_sums(row, cells, numeric, extra, False)


def _holds_sums(
    row: int, cells: Sequence[Sequence[str]], numeric: Sequence[int], extra: Collection[int], is_labelled: bool
) -> bool:
    """Return whether a row holds the sums of the rows above: in every cell or, with a label, a sum or mean in any."""
    matches = (
        any(_is_sum(cells[index], row, extra, mark, is_labelled) for mark in DECIMAL_MARKS)
        for index in numeric
        if cells[index][row]
    )
    if is_labelled:
        return any(matches)
    return any(cells[index][row] for index in numeric) and all(matches)


def _is_sum(column: Sequence[str], row: int, extra: Collection[int], mark: str, or_mean: bool) -> bool:
    def parse(text: str) -> float | None:
        quantity = split_quantity(text)
        return quantity.parse(mark) if quantity else None

    total = parse(column[row])
    if not total:
        return False

    values = [value for index, text in enumerate(islice(column, row)) if index not in extra and (value := parse(text))]
    if len(values) < 2:
        return False
    return isclose(sum(values), total, rel_tol=1e-3) or (or_mean and isclose(sum(values) / row, total, rel_tol=1e-3))
