"""Label recovery in vertical regression: a host solves its first gradient for the guest's binary labels.

With zero weights, the first gradient is proportional to X^T s, where s_i = 2 y_i - 1. For features in fixed point this
is a low-density subset sum with one equation per feature, and (s, 1, 0) is a very short vector of a lattice.

Reference: Coster, Joux, LaMacchia, Odlyzko, Schnorr and Stern, "Improved low-density subset sum algorithms",
Computational Complexity 2, 1992.
"""

from __future__ import annotations

from importlib import import_module

import numpy as np

from hansa.core.tensor import Array


def lattice_attack(columns: Array, sums: Array, block_size: int = 20) -> Array | None:
    """Return the labels y with ``columns.T @ (2 * y - 1)`` close to ``sums``, or None if BKZ finds no candidate.

    Args:
        columns: the host's features in fixed point, integers of shape (rows, features).
        sums: shape (features,).
        block_size: the largest BKZ block size to try.

    Raises:
        ImportError: the package ``fpylll`` is not installed.
    """
    fpylll = import_module("fpylll")

    # Basis vector i is (2 e_i, 0, 2 x_i) and the last is (1, ..., 1, 1, sums + sum_i x_i), so that the last one
    # minus those with y_i = 1 is (1 - 2 y, 1, 0).
    rows = len(columns)
    basis = np.block([[2 * np.eye(rows + 1, rows), np.zeros((rows + 1, 1)), np.vstack([2 * columns, sums])]])
    basis[-1, : rows + 1] = 1
    basis[-1, rows + 1 :] += columns.sum(axis=0)

    matrix = fpylll.IntegerMatrix.from_matrix(np.rint(basis).astype(int).tolist())
    for size in sorted({min(10, block_size), block_size}):
        fpylll.BKZ.reduction(matrix, fpylll.BKZ.Param(size, max_loops=4))
        for reduced in matrix:
            vector = np.array(list(reduced))[: rows + 1]
            if (np.abs(vector) == 1).all():
                labels: Array = (vector[:rows] != vector[rows]).astype(np.int64)
                return labels

    return None
