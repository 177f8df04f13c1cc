"""Property inference: infer a property of the training set, such as a class's prevalence, from an update or model.

The attacker trains shadow updates on its own data, with and without the property, and fits a classifier to them. Here
the classifier is a ridge-regularized Fisher linear discriminant.

Source: Melis, Song, De Cristofaro and Shmatikov, "Exploiting Unintended Feature Leakage in Collaborative Learning",
IEEE S&P 2019.
"""

from __future__ import annotations

import numpy as np

from hansa.core.tensor import Array


def property_scores(seen: Array, having: Array, lacking: Array) -> Array:
    """Return a discriminant score for each observed vector, shape (seen,). Higher means the property is more likely.

    >>> having = np.array([[3.0, 0.0], [3.0, 5.0]])
    >>> lacking = np.array([[1.0, 0.0], [1.0, 5.0]])
    >>> property_scores(np.array([[3.0, 9.0], [1.0, 9.0]]), having, lacking) > 0
    array([ True, False])

    Args:
        seen: the observed updates or models, shape (seen, size).
        having: shadow vectors trained on data with the property, shape (n, size).
        lacking: shadow vectors trained on data without it, shape (m, size).
    """
    having_mean = having.mean(axis=0, dtype=np.float64)
    lacking_mean = lacking.mean(axis=0, dtype=np.float64)
    mean_difference = having_mean - lacking_mean
    midpoint = (having_mean + lacking_mean) / 2

    # Apply the inverse of the regularized within-class scatter (Woodbury identity), which discounts noisy directions.
    within = np.concatenate([having - having_mean, lacking - lacking_mean])
    gram = within @ within.T
    ridge = np.trace(gram) / len(gram) * 0.1 + 1e-30
    direction = mean_difference - within.T @ np.linalg.solve(gram + ridge * np.eye(len(gram)), within @ mean_difference)

    return (seen - midpoint) @ direction


def hit_rate(scores: Array, having: Array) -> float:
    """Return the ROC AUC of ``scores`` against the mask ``having``: 0.5 is chance, 1 is perfect separation.

    >>> hit_rate(np.array([3.0, 1.0, 2.0]), np.array([True, False, False]))
    1.0
    """
    positives = scores[having][:, None]
    negatives = scores[~having]
    return float(np.mean((positives > negatives) + 0.5 * (positives == negatives)))
