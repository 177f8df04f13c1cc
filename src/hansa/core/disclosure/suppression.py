"""Primary and complementary suppression of the cells of a table.

A *cell* is a count of rows, such as one bin of a histogram. It is *small* if it covers at least one row but fewer than
``min_rows``. Primary suppression hides the small cells. The totals of a table's rows and columns, its *margins*, are
assumed to be known from other queries, so complementary suppression hides further cells until no subtraction recovers
a hidden one. The choice is greedy, and may hide more than an optimal one would.

Reference: Hundepool et al., "Statistical Disclosure Control", Wiley 2012, chapter 4; Gusfield, "A Graph Theoretic Approach
to Statistical Data Security", SIAM Journal on Computing 17(3), 1988 (the cycles of a two-way table); Castro, "A
Shortest-Paths Heuristic for Statistical Data Protection in Positive Tables", INFORMS Journal on Computing 19(4), 2007. Unlike
Castro's heuristic, this only requires that a hidden cell can take two values, and sets no width for its interval.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

import numpy as np

from hansa.core.tensor import Array

Margins: TypeAlias = Literal["none", "rows", "both"]
"""The known totals: none, those along the last axis, or those along both axes of a two-way table."""


def find_small_cells(counts: Array, min_rows: int) -> Array:
    """Return a mask of the counts that cover 1 to ``min_rows - 1`` rows."""
    is_small: Array = (counts > 0) & (counts < min_rows)
    return is_small


def add_empty_cells(counts: Array, hidden: Array, margins: Margins, always: bool) -> Array:
    """Return ``hidden`` with the empty cells of each table that has a hidden cell, or with all of them if ``always``.

    Among visible zeros, the position of a hidden cell would tell the values of its rows.

    >>> add_empty_cells(np.array([[0, 1, 9], [0, 7, 9]]), np.array([[0, 1, 0], [0, 0, 0]], bool), "rows", always=False)
    array([[ True,  True, False],
           [False, False, False]])
    """
    has_hidden = hidden.any(axis=-1, keepdims=True) if margins == "rows" else hidden.any()
    with_empty: Array = hidden | ((counts == 0) & (has_hidden | always))
    return with_empty


def add_complementary_cells(counts: Array, hidden: Array, margins: Margins, min_rows: int) -> Array:
    """Return ``hidden`` with enough further cells that the margins reveal no hidden cell, nor a small sum of them.

    >>> add_complementary_cells(np.array([2, 30, 8]), np.array([True, False, False]), "rows", min_rows=5)
    array([ True, False,  True])
    """
    hidden = hidden.copy()
    if margins == "none" or not hidden.any():
        return hidden

    if margins == "rows":
        _protect_lines(counts, hidden, min_rows)
        return hidden

    # A cell that protects a row may be alone in its column, so the steps repeat until none hides another cell.
    is_settled = np.zeros(hidden.shape, bool)
    while True:
        hidden_before = hidden.sum()
        _protect_lines(counts, hidden, min_rows, is_two_way=True)
        _protect_lines(counts.T, hidden.T, min_rows, is_two_way=True)
        if hidden.sum() == hidden_before:
            _close_one_cycle(counts, hidden, is_settled)
        if hidden.sum() == hidden_before:
            return hidden


def _protect_lines(counts: Array, hidden: Array, min_rows: int, *, is_two_way: bool = False) -> None:
    """Hide the smallest visible cells of each line along the last axis, until its total reveals too little."""
    for index in np.ndindex(counts.shape[:-1]):
        line = counts[index]
        is_hidden = hidden[index]  # a view, through which `hidden` is updated

        while is_hidden.any() and not is_hidden.all():
            if is_hidden.sum() > 1 and line[is_hidden].sum() >= min_rows:
                break
            (visible,) = np.nonzero(~is_hidden)

            # Cells beside hidden ones come first, so that the other lines of a two-way table stay whole.
            if is_two_way:
                is_preferred = hidden[:, visible].any(axis=0) & np.isfinite(line[visible])
                visible = visible[is_preferred] if is_preferred.any() else visible
            is_hidden[visible[line[visible].argmin()]] = True


def _close_one_cycle(counts: Array, hidden: Array, is_settled: Array) -> None:
    """Hide further cells for the first hidden cell that the margins of a two-way table still determine.

    Take the table's rows and columns as the nodes of a graph, and its cells as the edges. The cells on a cycle can change,
    alternately up and down, without changing a margin. No count is negative, so an empty cell can only go up. A hidden cell
    is undetermined exactly if it lies on such a cycle of hidden cells.

    Args:
        counts, hidden: the table, and the mask that this function updates.
        is_settled: marks the cells that need no further attention, and is updated too.
    """
    is_positive = counts > 0
    is_settled |= _find_cells_on_rectangles(hidden, is_positive)
    is_settled |= ~is_positive.any(axis=1, keepdims=True) | ~is_positive.any(axis=0)  # a zero margin reveals its line

    for row, column in np.argwhere(hidden & ~is_settled).tolist():
        is_settled[row, column] = True
        on_cycle = _find_cheapest_cycle(counts, hidden, row, column)
        if (on_cycle & ~hidden).any():
            hidden |= on_cycle
            return


def _find_cells_on_rectangles(hidden: Array, is_positive: Array) -> Array:
    """Return a mask of the hidden cells that can go up on a cycle of four. Most do, which saves a search for each."""
    can_rise = hidden.astype(np.float64)
    can_fall = can_rise * is_positive

    # The product counts the walks of three cells from a row to a column. Those through the cell itself do not count.
    walks = can_fall @ can_rise.T @ can_fall
    through_itself = can_fall * (can_fall.sum(axis=1, keepdims=True) + can_fall.sum(axis=0) - 1)
    on_rectangle: Array = hidden & (walks > through_itself)
    return on_rectangle


def _find_cheapest_cycle(counts: Array, hidden: Array, row: int, column: int) -> Array:
    """Return a mask of the other cells of the cycle through a cell that hides the fewest rows; empty if it has no cycle."""
    # A visible cell costs more than any path of hidden ones.
    cost_to_rise = np.where(hidden, 1.0, (counts + 1) * sum(counts.shape))
    cost_to_rise[row, column] = np.inf
    cost_to_fall = np.where(counts > 0, cost_to_rise, np.inf)

    # If the cell goes up, the next one in its row goes down, and the other way round.
    paths = [_find_shortest_path(cost_to_fall, cost_to_rise, row, column)]
    if counts[row, column] > 0:
        paths.append(_find_shortest_path(cost_to_rise, cost_to_fall, row, column))

    _, on_path = min(paths, key=lambda path: path[0])
    return on_path


def _find_shortest_path(to_column: Array, to_row: Array, start_row: int, end_column: int) -> tuple[float, Array]:
    """Return the length of the shortest path from a row to a column, and a mask of its cells (Bellman-Ford).

    Args:
        to_column, to_row: each cell's positive length as a step from its row to its column, and as a step back.
        start_row, end_column: the ends of the path. If none connects them, the length is infinite and the mask empty.
    """
    row_distances = np.full(len(to_column), np.inf)
    row_distances[start_row] = 0
    while True:
        via_row = row_distances[:, None] + to_column
        column_distances = via_row.min(axis=0)
        via_column = column_distances + to_row
        shorter = np.minimum(row_distances, via_column.min(axis=1))
        if np.array_equal(shorter, row_distances):
            break
        row_distances = shorter

    length = float(column_distances[end_column])
    on_path = np.zeros(to_column.shape, bool)
    if np.isinf(length):
        return length, on_path

    column = end_column
    while True:
        row = int(via_row[:, column].argmin())
        on_path[row, column] = True
        if row == start_row:
            return length, on_path
        column = int(via_column[row].argmin())
        on_path[row, column] = True


def thin_steps(counts: Array, min_rows: int, keep_empty: bool) -> Array:
    """Return a mask of the points of a cumulative curve to hide, so that each remaining step covers ``min_rows`` rows.

    >>> thin_steps(np.array([2, 4, 0, 6, 1]), min_rows=5, keep_empty=True)
    array([ True, False, False, False,  True])

    Args:
        counts: the rows between each point and the one before it.
        min_rows: the minimum number of rows between two visible points.
        keep_empty: whether a point stays visible if no rows lie between it and the last visible one.
    """
    hidden = np.zeros(len(counts), bool)
    rows_since_visible = 0.0
    for index, count in enumerate(counts.tolist()):
        rows_since_visible += count
        if rows_since_visible >= min_rows:
            rows_since_visible = 0.0
        elif rows_since_visible > 0 or not keep_empty:
            hidden[index] = True
    return hidden
