"""Decide whether a table's last row is a footer instead of data.

:func:`is_footer` knows four kinds: a summary with a label such as "Total", a note that starts with a mark such as
"Source:", a note without one, and a row of sums without a label. Dropping a row of data would silently change results,
so each kind must also break the pattern of the rows above it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from itertools import islice
from math import isclose
from typing import Final, NamedTuple

from hansa.data.readers.detection.categories import fold
from hansa.data.readers.detection.dates import split_date
from hansa.data.readers.detection.numbers import DECIMAL_MARKS, split_quantity

_MIN_SUMMED_ROWS: Final = 5
"""A row without a label is taken for sums only below at least this many rows."""
_MIN_DATA_ROWS: Final = 8
"""Below this many rows, a category may occur only in the last one by chance."""
_TOTAL_WORDS: Final = r"totals?|totale|totaal|totalt|summe|somme|suma|gesamt\w*|insgesamt|合計|合计|总计|итого"
_OTHER_SUMMARIES: Final = r"sum|mean|average|avg|median|mittelwert|moyenne|count|min|max|sd|overall|all"
_SUMMARY: Final = re.compile(
    rf"((grand|sub|overall) ?)?((?P<total>{_TOTAL_WORDS})|{_OTHER_SUMMARIES})( ?\(.*\)| général| general)?:?"
)
"""A label that is nothing but the name of a summary, such as "Mean" or "Grand total"."""
TOTAL_LABEL: Final = re.compile(r"(sub-?)?totals?\b.*|.* (sub-?)?total:?|zwischensumme")
"""A label that starts or ends with "total" or "subtotal", such as "North total"."""
_NOTE: Final = re.compile(
    r"[#*©†\x1a]|```|-{3}|\(?\d+ (rows?|records?)\b|(sources?|notes?|quelle|fuente|exported|generated|printed|end of|page \d|confidential)\b"
)
"""The start of a note, such as "Source:", "(12 rows)" or a comment mark."""
_NEGATIVE_NUMBER: Final = re.compile(r"-[0-9]+(\.[0-9]+)?")
"""A common kind of quantity, which is much faster to match than to split."""


class SampledColumns(NamedTuple):
    """A table's columns, with what the heuristics know of them.

    Args:
        cells: the cells of each column.
        samples: the first cells of each column, never including the last row.
        numeric: the indices of the columns whose samples start with numbers or dates.
    """

    cells: Sequence[Sequence[str]]
    samples: Sequence[Sequence[str]]
    numeric: Sequence[int]


def is_value(text: str) -> bool:
    """Return whether a cell is a number, a quantity or a date."""
    if text.replace(".", "", 1).isdigit() or _NEGATIVE_NUMBER.fullmatch(text):
        return True
    return split_quantity(text) is not None or split_date(text) is not None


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


def is_footer(table: SampledColumns, row: int, extra: Collection[int], *, is_short: bool) -> bool:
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

    is_lone_text = len(candidate.filled) == 1 and candidate.label and not is_value(candidate.label_text)
    if is_lone_text:
        return _is_unmarked_note(table, candidate)

    has_only_numbers = set(table.numeric).issuperset(candidate.filled)
    may_be_unlabelled_sums = candidate.has_gaps and has_only_numbers and row >= _MIN_SUMMED_ROWS
    return may_be_unlabelled_sums and _holds_sums(table, row, extra, is_labelled=False)


def _describe_candidate(table: SampledColumns, row: int, is_short: bool) -> _Candidate:
    """Find a row's label, and compare the row with those above it."""
    texts = [column[row] for column in table.cells]
    filled = [index for index, text in enumerate(texts) if text]
    label_column = next((index for index in filled if not is_value(texts[index])), 0)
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
        is_misplaced=label_column in table.numeric and not is_value(label_text),
        is_leading=not any(texts[:label_column]) and label != "*",  # a lone asterisk is a missing value
    )


def _is_labelled_summary(table: SampledColumns, candidate: _Candidate, extra: Collection[int]) -> bool:
    """Return whether a row is labelled as a total and breaks the table's pattern, or is a summary that holds the sums.

    Another label than "Total" proves nothing by itself: ALL is a leukaemia, and SD is stable disease.
    """
    summary = _SUMMARY.fullmatch(candidate.label)
    is_total_word = bool(summary and summary["total"])
    is_total = bool(TOTAL_LABEL.fullmatch(candidate.label))
    if not (summary or is_total):
        return False
    if candidate.is_misplaced and (is_total_word or is_total):
        return True

    # A label that also occurs above is a category, as in total hip replacement.
    if candidate.label_text in islice(table.cells[candidate.label_column], candidate.row):
        return False

    stands_out = candidate.has_gaps or "grand" in candidate.label or (is_total and candidate.row >= _MIN_DATA_ROWS)
    if is_total_word and candidate.is_leading and stands_out:
        return True
    return _holds_sums(table, candidate.row, extra, is_labelled=True)


def _is_marked_note(candidate: _Candidate) -> bool:
    """Return whether a row starts like a note, such as "Source: ...", and lacks the cells of a row of data."""
    if not (candidate.is_leading and _NOTE.match(candidate.label)):
        return False

    stands_alone = len(candidate.filled) == 1 or candidate.is_misplaced
    return candidate.is_short or (candidate.has_gaps and stands_alone)


def _is_unmarked_note(table: SampledColumns, candidate: _Candidate) -> bool:
    """Return whether a row's only cell is a note: it has clearly more words than those above, or is long and misplaced."""
    cells_above = table.samples[candidate.label_column][: candidate.row]
    max_words_above = max(len(text.split()) for text in cells_above)
    is_prose = len(candidate.label.split()) > max_words_above + 1

    reads_like_note = is_prose or (candidate.is_misplaced and len(candidate.label) > 7)
    return (candidate.is_short or candidate.has_gaps) and reads_like_note


def _holds_sums(table: SampledColumns, row: int, extra: Collection[int], *, is_labelled: bool) -> bool:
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
