"""Label inference in split learning: a host infers the guest's binary labels from the cut-layer gradients g_i.

The norm attack scores row i by |g_i|. The direction attack scores it by cos(g_i, g_k), for a row k with a known label.
The unsigned direction attack uses cos(g_i, g_k)^2, which is immune to noise along the gradients. The spectral attack
projects g_i on the gradients' first principal component.

Sources: Li, Sun, Yang, Gao, Zhang, Xie, Smith and Wang, "Label leakage and protection in two-party split learning",
ICLR 2022; Tran, Li and Madry, "Spectral signatures in backdoor attacks", NeurIPS 2018.
"""

from __future__ import annotations

import numpy as np

from hansa.core.tensor import Array
from hansa.errors import DataError


def norm_attack(slopes: Array) -> Array:
    """Run the norm attack: return each row's gradient norm, shape (n,), which is higher for the minority class.

    The minority class has a larger loss during most of training, and hence larger gradients.

    >>> norm_attack(np.array([[3.0, 4.0], [0.0, 1.0]])).tolist()
    [5.0, 1.0]

    Args:
        slopes: the gradients of one batch with respect to the cut-layer activations, shape (n, width).
    """
    return np.linalg.norm(slopes, axis=1)


def direction_attack(slopes: Array, known: int) -> Array:
    """Run the direction attack: return each row's cosine similarity to the gradient of row ``known``, shape (n,).

    Gradients of the two classes point in opposite directions, so rows of the known row's class score higher.

    >>> direction_attack(np.array([[1.0, 0.0], [2.0, 0.0], [-3.0, 0.0]]), known=0).tolist()
    [1.0, 1.0, -1.0]

    Args:
        slopes: the gradients of one batch with respect to the cut-layer activations, shape (n, width).
        known: the index in the batch of the row whose label the attacker knows.
    """
    norms = np.linalg.norm(slopes, axis=1)
    return slopes @ slopes[known] / np.maximum(norms * norms[known], 1e-30)


def unsigned_direction_attack(gradients: Array, known: Array, labels: Array) -> Array:
    """Run the unsigned direction attack: return a score for each row, shape (n,), which is higher for class 1.

    The score is the mean squared cosine similarity to the known rows of class 1, minus that to those of class 0. It
    ignores a gradient's norm and sign. Add the scores of several epochs for a stronger attack.

    >>> gradients = np.array([[1.0, 0.0], [0.0, 1.0], [-5.0, 0.0], [0.0, -0.1]])
    >>> unsigned_direction_attack(gradients, np.array([0, 1]), np.array([1, 0])).tolist()
    [1.0, -1.0, 1.0, -1.0]

    Args:
        gradients: the cut-layer gradients of one batch or epoch, shape (n, width).
        known: the indices of the rows whose labels the attacker knows.
        labels: their labels, 0 or 1.

    Raises:
        DataError: the known rows lack one of the two classes.
    """
    if set(labels.tolist()) != {0, 1}:
        raise DataError("the unsigned direction attack needs known rows of both classes, labelled 0 and 1")

    vectors = gradients.astype(np.float64)
    directions = vectors / np.maximum(np.linalg.norm(vectors, axis=1, keepdims=True), 1e-300)
    similarity = np.square(directions @ directions[known].T)
    scores: Array = similarity[:, labels == 1].mean(axis=1) - similarity[:, labels == 0].mean(axis=1)

    return scores


def spectral_attack(gradients: Array) -> Array:
    """Run the spectral attack: return each row's projection on the first principal component, shape (n,).

    The component separates the classes if they differ by more than the noise. Its sign is arbitrary.

    >>> np.abs(spectral_attack(np.array([[4.0, 1.0], [0.0, 1.0], [0.0, 1.0], [0.0, 1.0]]))).tolist()
    [3.0, 1.0, 1.0, 1.0]

    Args:
        gradients: the cut-layer gradients of one batch or epoch, shape (n, width).
    """
    centered = gradients.astype(np.float64) - gradients.mean(axis=0)
    _, eigenvectors = np.linalg.eigh(centered.T @ centered)
    scores: Array = centered @ eigenvectors[:, -1]
    return scores
