"""Histograms that keep the order of the scores, for a machine that holds all scored rows.

Sites share a fixed grid so that their histograms add up, but close scores then count as ties. Here each distinct score
of a positive row has a bin of its own, and so has each gap beside those scores. The order of the negatives within a gap
changes no ranking metric. These histograms cannot be added, and are never sent.
"""

from __future__ import annotations

import numpy as np

from hansa.core.examples import UNKNOWN_LABEL
from hansa.core.tensor import Array
from hansa.learners.evaluation.score_grid import list_tasks


def rank_rows(is_positive: Array, scores: Array, weights: Array | None) -> tuple[Array, Array]:
    """Return one task's histogram, whose negatives precede the positives, and each row's index in its flattened form.

    >>> histogram, cells = rank_rows(np.array([False, False, True]), np.array([0.1, 0.4, 0.4]), None)
    >>> histogram.tolist(), cells.tolist()
    ([[1, 1, 0], [0, 1, 0]], [0, 1, 4])
    """
    positive_scores = np.unique(scores[is_positive])
    bins = 2 * len(positive_scores) + 1

    # The two counts differ, and so have an odd sum, exactly where a row has the score of a positive.
    n_below = np.searchsorted(positive_scores, scores, side="left")
    n_not_above = np.searchsorted(positive_scores, scores, side="right")
    cells = np.where(is_positive, bins, 0) + n_below + n_not_above

    return np.bincount(cells, weights, 2 * bins).reshape(2, bins), cells


def count_ranks(classes: int, target: Array, scores: Array, weights: Array | None) -> list[Array]:
    """Return the histogram of each one-vs-rest task or label; none for a regression, which has 0 ``classes``.

    The other arguments are as for :func:`~hansa.learners.evaluation.score_totals.sum_scores`.
    """
    scores = scores.reshape(len(target), -1)

    histograms = []
    if classes and target.size > len(target):
        for labels, label_scores in zip(target.T, scores.T, strict=True):
            is_known = labels != UNKNOWN_LABEL
            histogram, _ = rank_rows(
                labels[is_known] == 1, label_scores[is_known], None if weights is None else weights[is_known]
            )
            histograms.append(histogram)
        return histograms

    for label in list_tasks(classes):
        column = label if scores.shape[1] > 1 else 0
        histogram, _ = rank_rows(target.ravel() == label, scores[:, column], weights)
        histograms.append(histogram)

    return histograms
