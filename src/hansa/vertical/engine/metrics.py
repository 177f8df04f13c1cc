"""The metrics that the guest computes from its labels, on held-out rows in training and on the rows of a prediction."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal, TypeAlias

import numpy as np

from hansa.config import registry
from hansa.core.tensor import Array
from hansa.learners.boosting.concordance import compute_c_index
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
        measured = values(measure({name: registry.find("metrics", name) for name in METRICS[kind]}, target, predicted))

    return {f"test_{name}": measured[name] for name in METRICS[kind]}


def measure_errors(target: Array, predicted: Array, weights: Array | None) -> dict[str, float]:
    """Return the weighted regression metrics for targets and predictions of equal shape."""
    errors = (predicted - target).reshape(len(target), -1)
    shifted = (target - target[0]).reshape(errors.shape)  # a large offset would cancel the digits of the variance
    centered = shifted - np.average(shifted, axis=0, weights=weights)
    mse, variance, mae = (np.average(v, axis=0, weights=weights) for v in (errors**2, centered**2, np.abs(errors)))

    return {
        "root_mean_squared_error": float(np.sqrt(mse.mean())),
        "mean_absolute_error": float(mae.mean()),
        "r2": float((1 - mse[variance > 0] / variance[variance > 0]).mean()) if variance.any() else float("nan"),
    }


def _measure_weighted_classes(target: Array, predicted: Array, weights: Array) -> dict[str, float]:
    """Return the classification metrics for weights that sum to 1; ranking metrics are macro-averaged."""
    probs = np.column_stack([1 - predicted, predicted]) if predicted.ndim == 1 else predicted
    labels = target.astype(np.intp)
    rankings = []
    for label in (1,) if predicted.ndim == 1 else range(probs.shape[1]):
        ranks = np.unique(-probs[:, label], return_inverse=True)[1]
        tp, fp = (
            np.append(0.0, np.bincount(ranks, weights * rows).cumsum()) for rows in (labels == label, labels != label)
        )
        if tp[-1] and fp[-1]:
            tpr = tp / tp[-1]
            fpr = fp / fp[-1]
            rankings.append((np.trapezoid(tpr, fpr), np.abs(tpr - fpr).max(), np.interp(0.1, tp + fp, tpr) / 0.1))

    ranking = np.mean(rankings, axis=0).tolist() if rankings else [float("nan")] * 3
    eps = np.finfo(np.float64).eps

    return dict(zip(("roc_auc", "ks", "lift"), ranking, strict=True)) | {
        "accuracy": float(weights @ (probs.argmax(axis=1) == labels)),
        "log_loss": float(-weights @ np.log(np.clip(probs[np.arange(len(labels)), labels], eps, 1 - eps))),
    }
