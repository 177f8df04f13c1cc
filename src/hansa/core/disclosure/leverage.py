"""Leverage: no linear combination of a design's columns may rest on one person.

For a design X with an intercept and weights W, row i has the hat value h_i = w_i x_i^T (X^T W X)^+ x_i. That is the weight
of its own outcome in its fitted value, so a model with h_i = 1 reproduces that outcome. A flag that one person has, two
columns that differ for one person, and a value that dwarfs all others each give about 1. The leverage of a person with
several rows is the largest eigenvalue of their block of the hat matrix.

A site computes its hat values without inverting X^T W X, which may be singular. From that pooled Gram matrix, the Gram-Schmidt
process gives the combinations of columns that are orthonormal over all sites' rows. These are the *whitened* columns, and h_i is
the squared norm of row i in them. A person is *isolated* if their leverage exceeds the limit.

The sites add up :func:`compute_gram`, and each then calls :func:`find_blamed_columns` on its own rows. Removing a column
never raises a leverage, so the design is safe without the columns that any site blames, and needs no second check.
Removing the people of :func:`find_isolated_rows` instead can raise the leverage of others, so the check is then repeated.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import numpy as np

from hansa.core.tensor import Array

MAX_LEVERAGE: Final = 0.9
_ROUNDING_MARGIN: Final = 100.0
"""A row's residual is taken for real if it exceeds its expected rounding error by this factor."""


def compute_gram(rows: Array, weights: Array | None = None) -> Array:
    """Return X^T W X, where X is the finite ``rows`` after a column of ones; shape (columns + 1, columns + 1)."""
    design = _build_design(rows, weights)
    gram: Array = design.T @ design
    return gram


def find_blamed_columns(
    gram: Array,
    rows: Array,
    persons: Array | None = None,
    weights: Array | None = None,
    *,
    limit: float = MAX_LEVERAGE,
    precision: float = 1e-13,
) -> Array:
    """Return the mask of the columns without which none of a site's people has a leverage above ``limit``.

    A person's leverage is blamed on the column that adds most to it, given the columns before it. Of two columns that
    differ for one person, that is the later one.

    Args:
        gram: the sum of all sites' :func:`compute_gram`. It may be singular, and its columns may have any scale. A column
            whose diagonal entry is zero is ignored.
        rows: this site's rows, shape (rows, columns), without an intercept.
        persons: each row's person, as a non-negative integer; None if each row is one.
        weights: each row's weight; None if there are none.
        limit: the largest leverage that passes.
        precision: a bound on the relative error of ``gram``.

    >>> planned = np.arange(20.0)
    >>> rows = np.column_stack([planned, planned - (planned == 7), planned % 2])
    >>> find_blamed_columns(compute_gram(rows), rows).tolist()
    [False, True, False]
    """
    design = _build_design(rows, weights)
    is_blamed = np.zeros(len(gram), bool)  # entry 0 is the intercept, which is never blamed

    # Each pass removes one column for each isolated person, until nobody is isolated or only the intercept remains.
    while True:
        columns = np.flatnonzero(~is_blamed & (np.diag(gram) > 0))
        if len(columns) < 2:
            return is_blamed[1:]

        whitened = _whiten(gram[np.ix_(columns, columns)], design[:, columns], precision)
        directions = [direction for _, direction in _find_isolated_people(whitened, persons, limit)]
        if not directions:
            return is_blamed[1:]

        # Whitened column j is what column j adds to those before it, so a direction's largest entry names the column to blame.
        without_intercept = np.abs(directions)[:, 1:]
        largest_entries = 1 + without_intercept.argmax(axis=1)
        is_blamed[columns[largest_entries]] = True


def find_isolated_rows(
    gram: Array,
    rows: Array,
    persons: Array,
    weights: Array | None = None,
    *,
    limit: float = MAX_LEVERAGE,
    precision: float = 1e-13,
) -> Array:
    """Return the mask of the rows whose person has a leverage above ``limit``; see :func:`find_blamed_columns`."""
    columns = np.flatnonzero(np.diag(gram) > 0)
    whitened = _whiten(gram[np.ix_(columns, columns)], _build_design(rows, weights)[:, columns], precision)
    return np.isin(persons, [person for person, _ in _find_isolated_people(whitened, persons, limit)])


def find_dependencies(gram: Array, *, precision: float = 1e-13) -> list[Array]:
    """Return, for each column that the earlier ones determine, the coefficients of a combination that is zero in all rows.

    >>> dose = np.arange(20.0)
    >>> find_dependencies(compute_gram(np.column_stack([dose, 2 * dose])))[0].round(6).tolist()
    [0.0, -2.0, 1.0]
    """
    if not gram[0, 0] > 0:  # the intercept's entry is the total weight, so there are no rows
        return []

    norms = np.sqrt(np.where(np.diag(gram) > 0, np.diag(gram), 1.0))
    coefficients, squares = _orthogonalize(gram / np.outer(norms, norms), precision)
    coefficients[np.abs(coefficients) < np.sqrt(precision)] = 0  # these are rounding errors

    # The coefficients are converted back to the columns' own units, such that the dependent column's is 1.
    dependent_columns = np.flatnonzero(np.isinf(squares))
    return [coefficients[column] * norms[column] / norms for column in dependent_columns]


def _build_design(rows: Array, weights: Array | None) -> Array:
    """Return W^(1/2) X."""
    design = np.ones((len(rows), 1 + rows.shape[1]), order="F")
    design[:, 1:] = rows
    if weights is not None:
        design *= np.sqrt(weights)[:, None]
    return design


def _orthogonalize(cosines: Array, precision: float) -> tuple[Array, Array]:
    """Run the Gram-Schmidt process on a design of which only the Gram matrix is known.

    A combination of columns is represented by its coefficients, so the inner product of two is ``a @ cosines @ b``.

    Args:
        cosines: the Gram matrix of the columns, each scaled to a norm of 1.
        precision: a bound on its relative error.

    Returns:
        A matrix whose row j holds the coefficients of column j's residual on the earlier columns, and each residual's sum of
        squares. That is infinity for a residual that is zero within the precision, so that dividing by it removes the column.
    """
    coefficients = np.eye(len(cosines))
    squares = np.full(len(cosines), np.inf)
    for column, residual in enumerate(coefficients):  # each row starts as the column itself, and is changed in place
        earlier = coefficients[:column]
        for _ in range(2):  # the second pass removes the rounding error of the first
            inner_products = earlier @ (cosines @ residual)
            projections = inner_products / squares[:column]
            residual[:] -= projections @ earlier

        remainder = residual @ cosines @ residual
        if remainder > precision * (residual @ residual):
            squares[column] = remainder
    return coefficients, squares


def _whiten(gram: Array, design: Array, precision: float) -> Array:
    """Return a site's rows of the orthonormal basis that the Gram-Schmidt process makes of the pooled design."""
    norms = np.sqrt(np.diag(gram))
    coefficients, squares = _orthogonalize(gram / np.outer(norms, norms), precision)
    residuals = design @ (coefficients / norms).T

    # The Gram matrix holds squares, which lose half of the digits. So a column that looks redundant there may still differ from
    # the others in one row. If the site's own residuals exceed their rounding error, their sum of squares stands for the pooled
    # one, which can only overstate a leverage. Otherwise the sum stays infinite, and the whitened column is zero.
    is_unresolved = np.isinf(squares)
    rounding_error = _ROUNDING_MARGIN * precision * np.abs(coefficients[is_unresolved]).sum(axis=1)
    own_squares = (residuals[:, is_unresolved] ** 2).sum(axis=0)
    squares[is_unresolved] = np.where(own_squares > rounding_error**2, own_squares, np.inf)

    whitened: Array = residuals / np.sqrt(squares)
    return whitened


def _find_isolated_people(whitened: Array, persons: Array | None, limit: float) -> Iterator[tuple[int, Array]]:
    """Yield each person with a leverage above the limit, and the combination of whitened columns that attains it."""
    hat_values = np.einsum("ij,ij->i", whitened, whitened)
    if persons is None:
        yield from ((int(row), whitened[row]) for row in np.flatnonzero(hat_values > limit))
        return

    # The trace of a block bounds its eigenvalues, so few people need a decomposition.
    for person in np.flatnonzero(np.bincount(persons, hat_values) > limit):
        _, singular_values, directions = np.linalg.svd(whitened[persons == person], full_matrices=False)
        if singular_values[0] ** 2 > limit:
            yield int(person), directions[0]
