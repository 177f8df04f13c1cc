"""Heuristics that make differentially private trees with random splits more accurate.

In :mod:`.random_trees`, the server draws a tree's splits at random, and learns only two noisy sums for each leaf: G, of
its rows' gradients, and H, of their Hessians. With a rare outcome or few useful features, most such splits fit only noise.
The server counters that in two ways, which only post-process the noisy sums, and so cost no privacy:

- It draws useful features more often. After each round, :func:`score_splits` measures the *evidence* of each split: how
  much more its two sides differ than noise explains. Before the next, :func:`guide_chances` turns each feature's total
  evidence into its probability of being drawn.
- It fits the leaves with :func:`fit_leaf_values`, which allows for leaves that are small or empty.

Throughout, ``std`` is the standard deviation of the noise on a leaf's sum, from all clients together. H grows with the
number of rows, so H / (H + std) serves as a leaf's *reliability*: near 1 for a large leaf, and near 0 for an empty one.

These are Hansa's own heuristics. Their constants were chosen on credit, churn, air quality and clinical tables.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.tensor import Array

_INTERCEPT_RATE: Final = 0.5
"""The learning rate of the step that all leaves share."""
_EMPTY_LEAF: Final = 0.3
"""The Hessian, in standard deviations of the noise, at which a leaf keeps half of its step."""
_PRIOR_SPLITS: Final = 3.0
"""Each feature starts with the evidence of this many average splits."""
_SHARPNESS: Final = 2.0
"""The exponent of a feature's merit in its chance. A larger one favours the best features more."""
_EXPLORATION: Final = 0.5
"""The share of the splits that ignore the evidence, so that a feature can recover from a poor start."""
_TINY: Final = 1e-9
"""Keeps a denominator from being 0."""


def fit_leaf_values(gradients: Array, hessians: Array, std: float, penalty: float, learning_rate: float) -> Array:
    """Return the leaves' values, given their noisy sums and the standard deviation of the noise.

    Ordinary boosting gives a leaf the Newton step -G / (H + penalty). Under noise the penalty is large, so small leaves
    would hardly move even if the whole model's intercept were wrong. A value therefore has two parts: a step of the
    intercept, which all leaves share, and the leaf's own step for the gradient that remains.
    """
    hessians = np.maximum(hessians, 0.0)  # noise can make a sum negative
    reliability = hessians / (hessians + std)

    # This is the Newton step of all leaves together, in which empty ones hardly count.
    total_gradient = reliability @ gradients
    total_hessian = reliability @ hessians
    intercept_step = -total_gradient / (total_hessian + std)

    remaining_gradients = gradients + hessians * intercept_step
    own_steps = -remaining_gradients / (hessians + penalty)

    # A leaf whose Hessian is hardly above the noise probably holds no rows, and its own step would be pure noise.
    damping = hessians / (hessians + _EMPTY_LEAF * std)
    return _INTERCEPT_RATE * intercept_step + learning_rate * damping * own_steps


def score_splits(gradients: Array, hessians: Array, std: float) -> Array:
    """Return the evidence of each split of a complete tree, given the noisy sums of its leaves from left to right.

    The result has a row for each split, level by level from the root, and the two columns w z^2 and w. The z-score compares
    the mean gradients of the split's two sides, and the weight w is near 0 if a side is empty. In this form, the rows of
    a feature's splits can be added up, and the ratio of the two totals is the feature's weighted mean of z^2.
    """
    hessians = np.maximum(hessians, 0.0)
    reliability = hessians / (hessians + std)

    # G varies by the DP noise, and by the sampling of the rows, whose variance is taken to be H.
    gradient_variances = std**2 + hessians

    # Each node of the current level has a column: its weighted G, its weighted H, and the variance of that G.
    nodes = np.stack([reliability * gradients, reliability * hessians, reliability**2 * gradient_variances])

    # Go up from the leaves. Two neighbours are the sides of one split, and add up to their parent.
    evidence_by_level: list[Array] = []
    while nodes.shape[1] > 1:
        left = nodes[:, ::2]
        right = nodes[:, 1::2]
        evidence_by_level.insert(0, _compare_sides(left, right, std))
        nodes = left + right

    return np.concatenate(evidence_by_level)


def _compare_sides(left: Array, right: Array, std: float) -> Array:
    """Return w z^2 and w for the splits of one level, given the sums of their left and right children."""
    left_gradient, left_hessian, left_variance = left
    right_gradient, right_hessian, right_variance = right

    # The contrast is the difference between the sides' G / H, multiplied by both H so that an empty side divides nothing.
    # Then z^2 = contrast^2 / variance.
    contrast = left_gradient * right_hessian - right_gradient * left_hessian
    variance = left_variance * right_hessian**2 + right_variance * left_hessian**2

    # As in a two-sample test, the smaller side limits what the comparison can show.
    effective_size = left_hessian * right_hessian / (left_hessian + right_hessian + _TINY)
    weight = effective_size / (effective_size + std)

    weighted_z_squared = weight * contrast**2 / (variance + _TINY)
    return np.column_stack([weighted_z_squared, weight])


def guide_chances(chances: Array, evidence: Array) -> Array:
    """Return the probability with which each feature is drawn for a split.

    Of two features with ten splits each, the one with the larger z-scores is preferred, but the other is still drawn:

    >>> guide_chances(np.ones(2), np.array([[90.0, 10.0], [10.0, 10.0]])).round(2).tolist()
    [0.72, 0.28]

    Args:
        chances: the features' relative chances without any evidence.
        evidence: for each feature, the total of the rows of :func:`score_splits` for its splits so far.
    """
    weighted_z_squared, weights = evidence.T
    overall_mean = (weighted_z_squared.sum() + _TINY) / (weights.sum() + _TINY)

    # A feature's merit is its mean z^2 relative to that of all features, shrunk towards 1 while it has had few splits.
    merit = (weighted_z_squared / overall_mean + _PRIOR_SPLITS) / (weights + _PRIOR_SPLITS)
    guided_chances = chances * merit**_SHARPNESS

    exploring = _EXPLORATION * chances / chances.sum()
    exploiting = (1 - _EXPLORATION) * guided_chances / guided_chances.sum()
    return exploring + exploiting
