"""Counting the people behind a number, in a form that sites can add up.

One person may have several rows. If a dataset names its ``person`` column, each function here counts a person once per
cell. A person with rows at two sites counts at both, because sites do not compare identifiers.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from hansa.core.tensor import Array

UNIDENTIFIED: Final = 0
"""The person to whom all rows without an identifier are assigned."""
CELL_TALLIES: Final = 3
"""The numbers that :func:`tally_cells` gives per cell."""
_HASH_SPLITS: Final = 4
_SPLITS: Final = 2 + _HASH_SPLITS
VARIATION_TALLIES: Final = 1 + 2 * _SPLITS
"""The numbers that :func:`tally_variation` gives."""
_HASH_FACTOR: Final = np.uint64(0x9E3779B97F4A7C15)
_MAX_WEIGHT_SHARE: Final = 0.5
_MAX_ROWS_TOGETHER: Final = 2048
"""Up to this number of rows, tallying all columns at once saves more in NumPy's calls than it costs in memory."""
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
        members: integers of shape (rows,) or (rows, k), which give each row's cells, with -1 for none; or booleans or floats
            of shape (rows, size), which give the share of each row that belongs to each cell.
        size: the number of cells.
        persons: each row's person; None if each row is one.
        weights: each row's sample weight. If it is None, the sums of weights are zero.
    """
    if members.dtype == bool and members.shape[1:] == (size,) and persons is None and weights is None:
        tallies = np.zeros((CELL_TALLIES, size))
        tallies[0] = members.sum(axis=0)
        return tallies

    if members.dtype.kind == "i":
        is_member = members >= 0
        rows = np.nonzero(is_member)[0]
        cells = members[is_member]
        shares = np.ones(len(rows))
    else:
        rows, cells = np.nonzero(members)
        shares = members[rows, cells].astype(np.float64)
    masses: Array = np.zeros(len(rows)) if weights is None else shares * weights[rows]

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
    """Count what bounds the number of people whose value differs from the most common one; NaN marks a row that is left out.

    No site knows the pooled most common value, and none may send its own. So this counts the people who differ from the
    site's most common value, and then those on either side of several splits of all possible values: 0 from the rest, 1 from
    the rest, and by bits of a hash. The most common value is on one side of a split, so all on the other side differ from it.
    """
    is_present = ~np.isnan(values)
    values = values[is_present] + 0.0  # -0.0 becomes 0.0
    if not len(values):
        return np.zeros(VARIATION_TALLIES)

    if persons is not None:  # so that one person's many rows do not make a value the most common
        values, persons = np.unique(np.column_stack([values, persons[is_present]]), axis=0).T.copy()
    distinct, counts = np.unique(values, return_counts=True)
    if persons is None:
        inside = np.array([counts @ side for side in _split_values(distinct)])
        return np.array([len(values) - counts.max(), *inside, *(len(values) - inside)], np.float64)

    most_common = distinct[counts.argmax()]
    splits = _split_values(values)
    masks = [values != most_common, *splits, *(~side for side in splits)]
    return np.array([count_people(persons, mask) for mask in masks], np.float64)


def tally_variations(matrix: Array, persons: Array | None) -> Array:
    """Return :func:`tally_variation` of each column of a matrix, shape (tallies, columns)."""
    if persons is not None or not 0 < len(matrix) <= _MAX_ROWS_TOGETHER:
        by_column = [tally_variation(column, persons) for column in matrix.T]
        return np.reshape(by_column, (-1, VARIATION_TALLIES)).T

    values = np.sort(matrix + 0.0, axis=0)
    is_present = ~np.isnan(values)
    people = is_present.sum(axis=0)

    # The most common value is the longest run of a sorted column. NaN differs from itself, so its runs have length 1.
    positions = np.arange(len(values))[:, None]
    run_starts = np.zeros(values.shape, np.int64)
    run_starts[1:] = (values[1:] != values[:-1]) * positions[1:]
    longest_runs = (positions - np.maximum.accumulate(run_starts, axis=0)).max(axis=0) + 1

    inside = (np.array(_split_values(values)) & is_present).sum(axis=1)
    return np.vstack([np.maximum(people - longest_runs, 0), inside, people - inside], dtype=np.float64)


def _split_values(values: Array) -> list[Array]:
    """Return, for each split of all possible values, the mask of those on its one side."""
    bits = values.astype(np.float64).view(np.uint64)
    hashes = (bits ^ (bits >> np.uint64(32))) * _HASH_FACTOR
    return [values == 0, values == 1, *(hashes & np.uint64(1 << (63 - bit)) != 0 for bit in range(_HASH_SPLITS))]


class Spread(NamedTuple):
    """What the sum of the sites' :func:`tally_variation` says about each variable.

    Attributes:
        people: the people with a value. One who has several values may count twice.
        minority: a lower bound on those whose value differs from the most common one. It is exact for a 0/1 variable.
        is_constant_flag: whether all values are 0, or all are 1.
    """

    people: Array
    minority: Array
    is_constant_flag: Array


def read_spread(tallies: Array) -> Spread:
    """Interpret the sum of the sites' :func:`tally_variation`, whose numbers lie along the first axis."""
    tallies = np.rint(tallies)
    unlike_site = tallies[0]
    inside = tallies[1 : 1 + _SPLITS]
    outside = tallies[1 + _SPLITS :]

    smaller_sides = np.minimum(inside, outside).max(axis=0)
    is_only_value = (inside[:2] > 0) & (outside[:2] == 0)  # the first two splits are those of 0 and of 1
    return Spread(inside[0] + outside[0], np.maximum(unlike_site, smaller_sides), is_only_value.any(axis=0))


def tally_products(matrix: Array, persons: Array | None) -> Array:
    """Count how often the columns that hold only small codes occur together; shape (columns + 2, columns + 1).

    With a leading column of ones in X, the result is X^T X, followed by a row that flags the columns with other values. Those
    are zero in X, so that the result holds only counts. A row with NaN is left out.
    """
    is_complete = ~np.isnan(matrix).any(axis=1)
    rows = np.zeros((np.count_nonzero(is_complete), 1 + matrix.shape[1]), order="F")
    rows[:, 0] = 1

    has_other_values = np.zeros(rows.shape[1], bool)
    is_code = np.logical_or.reduce([matrix == code for code in _CODES])
    has_other_values[1:] = ~(is_code | ~is_complete.reshape(-1, 1)).all(axis=0)
    for index in np.flatnonzero(~has_other_values[1:]):
        rows[:, 1 + index] = matrix[:, index][is_complete]

    if persons is not None:  # a person counts once for each combination of codes
        rows = np.unique(np.column_stack([rows, persons[is_complete]]), axis=0)[:, :-1]
    return np.vstack([rows.T @ rows, has_other_values])


def find_isolating_columns(tallies: Array, min_rows: int) -> list[int]:
    """Return columns of which a linear combination is zero for all but a few people; none if no such columns are found."""
    return [int(column) for column in np.flatnonzero(find_isolating_combination(tallies, min_rows)[1:])]


def find_isolating_combination(tallies: Array, min_rows: int) -> Array:
    """Return the coefficients, first that of a constant, of a combination that is zero for all but a few people; or zeros.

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
    combination = np.zeros(len(products))
    if not columns:
        return combination

    products = products[np.ix_(columns, columns)]
    inverse = np.linalg.inv(products)
    for coefficients in np.rint(inverse / np.diag(inverse)[:, None]):
        if coefficients @ products @ coefficients < min_rows:
            combination[columns] = coefficients
            break
    return combination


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
