"""The metric ``pooled_roc_auc``, whose sufficient statistics give the ROC curve and confusion matrix across parties.

The totals of :mod:`hansa.learners.evaluation.site_totals` take their place wherever all parties have them. These counts
remain for lazy data and for drivers.

A party counts its test examples by true and predicted class and, for each
one-vs-rest task, its negatives and positives by score. With k classes and t tasks (1 if k = 2, else k) the layout is

    confusion (k, k)  |  histograms (t, 2, BINS)

A probability p falls into one of ``BINS`` equal bins of asinh(2 logit(p)), which resolves both the scores of a barely
trained model, all near 1/2, and those of a rare class, all near 0.

*Disclosure*: the evaluating server sees each party's counts, unless they are summed securely. In a small test set, a count of 1 shows one example's class
and approximate score. A plan must therefore name the metric, and one with differential privacy cannot. A node
that checks its metrics merges small counts; see :mod:`hansa.learners.evaluation.metric_checks`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import numpy as np

from hansa.core.tensor import Array
from hansa.errors import DataError
from hansa.learners.evaluation.metric_distribution import list_sums
from hansa.learners.evaluation.score_grid import list_tasks
from hansa.learners.evaluation.score_tables import trace_rates
from hansa.learners.metrics import WITHHELD, Metric, decided, roc_auc

BINS: Final = 128
MAX_CLASSES: Final = 15
"""The number of classes up to which the counts fit in :data:`~hansa.learners.metrics.MOST_SUMS`."""
_RANGE: Final = 4.2
"""The bins cover asinh(2 logit(p)) in [-4.2, 4.2], or p from 6e-8 to 1 - 6e-8; the outer bins take the rest."""
_CLASSES_BY_SIZE: Final = {k * k + (1 if k == 2 else k) * 2 * BINS: k for k in range(2, MAX_CLASSES + 1)}
"""The number of classes for each length of the flattened counts."""


def count_scores(target: Array, score: Array) -> Array:
    """Return the flattened confusion matrix and score histograms of class indices and their predicted probabilities.

    Raises:
        DataError: the task is multilabel, or has too many classes.
    """
    probs = np.column_stack([1.0 - score, score]) if score.ndim == 1 else score
    k = probs.shape[1]
    if target.ndim != 1 or not 2 <= k <= MAX_CLASSES:
        raise DataError(f"pooled_roc_auc needs one of at most {MAX_CLASSES} classes per example; use roc_auc")

    labels = target.astype(np.int64)
    p = np.nan_to_num(probs.astype(np.float64), nan=0.5).clip(1e-12, 1 - 1e-12)
    position = (np.arcsinh(2 * np.log(p / (1 - p))) / _RANGE + 1) / 2
    bins = (position * BINS).astype(np.int64).clip(0, BINS - 1)

    confusion = np.bincount(labels * k + decided(score), minlength=k * k)
    histograms = []
    for positive_class in list_tasks(k):
        offsets = np.where(labels == positive_class, BINS, 0)  # the positives' bins follow the negatives'
        histograms.append(np.bincount(offsets + bins[:, positive_class], minlength=2 * BINS))

    return np.concatenate([confusion, *histograms]).astype(np.float64)


def split_counts(counts: Array) -> tuple[Array, Array] | None:
    """Return the confusion matrix and the histograms; None unless ``counts`` could come from :func:`count_scores`."""
    k = _CLASSES_BY_SIZE.get(len(counts))
    if k is None or not ((counts >= 0) & (counts < 2.0**53)).all():
        return None
    return counts[: k * k].reshape(k, k), counts[k * k :].reshape(-1, 2, BINS)


def _pooled_roc_auc(counts: Array) -> float:
    """Return the macro-averaged ROC AUC of binned scores; two scores in one bin count as a tie."""
    parts = split_counts(counts)
    if parts is None:
        return float("nan")

    _, histograms = parts
    curves = [trace_rates(histogram) for histogram in histograms if histogram.any(axis=1).all()]
    areas = [np.trapezoid(tpr, fpr) for fpr, tpr in curves]
    return float(np.mean(areas)) if areas else float("nan")


_pooled_roc_auc.__name__ = "pooled_roc_auc"
pooled_roc_auc: Final = Metric(
    _pooled_roc_auc,
    "larger",
    "probabilities",
    count_scores,
    label=roc_auc.label,
    long_label=roc_auc.long_label,
    format="fraction",
    is_primary=True,
)


def pool_counts(parties: Iterable[Mapping[str, float]]) -> list[float]:
    """Return the sum of the counts in the parties' reported metrics; empty unless all have valid ones of one shape."""
    rows = []
    for scores in parties:
        row = list_sums("pooled_roc_auc", scores)
        if not row and WITHHELD in scores:
            continue
        if split_counts(np.array(row)) is None:
            return []
        rows.append(row)

    if len({len(row) for row in rows}) != 1:
        return []

    # A node sends zeros for a confusion matrix with a small cell, and the others' sum would not fit the histograms.
    counts = np.array(rows)
    matrix_size = _CLASSES_BY_SIZE[counts.shape[1]] ** 2
    if counts[:, :matrix_size].sum() < counts[:, matrix_size : matrix_size + 2 * BINS].sum():
        counts[:, :matrix_size] = 0

    pooled: list[float] = counts.sum(axis=0).tolist()
    return pooled
