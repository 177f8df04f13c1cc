"""The people and the events in each level of a model's factors and flags, which a forest plot prints beside the estimates.

They are among the sums of :mod:`.model_cells`. A variable's counts add up to the model's totals, so they are shown either
all or not at all. They are left out if

- one of them, or a number of people without the event, is small;
- some of its levels have nearly the same people as some levels of an earlier variable;
- the model is one of several groups or sites, and they would complete another's hidden counts to a total;
- they nearly equal the sums of another analysis (see :mod:`hansa.analytics.inference.near_counts`).
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Final

import numpy as np
from msgspec.structs import replace

from hansa.analytics.formulas.coding import DesignColumn
from hansa.analytics.formulas.variables import Categorical, Lookup
from hansa.analytics.inference.model_cells import ModelCells
from hansa.analytics.query import HIDES_EMPTY_CELLS, Answer, Sums, get_min_rows
from hansa.core.disclosure.suppression import find_small_cells
from hansa.core.tensor import Array
from hansa.presentation.answer_view import LEVEL_COUNTS
from hansa.presentation.model_layout import COUNT_COLUMNS

TOTALS: Final = "level totals"
"""The entry of the state with the model's rows and events, to which each variable's counts must add up."""
PASSED: Final = "level counts"
"""The entry with the result of :func:`select_counts`. The parties see it, so it holds no small count."""
ABSENT: Final = -1.0
"""The placeholder in these entries for a count that is hidden, and for the events of an outcome that has none."""


def select_counts(cells: ModelCells, variables: Sequence[Lookup | Categorical], totals: Array, total: Sums) -> Array:
    """Return the ``COUNT_COLUMNS`` of each column of the design matrix, as far as they may be shown.

    Args:
        cells: the model's cells.
        variables: those that may get counts, the most wanted first.
        totals: the entry :data:`TOTALS`.
        total: the pooled sums of the cells.
    """
    people = np.rint(total["cell people"])
    min_rows = get_min_rows(total)
    all_rows, all_events = totals

    counts = np.full((len(cells.columns), len(COUNT_COLUMNS)), ABSENT)
    shown_spans: list[slice] = []
    for variable in variables:
        lines = _find_lines(cells, variable)
        if not lines:
            continue

        span = cells.spans[(variable,)]
        sizes = np.diag(people)[span]
        events = np.full(len(sizes), ABSENT)
        table = sizes

        # The counts fall short if people have several rows, or if a site has withheld a small cell of its own.
        adds_up = sizes.sum() == all_rows
        if all_events != ABSENT:
            events = people[span, len(people)]
            table = np.array([events, sizes - events])
            adds_up &= events.sum() == all_events

        has_small_cell = find_small_cells(table, min_rows).any() or (HIDES_EMPTY_CELLS in total and not table.all())
        has_near_copy = any(_nearly_coincide(people[span, other], min_rows) for other in shown_spans)
        if not adds_up or has_small_cell or has_near_copy:
            continue

        shown_spans.append(span)
        (reference,) = set(range(len(sizes))) - set(lines.values())
        for line, level in lines.items():
            counts[line] = sizes[level], events[level], sizes[reference], events[reference]
    return counts


def _find_lines(cells: ModelCells, variable: Lookup | Categorical) -> dict[int, int]:
    """Return the level of each of a variable's design columns; nothing unless each compares one level with a reference."""
    if (variable,) not in cells.spans:
        return {}

    lines = {}
    for index, column in enumerate(cells.columns):
        levels = dict(column.parts)
        if variable not in levels:
            continue

        # Beside an interaction, a coefficient describes only some of its level's people.
        if len(levels) > 1 or not mentions(column.name, variable.column):
            return {}
        lines[index] = levels[variable] if variable in cells.factors else 1
    return lines if len(lines) == cells.sizes[variable] - 1 else {}


def _nearly_coincide(table: Array, min_rows: int) -> bool:
    """Return whether a two-way table falls into blocks but for small cells, whose people its margins would then describe."""
    is_large = table >= min_rows
    is_linked = is_large @ is_large.T
    is_in_block = np.linalg.matrix_power(is_linked, len(table)) @ is_large
    has_block = np.outer(is_large.any(axis=1), is_large.any(axis=0))
    return bool(((table > 0) & has_block & ~is_in_block).any())


def mentions(line: str, column: str) -> bool:
    """Return whether the name of a coefficient contains that of a column."""
    return re.search(rf"(?<!\w){re.escape(column)}(?!\w)", line) is not None


def add_counts(answer: Answer, columns: Sequence[DesignColumn], counts: Array) -> Answer:
    """Return a protected answer with the counts of :func:`select_counts`, for the variables that have no hidden line."""
    coefficients = answer["coefficient"]
    hidden = {column.parts[0][0] for column in columns if math.isnan(coefficients.get(column.name, math.nan))}
    lines = [
        index for index, column in enumerate(columns) if counts[index, 0] != ABSENT and column.parts[0][0] not in hidden
    ]
    if not lines:
        return answer

    by_name = zip(COUNT_COLUMNS, counts[lines].T.tolist(), strict=True)
    known_columns = {name: values for name, values in by_name if ABSENT not in values}
    table = Answer.of([columns[line].name for line in lines], known_columns, kind=LEVEL_COUNTS)
    return replace(answer, tables={**answer.tables, LEVEL_COUNTS: table})


def list_counted_lines(model: Answer) -> list[str]:
    """Return the names of the coefficients that have counts."""
    table = model.tables.get(LEVEL_COUNTS)
    return table.rows if table is not None and table.kind == LEVEL_COUNTS else []


def remove_counts(model: Answer, lines: Collection[str]) -> Answer:
    """Return a model's answer without the counts of some of its counted lines."""
    if not lines:
        return model

    tables = dict(model.tables)
    table = tables.pop(LEVEL_COUNTS)
    rows = [line for line in table.rows if line not in lines]
    if rows:
        values = [[table[name][line] for line in rows] for name in table.names]
        tables[LEVEL_COUNTS] = replace(table, rows=rows, values=values)
    return replace(model, tables=tables)


def hide_complements(models: Mapping[str, Answer], n_groups: int) -> dict[str, Answer]:
    """Return the groups' models so that the counts of all rows, minus those that are shown, give no group's hidden ones.

    If a group lacks the counts of a line, the smallest group that has them loses those of the whole variable.
    """
    protected = dict(models)
    all_lines = dict.fromkeys(line for model in models.values() for line in list_counted_lines(model))
    for line in all_lines:
        groups = [group for group, model in models.items() if line in list_counted_lines(model)]
        if len(groups) == n_groups:
            continue

        smallest = min(groups, key=lambda group: models[group].notes.get("rows", 0))
        variable, _, _ = line.partition("[T.")
        related = [other for other in list_counted_lines(protected[smallest]) if other.partition("[T.")[0] == variable]
        protected[smallest] = remove_counts(protected[smallest], related)
    return protected
