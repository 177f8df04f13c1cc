"""The metrics that the guest computes from its labels, on held-out rows in training and on the rows of a prediction."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal, NamedTuple, TypeAlias

import numpy as np

from hansa.config import registry
from hansa.core.examples import Examples
from hansa.core.party import Party
from hansa.core.tensor import Array
from hansa.learners.boosting.concordance import compute_c_index
from hansa.learners.evaluation.metric_checks import check_metrics
from hansa.learners.metrics import measure, values

Targets: TypeAlias = Literal["classes", "numbers", "counts", "medians", "times"]
"""The kind of target that a model predicts."""

METRICS: Final[Mapping[Targets, tuple[str, ...]]] = {
    "classes": ("accuracy", "roc_auc", "ks", "lift", "log_loss"),
    "numbers": ("root_mean_squared_error", "r2"),
    "counts": ("root_mean_squared_error", "mean_absolute_error"),
    "medians": ("mean_absolute_error", "root_mean_squared_error"),
    "times": ("c_index",),
}
"""The metrics for each kind of target."""
_LIFT_FRACTION: Final = 0.1
"""Lift is measured in the top decile of the scores."""


class _RankingMetrics(NamedTuple):
    """How well scores rank one class above the others.

    Args:
        roc_auc: the area under the ROC curve.
        ks: the Kolmogorov-Smirnov statistic, the largest gap between the true and the false positive rate.
        lift: the frequency of the class in the top decile of the scores, relative to its frequency in all rows.
    """

    roc_auc: float
    ks: float
    lift: float


def compute_metrics(kind: Targets, target: Array, predicted: Array, weights: Array | None = None) -> dict[str, float]:
    """Return the metrics under their names in a run, such as ``test_roc_auc``; empty if no row counts.

    A row of weight 2 counts as two rows.
    """
    if not len(target) or (weights is not None and not weights.any()):
        return {}

    if kind == "times":
        measured = {"c_index": compute_c_index(target, predicted, weights)}
    elif kind != "classes":
        measured = measure_errors(target.astype(np.float64), predicted.reshape(target.shape), weights)
    elif weights is not None:
        measured = _measure_weighted_classes(target, predicted.astype(np.float64), weights / weights.sum())
    else:
        metrics = {name: registry.find("metrics", name) for name in METRICS[kind]}
        measured = values(measure(metrics, target, predicted))

    return {f"test_{name}": measured[name] for name in METRICS[kind]}


def check_guest_metrics(me: Party, metrics: Mapping[str, float], rows: Array, target: Array) -> dict[str, float]:
    """Return the metrics that may leave the guest's node, given the indices of their rows in its table, and the targets."""
    if me.data.output_checker is None:
        return dict(metrics)

    table = me.data.train
    weights = table.weights
    persons = table.persons
    measured = Examples(
        x=np.zeros((len(rows), 0)),
        y=target,
        weights=None if weights is None else weights[rows],
        persons=None if persons is None else persons[rows],
    )
    released, _ = check_metrics(me.data.output_checker, metrics, measured, len(rows))
    return dict(released)


def measure_errors(target: Array, predicted: Array, weights: Array | None) -> dict[str, float]:
    """Return the weighted regression metrics for targets and predictions of equal shape."""
    errors = (predicted - target).reshape(len(target), -1)
    shifted = (target - target[0]).reshape(errors.shape)  # a large offset would cancel the digits of the variance
    centered = shifted - np.average(shifted, axis=0, weights=weights)
    mse = np.average(errors**2, axis=0, weights=weights)
    variance = np.average(centered**2, axis=0, weights=weights)
    mae = np.average(np.abs(errors), axis=0, weights=weights)

    # R^2 is averaged over the outputs that are not constant.
    r2 = float("nan")
    if variance.any():
        varies = variance > 0
        r2 = float((1 - mse[varies] / variance[varies]).mean())

    return {"root_mean_squared_error": float(np.sqrt(mse.mean())), "mean_absolute_error": float(mae.mean()), "r2": r2}


def _measure_weighted_classes(target: Array, predicted: Array, weights: Array) -> dict[str, float]:
    """Return the classification metrics for weights that sum to 1; ranking metrics are macro-averaged."""
    labels = target.astype(np.intp)
    if predicted.ndim == 1:  # the probability of class 1
        probs = np.column_stack([1 - predicted, predicted])
        ranked_classes = [1]
    else:
        probs = predicted
        ranked_classes = list(range(probs.shape[1]))

    per_class = [_measure_ranking(probs[:, label], labels == label, weights) for label in ranked_classes]
    defined = [metrics for metrics in per_class if metrics is not None]
    if defined:
        roc_auc, ks, lift = np.mean(defined, axis=0).tolist()
    else:
        roc_auc = ks = lift = float("nan")

    eps = np.finfo(np.float64).eps
    label_probs = np.clip(probs[np.arange(len(labels)), labels], eps, 1 - eps)
    return {
        "roc_auc": roc_auc,
        "ks": ks,
        "lift": lift,
        "accuracy": float(weights @ (probs.argmax(axis=1) == labels)),
        "log_loss": float(-weights @ np.log(label_probs)),
    }


def _measure_ranking(scores: Array, is_positive: Array, weights: Array) -> _RankingMetrics | None:
    """Return the metrics of a weighted ROC curve; None unless both positives and negatives have weight."""
    # Rows with equal scores share a rank, and so one point of the curve.
    _, ranks = np.unique(-scores, return_inverse=True)

    # The weights of the true and false positives at each threshold, from the highest. They end at the classes' totals.
    tp = np.append(0.0, np.bincount(ranks, weights * is_positive).cumsum())
    fp = np.append(0.0, np.bincount(ranks, weights * ~is_positive).cumsum())
    if not tp[-1] or not fp[-1]:
        return None

    tpr = tp / tp[-1]
    fpr = fp / fp[-1]
    selected_fraction = tp + fp  # the weights sum to 1
    return _RankingMetrics(
        roc_auc=float(np.trapezoid(tpr, fpr)),
        ks=float(np.abs(tpr - fpr).max()),
        lift=float(np.interp(_LIFT_FRACTION, selected_fraction, tpr) / _LIFT_FRACTION),
    )
