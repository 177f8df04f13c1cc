"""Suppression, judged by a linear program that tries to recover a hidden cell from the visible cells and the margins.

The program is the audit of Hundepool et al., "Statistical Disclosure Control", Wiley 2012, section 4.3. It knows nothing of
how the cells were chosen.
"""

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from hypothesis.extra.numpy import array_shapes, arrays

from hansa.core.disclosure import Cells, Criteria
from hansa.core.disclosure.suppression import find_small_cells, thin_steps

pytestmark = pytest.mark.essential

optimize = pytest.importorskip("scipy.optimize")

MIN_ROWS = 5
COUNTS = st.sampled_from([0, 0, 0, 1, 1, 2, 4, 5, 6, 9, 20, 50])


def suppress(counts, margins, hide_empty_cells):
    no_weights = np.zeros(counts.shape)
    cells = Cells("cells", counts.shape, members=None, margins=margins)
    criteria = Criteria(min_rows=MIN_ROWS, hide_empty_cells=hide_empty_cells)
    return cells.assess(np.array([counts, no_weights, no_weights]), criteria)


def find_bounds(counts, hidden, margins, cell):
    """Return the least and the largest value of a cell among the non-negative tables that fit all that is known."""
    n_rows, n_columns = counts.shape
    totals = np.kron(np.eye(n_rows), np.ones(n_columns))
    if margins == "both":
        totals = np.vstack([totals, np.kron(np.ones(n_rows), np.eye(n_columns))])

    ranges = [(0, None) if hides else (count, count) for count, hides in zip(counts.flat, hidden.flat, strict=True)]
    objective = np.zeros(counts.shape)
    objective[cell] = 1

    least, largest = (
        optimize.linprog(sign * objective.ravel(), A_eq=totals, b_eq=totals @ counts.ravel(), bounds=ranges).fun
        for sign in (1, -1)
    )
    return least, -largest


def list_recovered(counts, hidden, margins):
    """Return the hidden cells that the program determines, although it could not if the whole table were hidden."""
    recovered = []
    for cell in map(tuple, np.argwhere(hidden).tolist()):
        least, largest = find_bounds(counts, hidden, margins, cell)
        if largest - least > 0.5:
            continue

        # The margins alone determine a cell if, for example, all others of its column are in empty rows.
        least, largest = find_bounds(counts, np.ones_like(hidden), margins, cell)
        if largest - least > 0.5:
            recovered.append(cell)
    return recovered


def test_program_recovers_a_cell_after_primary_suppression():
    counts = np.array([[2, 30], [40, 50]])
    assert list_recovered(counts, counts < MIN_ROWS, "both") == [(0, 0)]


def test_program_recovers_a_cell_although_every_line_hides_two():
    counts = np.full((4, 4), 20)
    counts[1, 2] = 3
    hidden = np.kron(np.eye(2), np.ones((2, 2))).astype(bool)
    hidden[1, 2] = True
    assert list_recovered(counts, hidden, "both") == [(1, 2)]


@pytest.mark.slow
@pytest.mark.parametrize("hide_empty_cells", [False, True])
@pytest.mark.parametrize("margins", ["rows", "both"])
@given(counts=arrays(np.float64, array_shapes(min_dims=2, max_dims=2, max_side=4), elements=COUNTS, fill=st.nothing()))
@example(counts=np.array([[0.0, 0, 1], [9, 1, 9], [0, 0, 9]]))  # hidden empty cells cannot go down
@example(counts=np.array([[0.0, 9, 0], [9, 9, 0], [0, 9, 0], [0, 1, 0]]))
def test_margins_determine_no_hidden_cell(counts, margins, hide_empty_cells):
    hidden = suppress(counts, margins, hide_empty_cells)
    assert hidden[find_small_cells(counts, MIN_ROWS)].all()
    assert list_recovered(counts, hidden, margins) == []


@pytest.mark.parametrize("margins", ["rows", "both"])
def test_table_without_small_cells_is_shown_whole(margins):
    assert not suppress(np.array([[5.0, 30], [0, 50]]), margins, hide_empty_cells=False).any()


def test_one_small_cell_costs_one_rectangle():
    counts = np.arange(10.0, 35).reshape(5, 5)
    counts[2, 2] = 1
    assert suppress(counts, "both", hide_empty_cells=True).sum() == 4


@given(counts=arrays(np.float64, st.integers(1, 12), elements=COUNTS), keep_empty=st.booleans())
def test_no_visible_step_of_a_curve_is_small(counts, keep_empty):
    visible = np.cumsum(counts)[~thin_steps(counts, MIN_ROWS, keep_empty)]
    assert not find_small_cells(np.diff(visible, prepend=0), MIN_ROWS).any()
