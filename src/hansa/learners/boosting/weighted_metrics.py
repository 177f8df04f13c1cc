"""The metrics of boosted trees with sample weights, under which a row of weight 2 counts as two rows."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

import numpy as np

from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners import metrics as measures
from hansa.learners.boosting.concordance import c_index, compute_c_index


def _to_matrix(score: Array) -> Array:
    return np.column_stack([1 - score, score]) if score.ndim == 1 else score


def _log_loss(y: Array, score: Array, weights: Array) -> float:
    true = _to_matrix(score)[np.arange(len(y)), y]
    return float(np.average(-np.log(np.maximum(true, np.finfo(np.float64).eps)), weights=weights))


def _roc_auc(y: Array, score: Array, weights: Array) -> float:
    """Return the macro-averaged AUC: the concordance when a class's rows are events and the others censored."""
    columns = [(1, score)] if score.ndim == 1 else enumerate(score.T)
    areas = np.array([compute_c_index(np.where(y == label, 1.0, -1.0), column, weights) for label, column in columns])
    return float(np.nanmean(areas)) if np.isfinite(areas).any() else float("nan")


def _sum_moments(y: Array, predicted: Array, weights: Array) -> Array:
    sums: Array = np.stack([np.ones(len(y)), y, y**2, (predicted - y) ** 2]) @ weights
    return sums


_VALUES: Final[Mapping[measures.Metric, Callable[[Array, Array, Array], float]]] = {
    measures.accuracy: lambda y, score, weights: np.average(measures.decided(score) == y, weights=weights),
    measures.mse: lambda y, score, weights: np.average((score - y) ** 2, weights=weights),
    measures.mae: lambda y, score, weights: np.average(np.abs(score - y), weights=weights),
    measures.log_loss: _log_loss,
    measures.roc_auc: _roc_auc,
    c_index: compute_c_index,
}
_FROM_MOMENTS: Final = (measures.rmse, measures.r2)


def require_weighted(metrics: Mapping[str, measures.Metric]) -> None:
    """Check that these metrics support sample weights.

    Raises:
        ConfigError: one does not.
    """
    for name, metric in metrics.items():
        if metric not in (*_VALUES, *_FROM_MOMENTS):
            raise ConfigError(
                f"the metric {name!r} does not support sample weights; use accuracy, roc_auc, log_loss, mse, rmse, mae,"
                " r2 or c_index"
            )


def measure_weighted(
    metrics: Mapping[str, measures.Metric], y: Array, score: Array, weights: Array
) -> dict[str, float]:
    """Return the metrics as :func:`hansa.learners.metrics.measure` does, with sample weights."""
    require_weighted(metrics)
    results: dict[str, float] = {}
    for name, metric in metrics.items():
        if metric in _FROM_MOMENTS:
            sums = _sum_moments(y, score, weights)
            results[name] = metric.value(sums)
            results |= {f"{name}:{index}": float(part) for index, part in enumerate(sums)}
        else:
            results[name] = float(_VALUES[metric](y, score, weights))

    return results
