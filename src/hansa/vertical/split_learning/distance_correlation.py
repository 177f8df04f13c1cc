"""Distance correlation (dCor) as a leakage penalty in split learning, as in NoPeek.

With A and B the double-centered matrices of pairwise Euclidean distances between the rows of two samples,

    dCor^2 = mean(A * B) / sqrt(mean(A * A) mean(B * B))

References:
    Székely, Rizzo and Bakirov, "Measuring and testing dependence by correlation of distances", Annals of Statistics,
    2007 (the statistic).
    Vepakomma, Singh, Gupta and Raskar, "NoPeek: Information leakage reduction to share activations in distributed deep
    learning", ICDM Workshops 2020 (the penalty on a host's features).
    Sun, Yao, Gao, Xie and Wang, "Label leakage and protection from forward embedding in vertical federated learning",
    2022 (the penalty on the labels).
"""

from __future__ import annotations

import numpy as np

from hansa.core.tensor import Array


def dcor_and_grad(embeddings: Array, sensitive: Array) -> tuple[float, Array]:
    """Return dCor^2 of two row-aligned samples, and its gradient with respect to the first.

    It tends to 0 for large independent samples, and is 1 if one sample is a rotation, translation or scaling of the
    other.

    >>> table = np.array([[0.0, 1.0], [2.0, 1.0], [5.0, 3.0]])
    >>> round(dcor_and_grad(table, 3 * table[:, ::-1])[0], 6)
    1.0

    Args:
        embeddings: the cut-layer embeddings, shape (n, width).
        sensitive: the features or labels that they should not reveal, shape (n, ...).
    """
    values = embeddings.astype(np.float64)
    distances = _pairwise_distances(values)
    a = _double_center(distances)
    b = _double_center(_pairwise_distances(sensitive.reshape(len(sensitive), -1).astype(np.float64)))
    dcov = (a * b).mean()
    dvar_a = np.square(a).mean()
    dvar_b = np.square(b).mean()
    if not dvar_a * dvar_b > 0:
        return 0.0, np.zeros_like(embeddings)  # dCor is defined as 0 for a constant sample

    scale = np.sqrt(dvar_a * dvar_b)

    # Gradient with respect to each distance. Double centering is a projection, so it drops out of the chain rule.
    grad_distances = (b - dcov / dvar_a * a) / (scale * a.size)
    weights = 2 * np.divide(grad_distances, distances, out=np.zeros_like(distances), where=distances > 0)
    gradient: Array = (weights.sum(axis=1, keepdims=True) * values - weights @ values).astype(embeddings.dtype)
    return float(dcov / scale), gradient


def _pairwise_distances(rows: Array) -> Array:
    """Return the pairwise Euclidean distances, shape (n, n)."""
    squares = np.square(rows).sum(axis=1)
    distances: Array = np.sqrt(np.maximum(squares[:, None] + squares - 2 * rows @ rows.T, 0.0))
    np.fill_diagonal(distances, 0.0)
    return distances


def _double_center(distances: Array) -> Array:
    """Double-center a distance matrix: subtract the row and column means, and add the grand mean."""
    means = distances.mean(axis=0)
    return distances - means[:, None] - means + means.mean()
