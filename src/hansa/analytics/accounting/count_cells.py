"""Finds and rewrites the numbers of rows in one analysis, for :mod:`.near_totals`."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Final, TypeAlias

import numpy as np
from msgspec.structs import replace

from hansa.analytics.disclosure.rounding import round_answer
from hansa.analytics.query import Answer
from hansa.presentation.answer_view import LEVEL_COUNTS
from hansa.presentation.rounded_numbers import MARK

_Cell: TypeAlias = tuple[int, str]
"""A row's index and a column's name."""

_SIZE_COLUMN: Final = re.compile(r"(.*[ _])?(count|rows|people|censored)")
_BIN_COLUMN: Final = re.compile(r"\d+/\d+")
_REASON: Final = "exact counts would give the number of a few people who are excluded or lack a value"
_REMARK: Final = f"The numbers of rows are approximate, because {_REASON}."


def round_count(count: float, min_rows: int) -> int:
    """Round a count to the nearest multiple of a unit, which is ``min_rows`` rounded up to tens.

    >>> round_count(146, 5), round_count(146, 11)
    (150, 140)
    """
    unit = 10 * math.ceil(min_rows / 10)
    return unit * math.floor(count / unit + 0.5)


def count_size_cells(answer: Answer) -> int:
    """Return the number of cells in an analysis and its further tables that add up to its rows."""
    # The counts of a forest plot only illustrate a model, so they do not affect which total stays exact.
    further_tables = [table for table in answer.tables.values() if table.kind != LEVEL_COUNTS]
    return len(_list_size_cells(answer)) + sum(map(count_size_cells, further_tables))


def list_implied_totals(answer: Answer) -> Iterator[tuple[int, str]]:
    """Yield the rows that have a value in each variable, with an empty label, and a Table 1's groups with theirs."""
    totals = []
    if answer.kind == "table_one":
        overall = answer["all"]
        totals += [(overall["rows"] - count, "") for line, count in overall.items() if line.endswith(" missing")]
        totals += [(answer[group]["rows"], group) for group in answer.names[1:]]
    elif {"rows", "missing"} <= set(answer.names):
        totals += [(rows - answer["missing"][line], "") for line, rows in answer["rows"].items()]

    return ((int(rows), group) for rows, group in totals if float(rows).is_integer() and rows > 0)


def replace_total(answer: Answer, published: Mapping[int, int], rows_used: int, min_rows: int) -> Answer:
    """Return an analysis with other numbers for its totals, and with the counts rounded that add up to them.

    Args:
        answer: the analysis.
        published: the number that stands for each total of its accounting.
        rows_used: the last of those totals, which is the only one in any table but that of the attrition.
        min_rows: the fewest people whom a difference may count.
    """
    totals = published if answer.kind == "attrition" else {rows_used: published[rows_used]}
    if all(exact == shown for exact, shown in totals.items()):
        return answer

    if answer.kind == "table_one" and (categorical := _list_categorical(answer)):
        answer = round_answer(answer, _REASON, lines=categorical)  # their percentages would give the counts too
    return _add_remark(_replace_sizes(answer, totals, min_rows))


def replace_column_counts(answer: Answer, rows_used: int, publish: Callable[[int], int], min_rows: int) -> Answer:
    """Return a summary of several columns with the number that stands for each column's count of values."""
    fewest_pairs = answer.notes.get("rows", math.nan)  # a correlation matrix states only its smallest count
    if answer.rows == answer.names and float(fewest_pairs).is_integer() and publish(int(fewest_pairs)) != fewest_pairs:
        notes = answer.notes | {"rows": float(publish(int(fewest_pairs)))}
        return _add_remark(replace(answer, notes=notes))

    if "count" not in answer.names or np.nansum(answer.columns["count"]) <= rows_used:
        return answer

    counts = {}
    for row, count in enumerate(answer.columns["count"]):
        if not _is_exact_count(answer, (row, "count")) or publish(int(count)) == count:
            continue

        counts[row, "count"] = publish(int(count))
        for name in filter(_BIN_COLUMN.fullmatch, answer.names):
            if _is_exact_count(answer, (row, name)):
                counts[row, name] = round_count(answer.columns[name][row], min_rows)

    return _add_remark(set_counts(answer, counts)) if counts else answer


def _add_remark(answer: Answer) -> Answer:
    return answer if _REMARK in answer.sentences else answer.with_remarks(_REMARK)


def set_counts(answer: Answer, counts: Mapping[_Cell, int]) -> Answer:
    """Return the answer with these counts, each marked as approximate."""
    if not counts:
        return answer

    values = {name: list(column) for name, column in answer.columns.items()}
    texts = {name: list(answer.get_texts(name)) for name in answer.names}
    for (row, name), count in counts.items():
        values[name][row] = float(count)
        texts[name][row] = f"{MARK}{count}"

    nonempty_texts = {name: column for name, column in texts.items() if any(column)}
    return replace(answer, values=list(values.values()), texts=nonempty_texts)


def _list_categorical(table_one: Answer) -> list[str]:
    """Return the variables of a Table 1 that have counts of levels."""
    variables = [line.removesuffix(" missing") for line in table_one.rows if line.endswith(" missing")]
    return [name for name in variables if f"{name} mean" not in table_one.rows]


def _replace_sizes(answer: Answer, totals: Mapping[int, int], min_rows: int, *, holds_counts: bool = False) -> Answer:
    """Replace the totals in a table and its further ones, and round their parts."""
    columns = answer.columns

    counts = {}
    for row, name in _list_size_cells(answer, holds_counts=holds_counts):
        count = int(columns[name][row])
        if totals.get(count) != count:
            counts[row, name] = totals.get(count, round_count(count, min_rows))

    notes = dict(answer.notes)
    if notes.get("rows") in totals:
        notes["rows"] = float(totals[int(notes["rows"])])

    tables = {
        name: _replace_sizes(table, totals, min_rows, holds_counts=_is_contingency_table(answer))
        for name, table in answer.tables.items()
    }
    return replace(set_counts(answer, counts), notes=notes, tables=tables)


def _list_size_cells(answer: Answer, *, holds_counts: bool = False) -> list[_Cell]:
    """Return the cells of one table that hold a number of rows, or a part of it."""
    all_rows = range(len(answer.rows))
    if answer.rows == answer.names:  # a matrix, whose columns are the user's
        return []

    if holds_counts or answer.kind == "attrition" or _is_contingency_table(answer):
        cells = [(row, name) for row in all_rows for name in answer.names]
    elif "all" in answer.names:  # a Table 1, or its formatted table, has a line for each statistic
        lines = [row for row in all_rows if answer.rows[row] == "rows" or answer.rows[row].endswith((" n", " missing"))]
        cells = [(row, name) for row in lines for name in answer.names]
    else:
        names = [name for name in answer.names if _SIZE_COLUMN.fullmatch(name) or _BIN_COLUMN.fullmatch(name)]
        if "effective_rows" in answer.names:  # the sum of an arm's weights is its rows if there are none
            names.append("weight")

        # Of a curve's numbers at risk, only the first is a total.
        cells = [(row, name) for row in all_rows for name in names]
        cells += [(row, name) for row in all_rows[:1] for name in answer.names if name.endswith("at_risk")]

    return [cell for cell in cells if _is_exact_count(answer, cell)]


def _is_contingency_table(answer: Answer) -> bool:
    return not answer.kind and "chi_squared" in answer.notes and "count" not in answer.names


def _is_exact_count(answer: Answer, cell: _Cell) -> bool:
    """Return whether a cell is a positive integer that no other rule has rounded."""
    row, name = cell
    value = float(answer.values[answer.names.index(name)][row])
    return value > 0 and value.is_integer() and not answer.get_texts(name)[row].startswith(MARK)
