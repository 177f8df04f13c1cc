"""The loss and the metrics of a fitted scikit-learn estimator. ``classes`` is the number of classes, or None for a regression."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from sklearn.linear_model import (
    LogisticRegression,
    SGDClassifier,
)
from sklearn.neural_network import MLPClassifier

from hansa.core.learner import Metrics
from hansa.core.tensor import Array
from hansa.learners import metrics as measures


def measure_estimator(
    fitted: Any,
    x: Array,
    y: Array,
    classes: int | None,
    metrics: Mapping[str, measures.Metric],
    sample_weight: Array | None,
) -> Metrics:
    """Return the loss and ``metrics``. With sample weights, the default metrics take the place of ``metrics``."""
    if sample_weight is not None:
        return _measure_weighted(fitted, x, y, classes, sample_weight)

    if classes is None:
        predictions = fitted.predict(x).reshape(y.shape)
        return {"loss": measures.mse(y, predictions), **measures.measure(metrics, y, predictions, numbers=True)}

    if has_probabilities(fitted):
        score = predict_probabilities(fitted, x)
        score = score[:, 1] if classes == 2 else score
        return {"loss": measures.log_loss(y, score), **measures.measure(metrics, y, score)}

    # These scores only rank. Map a binary score monotonically so that its threshold moves from 0 to 0.5.
    score = fitted.decision_function(x)
    score = score if score.ndim == 2 else 0.5 + np.arctan(score) / np.pi
    return {"loss": 1.0 - measures.accuracy(y, score), **measures.measure(metrics, y, score)}


def _measure_weighted(fitted: Any, x: Array, y: Array, classes: int | None, sample_weight: Array) -> Metrics:
    """Return the loss and the default metrics as sample-weighted means."""
    predicted = fitted.predict(x)
    if classes is None:
        errors = (predicted.reshape(y.shape) - y).reshape(len(y), -1)
        mse = float(np.average(np.square(errors).mean(axis=1), weights=sample_weight))
        return {"loss": mse, "mse": mse, "mae": float(np.average(np.abs(errors).mean(axis=1), weights=sample_weight))}

    accuracy = float(np.average(predicted == y, weights=sample_weight))
    if not has_probabilities(fitted):
        return {"loss": 1.0 - accuracy, "accuracy": accuracy}

    eps = np.finfo(np.float64).eps
    label_probs = np.clip(fitted.predict_proba(x)[np.arange(len(y)), y], eps, 1.0 - eps)
    cross_entropy = float(np.average(-np.log(label_probs), weights=sample_weight))
    return {"loss": cross_entropy, "accuracy": accuracy}


def predict_probabilities(fitted: Any, x: Array) -> Array:
    """Return class probabilities whose argmax agrees with ``predict``.

    Far from the decision boundary, an SGDClassifier's probabilities saturate and tie although its scores differ.
    """
    probs: Array = fitted.predict_proba(x)
    predicted = fitted.predict(x)
    tied = np.flatnonzero(probs.argmax(axis=1) != predicted)
    probs[tied, predicted[tied]] = probs[tied].max(axis=1) * (1 + 1e-12)  # just above the others
    return probs


def has_probabilities(fitted: Any) -> bool:
    """Return whether the estimator, with its settings, predicts class probabilities."""
    if isinstance(fitted, SGDClassifier):
        return fitted.loss in ("log_loss", "modified_huber")
    return isinstance(fitted, LogisticRegression | MLPClassifier)
