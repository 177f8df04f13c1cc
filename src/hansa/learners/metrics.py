"""The built-in classification, ranking and regression metrics, and :func:`measure`, which computes metrics.

A learner evaluates a model in two steps. :func:`resolved` turns its setting ``metrics`` into :class:`Metric` objects by
name, and :func:`measure` computes them. With sample weights, :func:`bind_weights` comes between the two.

>>> chosen = resolved("metrics", ["accuracy", "recall"], numbers=False)
>>> values(measure(chosen, np.array([1, 1, 0, 0]), np.array([0.9, 0.2, 0.1, 0.3])))
{'accuracy': 0.75, 'recall': 0.5}

The names and inputs follow scikit-learn. The *targets* are the true values, and the *scores* are the model's outputs:

==========  ===========================  ===========================================
task        targets                      scores
==========  ===========================  ===========================================
binary      0 or 1, shape (n,)           probability of class 1, shape (n,)
multiclass  class indices, shape (n,)    class probabilities, shape (n, classes)
multilabel  0 or 1, shape (n, labels)    label probabilities, shape (n, labels)
regression  (n,) or (n, outputs)         predictions, in the same shape
==========  ===========================  ===========================================

Per-class metrics are macro-averaged for multiclass and multilabel tasks. An undefined metric, such as the recall of an
absent class, is NaN and is excluded from averages. A multilabel target of -100 is unknown, and counts in no built-in metric.
The readers of tables drop a row without any known label. In arrays, such a row counts as 0 in a per-example mean.

Across parties, a metric equals its value on the pooled examples wherever possible:

- per-example means (``accuracy``, ``log_loss``, ``mean_absolute_error``, ...) are weighted by example count;
- a metric with :attr:`Metric.sums` (``precision``, ``recall``, ``f1``, ``balanced_accuracy``, ``r2``, ...) is a function of
  *sufficient statistics*, such as the number of true positives, which the server adds up over the parties;
- ``roc_auc``, ``average_precision`` and ``ks`` follow from summed histograms, if the learner exposes its scores;
- the recall at an alert rate, ``lift``, ``c_index`` and custom metrics are averaged, weighted by example count, over the
  parties where they are defined.

This module also exports the rest of the interface to metrics, which its neighbours define:

- ``metric_definition``: the class :class:`Metric`;
- ``metric_selection``: from a learner's settings to its metrics;
- ``metric_results``: the entries of the dictionary that :func:`measure` returns;
- ``metric_lookup``: a metric's direction, format and rank, given only its name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial, update_wrapper
from typing import Any, Final

import numpy as np

from hansa.config import validation
from hansa.core.examples import UNKNOWN_LABEL
from hansa.core.metric_names import MODELS
from hansa.core.tensor import Array, softmax
from hansa.errors import DataError
from hansa.learners.metric_definition import Metric, MetricSpec, Reads, load_declaration
from hansa.learners.metric_lookup import (
    Declarations,
    describe_guess,
    direction,
    find_format,
    get_sort_key,
    get_traits,
    rank_metrics,
    select_ranked,
)
from hansa.learners.metric_results import MOST_SUMS, TOTAL_WEIGHT, WITHHELD, find_metric_name, split_count, values
from hansa.learners.metric_selection import (
    _METRICS_BY_TASK,  # noqa: F401 - the defaults, to which the author of a built-in metric may add it
    AUTO_METRICS,
    list_declared_directions,
    of_classes,
    of_numbers,
    own_metrics,
    resolved,
)
from hansa.learners.metric_traits import Better

__all__ = [
    "AUTO_METRICS",
    "MODEL_PREFIXES",
    "MOST_SUMS",
    "TOTAL_WEIGHT",
    "WITHHELD",
    "Better",
    "Declarations",
    "Metric",
    "MetricSpec",
    "Reads",
    "accuracy",
    "auc",
    "average_known_labels",
    "average_precision",
    "balanced_accuracy",
    "bind_weights",
    "brier",
    "cross_entropy",
    "decided",
    "describe_guess",
    "direction",
    "f1",
    "find_format",
    "find_metric_name",
    "gains",
    "get_sort_key",
    "get_traits",
    "ks",
    "lift",
    "list_declared_directions",
    "log_loss",
    "mae",
    "mape",
    "mean_absolute_error",
    "mean_absolute_percentage_error",
    "mean_squared_error",
    "measure",
    "mse",
    "of_classes",
    "of_numbers",
    "own_metrics",
    "precision",
    "probabilities",
    "r2",
    "rank_metrics",
    "recall",
    "recall_at_1_percent",
    "recall_at_5_percent",
    "recall_at_alert_rate",
    "resolved",
    "rmse",
    "roc_auc",
    "root_mean_squared_error",
    "select_ranked",
    "split_count",
    "top5_accuracy",
    "values",
]

MODEL_PREFIXES: Final = tuple(f"{model}_" for model in MODELS)
"""The prefixes with which personalization baselines and cross-site evaluation name the model that a metric measures."""


# Computing a learner's metrics.


def measure(metrics: Mapping[str, Metric], target: Array, score: Array, *, numbers: bool = False) -> dict[str, float]:
    """Compute each metric, with any sufficient statistics under the keys ``name:0``, ``name:1``, ...

    >>> measure({"recall": recall}, np.array([1, 1, 0]), np.array([0.9, 0.2, 0.1]))
    {'recall': 0.5, 'recall:0': 1.0, 'recall:1': 1.0, 'recall:2': 2.0}

    Args:
        metrics: by name.
        target, score: see the module's table.
        numbers: whether the scores are regression predictions.
    """
    results: dict[str, float] = {}
    for name, configured in metrics.items():
        metric = load_declaration(configured)
        if numbers and metric.reads == "scores":
            _require_binary_targets(name, target)

        metric_input = score
        if metric.reads == "predictions" and not numbers:
            metric_input = _predict_classes_or_labels(target, score)

        if metric.sums is None:
            results[name] = metric(target, metric_input)
            continue

        sums = metric.sums(target, metric_input)
        results[name] = metric.value(sums)
        if len(sums) <= MOST_SUMS:
            for index, statistic in enumerate(sums):
                results[f"{name}:{index}"] = float(statistic)

    return results


def _predict_classes_or_labels(target: Array, score: Array) -> Array:
    """Convert a classifier's scores to a class for each example, or in a multilabel task to 0 or 1 for each label."""
    if _is_multilabel(target, score):
        return (score > 0.5).astype(np.int64)
    return decided(score)


def _require_binary_targets(name: str, target: Array) -> None:
    """Check that a regression's targets are 0 and 1, which makes its predictions usable as a classifier's scores."""
    is_invalid = (target != 0) & (target != 1)
    if is_invalid.any():
        invalid = target[is_invalid].flat[0]
        raise DataError(f"metric {name!r} needs targets of 0 and 1, got {invalid:g}; for regression, use r2 or mae")


def bind_weights(metrics: Mapping[str, Metric], weights: Array | None) -> Mapping[str, Metric]:
    """Return the metrics for rows with sample weights, under which a row of weight 2 counts as two rows.

    Each metric's ``sums``, or else its function, must have the parameter ``weights``.

    >>> measure(bind_weights({"mae": mae}, np.array([3.0, 1.0])), np.zeros(2), np.array([1.0, 5.0]))
    {'mae': 2.0}
    """
    if weights is None:
        return metrics

    def bind(function: Any) -> Callable[..., Any]:
        return update_wrapper(partial(function, weights=weights), function)

    weighted = {}
    for name, metric in metrics.items():
        if metric.sums:
            weighted[name] = replace(metric, sums=bind(metric.sums))
        else:
            weighted[name] = replace(metric, function=bind(metric.function))
    return weighted


def probabilities(logits: Array) -> Array:
    """Return the softmax of logits of shape (n, classes); for two classes, only the probability of class 1.

    >>> probabilities(np.array([[0.0, 0.0], [1000.0, 0.0]])).tolist()
    [0.5, 0.0]
    """
    probs = softmax(logits)
    return probs[:, 1] if probs.shape[1] == 2 else probs


def decided(score: Array) -> Array:
    """Convert scores to hard predictions: the argmax for 2-D scores, a threshold of 0.5 for 1-D scores.

    >>> decided(np.array([0.2, 0.7])).tolist(), decided(np.array([[0.2, 0.5, 0.3]])).tolist()
    ([0, 1], [1])

    Integer and boolean scores are predictions already.
    """
    if score.dtype.kind in "iub":
        return score.astype(np.int64, copy=False)
    if score.ndim == 2:
        return score.argmax(axis=1)
    return (score > 0.5).astype(np.int64)


def _is_multilabel(target: Array, score: Array) -> bool:
    """Return whether the task is multilabel."""
    return target.ndim == 2 and score.ndim == 2


# Helpers of the built-in metrics.
#
# A plan that holds a built-in Metric stores the import paths of its function and of its `sums`, and they enter the plan's
# digest. These functions must therefore keep their names, even the private ones, and stay in this module.


def _metric(
    better: Better, reads: Reads = "scores", sums: Callable[[Array, Array], Array] | None = None, **traits: Any
) -> Callable[[Callable[..., float]], Metric]:
    """Return a decorator that turns a function into a :class:`Metric`, whose arguments these are.

    Without ``sums``, the function takes targets and scores. With ``sums``, it takes only the sufficient statistics that
    ``sums(target, score)`` returns, of one party or added up over several.
    """
    return lambda function: Metric(function, better, reads, sums, **traits)


def _mean(per_example: Array, weights: Array | None) -> float:
    """Return the mean of one or several values for each example."""
    if weights is None:
        return float(per_example.mean())
    return float(np.average(per_example, axis=0, weights=weights).mean())


def _weigh(per_example: Array, weights: Array | None) -> Array:
    """Multiply each example's values by its weight."""
    if weights is None:
        return per_example
    return (per_example.T * weights).T  # NumPy broadcasts along the last axis, and the examples are on the first


def average_known_labels(per_label: Array, target: Array) -> Array:
    """Return each example's mean of some values over its known labels, both of shape (n, labels); 0 if it has none."""
    is_known = target != UNKNOWN_LABEL
    totals = np.where(is_known, per_label, 0.0).sum(axis=1)
    n_known = is_known.sum(axis=1)
    means: Array = totals / np.maximum(n_known, 1)
    return means


def _average_labels(per_label: Array, target: Array, weights: Array | None) -> float:
    """Return the mean of values in the shape of ``target``, without those of the unknown labels of a multilabel task."""
    if target.ndim == 2 and (target == UNKNOWN_LABEL).any():
        return _mean(average_known_labels(per_label, target), weights)
    return _mean(per_label, weights)


# Classification metrics.


def _count_classes(target: Array, score: Array) -> int:
    """Return the number of classes, from class probabilities, binary probabilities or predicted classes."""
    if score.ndim == 2:
        return int(score.shape[1])
    if score.dtype.kind == "f":
        return 2

    highest_class = max(int(target.max(initial=0)), int(score.max(initial=0)))
    return max(2, highest_class + 1)


def _class_counts(target: Array, score: Array) -> Array:
    """Count true positives, predicted positives and support per class, as a flattened array of shape (3, classes).

    A class's *support* is the number of examples that truly belong to it.
    """
    if _is_multilabel(target, score):
        return _count_multilabel_classes(target, score)

    target = target.astype(np.int64, copy=False)
    predicted = decided(score)
    classes = _count_classes(target, score)

    correct = target[target == predicted]
    counts = [np.bincount(labels, minlength=classes) for labels in (correct, predicted, target)]
    return np.concatenate(counts).astype(np.float64)


def _count_multilabel_classes(target: Array, score: Array) -> Array:
    """Return :func:`_class_counts` for a multilabel task.

    Each label counts as two classes, present and absent. The "present" classes of all labels come first.
    """
    is_present = target > 0.5
    is_predicted_present = score > 0.5
    is_known = np.tile(target != UNKNOWN_LABEL, 2)

    # Each of these has a row per example and a column per class.
    actual = np.hstack([is_present, ~is_present]) & is_known
    predicted = np.hstack([is_predicted_present, ~is_predicted_present]) & is_known
    correct = actual & predicted

    counts = [mask.sum(axis=0) for mask in (correct, predicted, actual)]
    return np.concatenate(counts).astype(np.float64)


def _positive_counts(target: Array, score: Array) -> Array:
    """Return the counts of :func:`_class_counts`, for binary and multilabel tasks only for the positive class."""
    counts = _class_counts(target, score).reshape(3, -1)
    if _is_multilabel(target, score):
        n_labels = target.shape[1]
        return counts[:, :n_labels].ravel()

    is_binary = counts.shape[1] == 2
    return counts[:, 1:].ravel() if is_binary else counts.ravel()


def _mean_ratio(numerators: Array, denominators: Array, defined: Array) -> float:
    """Return the mean of the defined ratios, or NaN if there are none."""
    ratios = numerators[defined] / np.maximum(denominators[defined], 1.0)
    return float(ratios.mean()) if len(ratios) else float("nan")


@_metric("larger", label="accuracy", format="percent", is_mean=True, rank=2)
def accuracy(target: Array, score: Array, *, weights: Array | None = None) -> float:
    """Return the fraction of correctly classified examples, or of correct labels in a multilabel task."""
    if _is_multilabel(target, score):
        return _average_labels((score > 0.5) == (target > 0.5), target, weights)
    return _mean(decided(score) == target, weights)


@_metric("larger", format="percent", is_mean=True)
def top5_accuracy(target: Array, score: Array) -> float:
    """Return the fraction of examples whose true class is among the five highest scores."""
    if score.ndim == 1:
        return 1.0
    top_classes = np.argsort(-score, axis=1, kind="stable")[:, :5]
    return float((top_classes == target[:, None]).any(axis=1).mean())


@_metric("larger", sums=_class_counts, format="percent")
def balanced_accuracy(counts: Array) -> float:
    """Return the mean per-class recall."""
    tp, _, support = counts.reshape(3, -1)
    return _mean_ratio(tp, support, support > 0)


@_metric("larger", sums=_positive_counts, format="percent")
def precision(counts: Array) -> float:
    """Return TP / (TP + FP), or 0 if there are positives but none is predicted."""
    tp, predicted, support = counts.reshape(3, -1)
    return _mean_ratio(tp, predicted, predicted + support > 0)


@_metric("larger", sums=_positive_counts, format="percent")
def recall(counts: Array) -> float:
    """Return TP / (TP + FN), also called sensitivity."""
    tp, _, support = counts.reshape(3, -1)
    return _mean_ratio(tp, support, support > 0)


@_metric("larger", sums=_positive_counts)
def f1(counts: Array) -> float:
    """Return the harmonic mean of precision and recall."""
    tp, predicted, support = counts.reshape(3, -1)
    return _mean_ratio(2.0 * tp, predicted + support, predicted + support > 0)


# Ranking metrics.


def _one_vs_rest(target: Array, score: Array) -> Iterator[tuple[Array, Array]]:
    """Yield the one-vs-rest positive mask and scores of each class or label; only class 1 for a binary task."""
    if _is_multilabel(target, score):
        for labels, column in zip(target.T, score.T, strict=True):
            is_known = labels != UNKNOWN_LABEL
            yield labels[is_known] > 0.5, column[is_known]
    elif score.ndim == 2 and score.shape[1] > 2:
        for label, column in enumerate(score.T):
            yield target == label, column
    elif score.ndim == 2:
        yield target == 1, score[:, 1]
    else:
        yield target == 1, score


def _macro_average(
    target: Array, score: Array, binary_metric: Callable[[Array, Array], float], *, weights: Array | None = None
) -> float:
    """Macro-average a binary metric over the classes or labels that have both positive and negative examples.

    ``binary_metric(positive, column)`` gets the mask of one class's examples, and all examples' scores for that class.
    """
    if weights is not None and _is_multilabel(target, score) and (target == UNKNOWN_LABEL).any():
        raise DataError(
            "ranking metrics do not support sample weights together with unknown labels; remove one of them"
        )

    per_class = []
    for positive, column in _one_vs_rest(target, score):
        has_both_classes = _weigh(positive, weights).any() and _weigh(~positive, weights).any()
        if has_both_classes:
            per_class.append(binary_metric(positive, column))
    return float(np.mean(per_class)) if per_class else float("nan")


# It is the primary metric, because accuracy misleads under class imbalance.
@_metric("larger", label="AUC", long_label="area under the ROC curve", format="fraction", is_primary=True, rank=1)
def roc_auc(target: Array, score: Array, *, weights: Array | None = None) -> float:
    """Return the probability that a positive example scores above a negative one; a tie counts half.

    Source: Hanley and McNeil, "The meaning and use of the area under a receiver operating characteristic (ROC) curve",
    Radiology 1982; computed as the Mann-Whitney statistic.
    """

    def binary_metric(positive: Array, column: Array) -> float:
        # Count the positives and the negatives at each distinct score, in ascending order.
        _, ranks = np.unique(column, return_inverse=True)
        positives = np.bincount(ranks.ravel(), _weigh(positive, weights))
        negatives = np.bincount(ranks.ravel(), _weigh(~positive, weights))

        negatives_below = negatives.cumsum() - negatives / 2  # those with the same score count half
        u_statistic = (positives * negatives_below).sum()
        return float(u_statistic / (positives.sum() * negatives.sum()))

    return _macro_average(target, score, binary_metric, weights=weights)


@_metric("larger", format="percent")
def average_precision(target: Array, score: Array) -> float:
    """Return the average precision ``sum_k (R_k - R_{k-1}) P_k``, with recall R and precision P at threshold k."""

    def binary_metric(positive: Array, column: Array) -> float:
        rows, positives = _cumulative_counts(positive, column)
        new_positives = np.diff(positives)

        # At each threshold, the precision is positives / rows, and the recall grows by new_positives / all positives.
        weighted_precisions = new_positives * positives[1:] / rows[1:]
        return float(weighted_precisions.sum() / positives[-1])

    return _macro_average(target, score, binary_metric)


def _cumulative_counts(positive: Array, column: Array, *, weights: Array | None = None) -> tuple[Array, Array]:
    """Return cumulative counts of examples and of positives at each distinct score, descending, with a leading 0.

    Entry k of each array counts those with one of the k highest scores, so the last entry is the total.
    """
    _, ranks = np.unique(-column, return_inverse=True)
    ranks = ranks.ravel()
    rows = np.append(0.0, np.bincount(ranks, weights).cumsum())
    positives = np.append(0.0, np.bincount(ranks, _weigh(positive, weights)).cumsum())
    return rows, positives


@_metric("larger")
def ks(target: Array, score: Array, *, weights: Array | None = None) -> float:
    """Return the Kolmogorov-Smirnov statistic: the maximum of ``|TPR - FPR|`` over all thresholds."""

    def binary_metric(positive: Array, column: Array) -> float:
        rows, positives = _cumulative_counts(positive, column, weights=weights)
        negatives = rows - positives
        true_positive_rates = positives / positives[-1]
        false_positive_rates = negatives / negatives[-1]
        return float(np.abs(true_positive_rates - false_positive_rates).max())

    return _macro_average(target, score, binary_metric, weights=weights)


@_metric("larger")
def lift(target: Array, score: Array, *, weights: Array | None = None) -> float:
    """Return the top-decile lift: the positive rate among the highest-scoring 10%, divided by the overall rate."""

    def binary_metric(positive: Array, column: Array) -> float:
        rows, positives = _cumulative_counts(positive, column, weights=weights)
        positives_in_top_decile = np.interp(0.1 * rows[-1], rows, positives)
        recall_in_top_decile = positives_in_top_decile / positives[-1]
        return float(recall_in_top_decile / 0.1)

    return _macro_average(target, score, binary_metric, weights=weights)


def recall_at_alert_rate(rate: float) -> Metric:
    """Return the metric "recall at a fixed alert rate": the fraction of all positives among the highest-scoring examples.

    It suits rare events such as fraud, where analysts can review only a fixed fraction of all cases. The threshold
    follows from each party's own scores. If it falls among equal scores, or ``rate * n`` is not an integer, the
    value is the expected recall of a random choice there, which is the linear interpolation of the cumulative gains curve.

    >>> metric = recall_at_alert_rate(0.25)
    >>> metric.name, metric(np.array([1, 0, 1, 0]), np.array([0.9, 0.1, 0.3, 0.4]))
    ('recall_at_25_percent', 0.5)

    Args:
        rate: the fraction of the examples that raise an alert, in (0, 1].

    Raises:
        ConfigError: the rate is outside that range.
    """
    validation.in_unit("recall_at_alert_rate.rate", rate, zero=False)

    def binary_metric(positive: Array, column: Array) -> float:
        rows, positives = _cumulative_counts(positive, column)
        positives_among_alerts = np.interp(rate * rows[-1], rows, positives)
        return float(positives_among_alerts / positives[-1])

    def recall_among_alerts(target: Array, score: Array) -> float:
        return _macro_average(target, score, binary_metric)

    # A dot would split the name in a dotted path, so 0.5% is spelled 0_5.
    percent = np.format_float_positional(100 * rate, precision=8, trim="-")
    recall_among_alerts.__name__ = f"recall_at_{percent.replace('.', '_')}_percent"
    recall_among_alerts.__doc__ = f"Return the fraction of all positives among the highest-scoring {percent}%."
    return Metric(recall_among_alerts, "larger", "scores", format="percent")


recall_at_1_percent: Final = recall_at_alert_rate(0.01)
recall_at_5_percent: Final = recall_at_alert_rate(0.05)


def gains(target: Array, score: Array, parts: int = 10) -> dict[str, Array]:
    """Return a binary classifier's cumulative gains and lift, highest scores first; ties are interpolated.

    >>> table = gains(np.array([1, 0, 1, 0]), np.array([0.9, 0.1, 0.6, 0.4]), parts=2)
    >>> {name: column.tolist() for name, column in table.items()}
    {'share': [0.5, 1.0], 'found': [1.0, 1.0], 'lift': [2.0, 1.0]}

    Args:
        target: 0 or 1, shape (n,); both must occur.
        score: shape (n,).
        parts: the number of equal-sized quantile groups.
    """
    rows, positives = _cumulative_counts(target > 0, score)
    fraction = np.arange(1, parts + 1) / parts
    captured: Array = np.interp(fraction * rows[-1], rows, positives) / positives[-1]
    return {"share": fraction, "found": captured, "lift": captured / fraction}


# Metrics of probabilities.


def _select_true_class(target: Array, score: Array) -> Array:
    """Return each example's probability of its true class, given class indices and class probabilities."""
    return score[np.arange(len(target)), target.astype(np.int64, copy=False)]


@_metric("smaller", "probabilities", is_mean=True)
def log_loss(target: Array, score: Array, *, weights: Array | None = None) -> float:
    """Return the mean of ``-log p(true class)``, with probabilities clipped at 2.2e-16 as in scikit-learn."""
    score = score.astype(np.float64, copy=False)
    if score.ndim == 2 and target.ndim == 1:
        p_true = _select_true_class(target, score)
    else:
        p_true = np.where(target > 0.5, score, 1.0 - score)

    eps = np.finfo(np.float64).eps
    log_likelihoods = np.log(np.clip(p_true, eps, 1.0 - eps))
    return -_average_labels(log_likelihoods, target, weights)


@_metric("smaller", "probabilities", is_mean=True)
def brier(target: Array, score: Array) -> float:
    """Return the Brier score: the mean squared error of the probabilities, summed over classes if multiclass."""
    score = score.astype(np.float64, copy=False)
    if score.ndim == 2 and target.ndim == 1:
        # This expands sum_k (p_k - y_k)^2 for a one-hot y, which is then never built.
        p_true = _select_true_class(target, score)
        squared_errors = np.square(score).sum(axis=1) - 2.0 * p_true + 1.0
        return float(squared_errors.mean())
    return _average_labels(np.square(score - target), target, None)


# Regression metrics.


def _errors(target: Array, predicted: Array) -> Array:
    return predicted.astype(np.float64) - target


def _moments(target: Array, predicted: Array, *, weights: Array | None = None) -> Array:
    """Return n, ``sum y``, ``sum y^2`` and the residual sum of squares, as a flattened array of shape (4, outputs)."""
    errors = _errors(target, predicted).reshape(len(target), -1)
    y = target.reshape(len(target), -1).astype(np.float64)
    terms = (np.ones_like(y), y, np.square(y), np.square(errors))
    return np.concatenate([_weigh(term, weights).sum(axis=0) for term in terms])


@_metric("smaller", "numbers", is_mean=True)
def mean_squared_error(target: Array, predicted: Array, *, weights: Array | None = None) -> float:
    """Return the mean of the squared errors."""
    return _mean(np.square(_errors(target, predicted)), weights)


@_metric("smaller", "numbers", is_mean=True)
def mean_absolute_error(target: Array, predicted: Array, *, weights: Array | None = None) -> float:
    """Return the mean of the absolute errors."""
    return _mean(np.abs(_errors(target, predicted)), weights)


@_metric("smaller", "numbers", is_mean=True)
def mean_absolute_percentage_error(target: Array, predicted: Array) -> float:
    """Return the mean of ``|prediction - target| / |target|`` (MAPE), as a fraction."""
    target_sizes = np.maximum(np.abs(target), np.finfo(np.float64).eps)  # a target may be 0
    relative_errors = np.abs(_errors(target, predicted)) / target_sizes
    return float(relative_errors.mean())


@_metric("smaller", "numbers", sums=_moments, is_mean=True, rank=6)
def root_mean_squared_error(moments: Array) -> float:
    """Return the root of the mean squared error."""
    count, _, _, rss = moments.reshape(4, -1)
    return float(np.sqrt(rss / count).mean())


@_metric("larger", "numbers", sums=_moments, label="R²", is_mean=True, rank=3)
def r2(moments: Array) -> float:
    """Return the coefficient of determination, 1 - RSS / TSS; NaN for constant targets."""
    count, total, sum_squares, rss = moments.reshape(4, -1)
    tss = sum_squares - np.square(total) / count
    varies = tss > 1e-12 * sum_squares  # for a constant target, the subtraction leaves only rounding error
    if varies.any():
        return float((1.0 - rss[varies] / tss[varies]).mean())

    return float("nan")


# Other names for the same metrics.

auc = Metric(roc_auc.function, "larger", "scores")  # unlabelled, because a script's "auc" may be that of another curve
mse = mean_squared_error
mae = replace(mean_absolute_error, label="MAE", rank=7)  # regressions report it under this name by default
rmse = root_mean_squared_error
mape = mean_absolute_percentage_error
cross_entropy = log_loss
