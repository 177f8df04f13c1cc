"""Counting the people behind a number, in a form that sites can add up.

One person may have several rows. If a dataset names its ``person`` column, each function here counts a person once per
cell. A person with rows at two sites counts at both, because sites do not compare identifiers.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.tensor import Array

UNIDENTIFIED: Final = 0
"""The person to whom all rows without an identifier are assigned."""
CELL_TALLIES: Final = 3
"""The numbers that :func:`tally_cells` gives per cell."""
VARIATION_TALLIES: Final = 5
"""The numbers that :func:`tally_variation` gives."""
_MAX_WEIGHT_SHARE: Final = 0.5
_CODES: Final = (0, 1, 2)
"""The values of a column that encodes a flag or a few categories."""


def count_people(persons: Array | None, mask: Array) -> int:
    """Return the number of people among the rows in ``mask``; without ``persons``, each row is one."""
    if persons is None:
        return int(np.count_nonzero(mask))
    return len(np.unique(persons[mask]))


def tally_cells(members: Array, size: int, persons: Array | None, weights: Array | None) -> Array:
    """Return each cell's number of people, the sum of their weights, and that of the squares; shape (3, size).

    Args:
        members: each row's cell, or -1 for none. If cells overlap, it is instead a matrix of shape (rows, size) with the
            share of each row that belongs to each cell.
        size: the number of cells.
        persons: each row's person; None if each row is one.
        weights: each row's sample weight. If it is None, the sums of weights are zero.
    """
    if members.ndim == 1:
        (rows,) = np.nonzero(members >= 0)
        cells = members[rows]
        shares = np.ones(len(rows))
    else:
        rows, cells = np.nonzero(members)
        shares = members[rows, cells].astype(np.float64)
    masses = np.zeros(len(rows)) if weights is None else shares * weights[rows]

    if persons is not None:
        # The rows of one person in one cell become a single entry, with their largest share and their total weight.
        pairs, pair_of_row = np.unique(persons[rows] * size + cells, return_inverse=True)
        largest_shares = np.zeros(len(pairs))
        np.maximum.at(largest_shares, pair_of_row, shares)
        cells = pairs % size
        shares = largest_shares
        masses = np.bincount(pair_of_row, masses, len(pairs))

    return np.array([np.bincount(cells, values, size) for values in (shares, masses, masses**2)], np.float64)


def find_dominated(weight: Array, squares: Array) -> Array:
    """Return a mask of the cells in which one person may hold more than half of the weight.

    Sites cannot add up their largest weights, so this uses the bound max(w) <= sqrt(sum of w^2). It marks exactly the cells
    whose effective sample size, (sum of w)^2 / (sum of w^2), is below 4.
    """
    is_dominated: Array = np.sqrt(np.maximum(squares, 0)) > _MAX_WEIGHT_SHARE * weight * (1 + 1e-9)
    return is_dominated & (weight > 0)


def tally_variation(values: Array, persons: Array | None) -> Array:
    """Count the people whose value differs from this site's most common one, and those with and without 0 and 1.

    NaN marks a row that is left out.
    """
    is_present = ~np.isnan(values)
    if not is_present.any():
        return np.zeros(VARIATION_TALLIES)

    present = values[is_present]
    if persons is not None:  # so that one person's many rows do not make a value the most common
        present = np.unique(np.column_stack([present, persons[is_present]]), axis=0)[:, 0]
    distinct, counts = np.unique(present, return_counts=True)
    most_common = distinct[counts.argmax()]

    masks = (values != most_common, values == 0, values != 0, values == 1, values != 1)
    return np.array([count_people(persons, mask & is_present) for mask in masks], np.float64)


def count_minority(tallies: Array) -> tuple[Array, Array]:
    """Interpret the sum of the sites' :func:`tally_variation`, whose numbers lie along the first axis.

    Returns:
        A lower bound on the people whose value differs from the pooled most common one, which is exact for a 0/1 column;
        and whether all values are 0, or all are 1.
    """
    unlike_site, zero, not_zero, one, not_one = np.rint(tallies)
    minority = np.maximum.reduce([unlike_site, np.minimum(zero, not_zero), np.minimum(one, not_one)])
    is_constant_flag = ((zero > 0) & (not_zero == 0)) | ((one > 0) & (not_one == 0))
    return minority, is_constant_flag


def tally_products(matrix: Array, persons: Array | None) -> Array:
    """Count how often the columns that hold only small codes occur together; shape (columns + 2, columns + 1).

    With a leading column of ones in X, the result is X^T X, followed by a row that flags the columns with other values. Those
    are zero in X, so that the result holds only counts. A row with NaN is left out.
    """
    is_complete = ~np.isnan(matrix).any(axis=1)
    rows = np.column_stack([np.ones(len(matrix)), matrix])[is_complete]
    has_other_values = ~np.isin(rows, _CODES).all(axis=0)
    rows[:, has_other_values] = 0

    if persons is not None:  # a person counts once for each combination of codes
        rows = np.unique(np.column_stack([rows, persons[is_complete]]), axis=0)[:, :-1]
    return np.vstack([rows.T @ rows, has_other_values])


def find_isolating_columns(tallies: Array, min_rows: int) -> list[int]:
    """Return columns of which a linear combination is zero for all but a few people; none if no such columns are found.

    The indicators of all wards but one, for example, isolate the patients of the remaining ward. For integer coefficients v,
    the combination X v is nonzero in at most v^T X^T X v rows, so the task is to find a short vector in a lattice. This
    regresses each column on the others and rounds the coefficients (Babai, "On Lovasz' lattice reduction and the nearest
    lattice point problem", Combinatorica 6, 1986). What it finds does isolate few rows, but it may miss a combination.

    Args:
        tallies: the sum of the sites' :func:`tally_products`.
        min_rows: fewer people than this are few.
    """
    products = np.rint(tallies[:-1])
    has_other_values = tallies[-1] > 0.5
    columns = _select_independent_columns(products, has_other_values, min_rows)
    if not columns:
        return []

    products = products[np.ix_(columns, columns)]
    inverse = np.linalg.inv(products)
    for coefficients in np.rint(inverse / np.diag(inverse)[:, None]):
        if coefficients @ products @ coefficients < min_rows:
            return [columns[index] - 1 for index in np.flatnonzero(coefficients) if columns[index] > 0]
    return []


def _select_independent_columns(products: Array, has_other_values: Array, min_rows: int) -> list[int]:
    """Return the column of ones, and each coded column that is neither nearly constant nor implied by earlier ones."""
    rows = products[0, 0]
    if rows < min_rows:
        return []

    columns = [0]
    for column in np.flatnonzero(~has_other_values)[1:].tolist():
        total = products[0, column]
        squares = products[column, column]
        distance_from_constant = min(squares - 2 * code * total + code**2 * rows for code in _CODES)
        if distance_from_constant < min_rows:  # such a column is judged on its own, by its variation
            continue

        shared = products[columns, column]
        residual = squares - shared @ np.linalg.solve(products[np.ix_(columns, columns)], shared)
        if residual > 1e-6:
            columns.append(column)
    return columns
