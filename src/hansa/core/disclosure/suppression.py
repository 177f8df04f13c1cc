"""Primary and complementary suppression of the cells of a table.

A *cell* is a count of rows, such as one bin of a histogram. It is *small* if it covers at least one row but fewer than
``min_rows``. Primary suppression hides the small cells. The totals of a table's rows and columns, its *margins*, are
assumed to be known from other queries, so complementary suppression hides further cells until no subtraction recovers
a hidden one. The choice is greedy, and may hide more than an optimal one would.

Reference: Hundepool et al., "Statistical Disclosure Control", Wiley 2012, chapter 4; Gusfield, "A Graph Theoretic Approach
to Statistical Data Security", SIAM Journal on Computing 17(3), 1988 (the bridges of a two-way table).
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
    while True:
        hidden_before = hidden.sum()
        _protect_lines(counts, hidden, min_rows)
        _protect_lines(counts.T, hidden.T, min_rows)
        if hidden.sum() == hidden_before:
            _protect_bridge(counts, hidden)
        if hidden.sum() == hidden_before:
            return hidden


def _protect_lines(counts: Array, hidden: Array, min_rows: int) -> None:
    """Hide the smallest visible cells of each line along the last axis, until its total reveals too little."""
    for index in np.ndindex(counts.shape[:-1]):
        line = counts[index]
        is_hidden = hidden[index]  # a view, through which `hidden` is updated

        while is_hidden.any() and not is_hidden.all():
            if is_hidden.sum() > 1 and line[is_hidden].sum() >= min_rows:
                break
            (visible,) = np.nonzero(~is_hidden)
            is_hidden[visible[line[visible].argmin()]] = True


def _protect_bridge(counts: Array, hidden: Array) -> None:
    """Hide one more cell if the margins of a two-way table still determine a hidden one.

    Take the table's rows and columns as the nodes of a graph, and its hidden cells as the edges. The cells on a cycle can
    change, alternately up and down, without changing a margin. An edge that lies on no cycle, a *bridge*, cannot. In an
    electrical network with unit resistors, the bridges are the edges whose effective resistance is 1.
    """
    if hidden.all():
        return

    n_rows = len(hidden)
    edges = hidden.astype(np.float64)
    laplacian = np.block([[np.diag(edges.sum(axis=1)), -edges], [-edges.T, np.diag(edges.sum(axis=0))]])
    inverse = np.linalg.pinv(laplacian, rcond=1e-10, hermitian=True)

    diagonal = np.diag(inverse)
    resistance = diagonal[:n_rows, None] + diagonal[n_rows:] - 2 * inverse[:n_rows, n_rows:]
    bridges = np.argwhere(hidden & (resistance > 1 - 1e-6))
    if not len(bridges):
        return

    # A unit current through the bridge puts its two sides at potentials that differ by 1. A visible cell between the two
    # sides closes a cycle. If there is none, any visible cell brings the table closer to being hidden entirely.
    row, column = bridges[0]
    potential = inverse[:, row] - inverse[:, n_rows + column]
    closes_cycle = np.abs(potential[:n_rows, None] - potential[n_rows:]) > 1 - 1e-6
    candidates = closes_cycle & ~hidden
    if not candidates.any():
        candidates = ~hidden

    smallest = np.argwhere(candidates)[counts[candidates].argmin()]
    hidden[tuple(smallest)] = True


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
