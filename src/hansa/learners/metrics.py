"""Classification, ranking and regression metrics, with scikit-learn's names and input conventions.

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

Across parties, a metric equals its value on the pooled examples wherever possible:

- per-example means (``accuracy``, ``log_loss``, ``mean_absolute_error``, ...) are weighted by example count;
- metrics with :attr:`Metric.sums` (``precision``, ``recall``, ``f1``, ``balanced_accuracy``, ``r2``, ...) are computed
  from the sum of the parties' sufficient statistics;
- ``roc_auc``, ``average_precision`` and ``ks`` follow from summed histograms, if the learner exposes its scores;
- the recall at an alert rate, ``lift``, ``c_index`` and custom metrics are averaged, weighted by example count, over the
  parties where they are defined.

A built-in metric is a function that the decorator ``_metric`` turns into a :class:`Metric`. If it declares ``sums``, the
function receives those sufficient statistics instead of targets and scores. A learner uses the module in two steps:
:func:`resolved` turns its settings into metrics by name, and :func:`measure` computes them. For sample weights,
:func:`bind_weights` comes between the two.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial, update_wrapper
from typing import Any, Final, Literal, TypeAlias, final, get_args

import msgspec
import numpy as np

from hansa.config import registry, validation
from hansa.config.schema import ASIDE
from hansa.core.capabilities import get_learner_facts
from hansa.core.examples import UNKNOWN_LABEL, Examples, LocalData
from hansa.core.learner.script_reports import is_script_report
from hansa.core.metric_names import MODELS, list_stem_candidates
from hansa.core.tensor import Array, softmax
from hansa.errors import ConfigError, DataError, nearest
from hansa.learners import metric_traits
from hansa.learners.metric_calls import call_metric
from hansa.learners.metric_direction import get_sklearn_direction, guess_direction
from hansa.learners.metric_traits import Format, MetricTraits

Better: TypeAlias = metric_traits.Better
Reads: TypeAlias = Literal["predictions", "scores", "probabilities", "numbers"]

AUTO_METRICS: Final = ("auto",)
"""The ``metrics`` of a learner that reports ROC AUC or R², whichever suits its task, before its usual metrics."""
_METRICS_BY_TASK: Final[Mapping[bool | None, tuple[str, ...]]] = {
    True: ("r2", "mse", "mae"),
    False: ("roc_auc", "accuracy"),
    None: (),
}
"""What that means for a regression, for a classifier, and while the task is unknown."""
MOST_SUMS: Final = 4096
"""The maximum number of sufficient statistics reported per metric; beyond it, aggregation is a weighted mean."""
TOTAL_WEIGHT: Final = "examples:weight"
"""The key of a party's total sample weight. Like a sufficient statistic, it is not reported as a metric."""
WITHHELD: Final = "metrics_withheld"
"""The metric, always 1, with which a party says that its node withheld others; see :mod:`hansa.learners.evaluation.metric_checks`."""


def _check_choice(setting: str, value: object, choices: Sequence[str | None]) -> None:
    if value not in choices:
        names = [choice for choice in choices if choice is not None]
        raise ConfigError(f"Metric.{setting} {value!r} is unknown; {nearest(str(value), names)}")


_OUTSIDE_PLAN: Final = {ASIDE: True}
"""Keeps a field out of a plan and its digest. A plan that could call a recall a mean would evade a node's rules."""


@final
@dataclass(frozen=True)
class Metric:
    """A function of targets and predictions, with the direction in which it improves and the way to show it.

    A plan does not store the keyword-only arguments. Another machine finds them in its own copy of the code, if the plan
    names the ``Metric`` as ``"package.module:name"``.

    >>> def cost(target, predicted):
    ...     return float(np.mean(np.where(target == 1, 5.0, 1.0) * (target != predicted)))
    >>> metric = Metric(cost, better="smaller")
    >>> metric.name, metric(np.array([1, 0, 0]), np.array([0, 0, 1]))
    ('cost', 2.0)

    Args:
        function: a function, or its import path ``"package.module:name"``. Returns a number, or NaN if undefined.
        better: ``"larger"`` or ``"smaller"``; None follows scikit-learn's convention for that library's functions, and
            otherwise guesses from the name; see :func:`direction`.
        reads: the function's second argument. ``"predictions"``: predicted classes, labels or values, as for most of
            ``sklearn.metrics``. ``"scores"``: as in the module's table; for a model without probabilities they only
            rank. ``"probabilities"``: the same, but they must be probabilities. ``"numbers"``: regression predictions.
        sums: returns an array of additive sufficient statistics, from which ``function`` computes the metric. This makes
            the metric across parties equal to that of their pooled examples.
        label: its name for readers, such as ``"AUC"``.
        long_label: its name in a sentence, if that is not ``label``.
        format: ``"number"``; ``"fraction"`` for a number whose charts span 0 to 1; or ``"percent"`` for a fraction that
            is printed as a percentage.
        is_mean: whether it and its ``sums`` follow from means over all rows. Any other metric may rest on a single
            class, so a node withholds it if a class is small.
        is_primary: whether reports and gains prefer it to the other metrics with the same direction.
        rank: its position, from 1, among the metrics that can stand for a model's quality. A valuation by retraining
            defaults to the first of them, and a short summary states those that have a label.
    """

    function: Callable[..., Any] | str
    better: Better | None = None
    reads: Reads = "predictions"
    sums: Callable[[Array, Array], Array] | None = None
    label: str | None = field(default=None, kw_only=True, compare=False, metadata=_OUTSIDE_PLAN)
    long_label: str | None = field(default=None, kw_only=True, compare=False, metadata=_OUTSIDE_PLAN)
    format: Format | None = field(default=None, kw_only=True, compare=False, metadata=_OUTSIDE_PLAN)
    is_mean: bool | None = field(default=None, kw_only=True, compare=False, metadata=_OUTSIDE_PLAN)
    is_primary: bool | None = field(default=None, kw_only=True, compare=False, metadata=_OUTSIDE_PLAN)
    rank: int | None = field(default=None, kw_only=True, compare=False, metadata=_OUTSIDE_PLAN)

    def __post_init__(self) -> None:
        if not (callable(self.function) or (isinstance(self.function, str) and ":" in self.function)):
            raise ConfigError(f"Metric.function must be a function or 'package.module:name', not {self.function!r}")

        _check_choice("better", self.better, ("larger", "smaller", None))
        _check_choice("reads", self.reads, ("predictions", "scores", "probabilities", "numbers"))
        _check_choice("format", self.format, (*get_args(Format), None))
        try:
            msgspec.convert(msgspec.structs.asdict(self.traits), MetricTraits)
        except msgspec.ValidationError as error:
            raise ConfigError(f"the metric {self.name!r} has an invalid argument: {error}") from None

        object.__setattr__(self, "__doc__", getattr(self.function, "__doc__", None))

    @property
    def name(self) -> str:
        """The function's name."""
        if isinstance(self.function, str):
            return self.function.rpartition(":")[2].rpartition(".")[2]
        return str(getattr(self.function, "__name__", type(self.function).__name__))

    @property
    def traits(self) -> MetricTraits:
        """What the metric declares, as plain data."""
        if isinstance(self.function, str):
            module = self.function.partition(":")[0]
        else:
            module = getattr(self.function, "__module__", "")  # a NumPy ufunc may have none

        return MetricTraits(
            better=self.better or get_sklearn_direction(module, self.name),
            label=self.label,
            long_label=self.long_label,
            format=self.format,
            is_mean=self.is_mean,
            is_primary=self.is_primary,
            rank=self.rank,
        )

    def __call__(self, target: Array, score: Array) -> float:
        """Compute the metric.

        Raises:
            DataError: there are no examples, or the shapes mismatch.
        """
        if not len(target):
            raise DataError(f"metric '{self.name}' needs at least one example")

        has_class_columns = target.ndim == 1 and score.ndim == 2 and len(score) == len(target)
        if target.shape != score.shape and not has_class_columns:
            raise DataError(
                f"metric '{self.name}' got targets of shape {target.shape} and scores of shape {score.shape};"
                f" the shapes must be equal, or the scores need one column per class"
            )

        if self.sums is None:
            return self.value(target, score)
        return self.value(self.sums(target, score))

    def value(self, *arguments: Array) -> float:
        """Call the function with targets and scores, or with their ``sums``, as :func:`call_metric` does."""
        return call_metric(self.name, self._load_function(), *arguments)

    def _load_function(self) -> Callable[..., Any]:
        if not isinstance(self.function, str):
            return self.function

        try:
            function: Callable[..., Any] = getattr(registry.module_of(self.function), self.function.partition(":")[2])
        except (ImportError, AttributeError) as error:
            raise ConfigError(f"the metric {self.function!r} cannot be imported: {error}") from error

        return function


MetricSpec: TypeAlias = str | Metric | Callable[..., Any]
"""A metric in a learner's settings: a name, a value, or a function ``(targets, predictions) -> number``."""
Declarations: TypeAlias = Mapping[str, Metric | MetricTraits | Better]
"""What a learner's own metrics declare, by name: the metrics themselves, their stored traits, or only their directions."""


def _load_declaration(metric: Metric) -> Metric:
    """Return the :class:`Metric` that a bare import path names, whose settings would otherwise be lost; else ``metric``.

    This is not done when a learner is built, because a machine may parse a plan without importing what it names.
    """
    is_bare_path = isinstance(metric.function, str) and metric == Metric(metric.function)
    if not is_bare_path:
        return metric

    imported = metric._load_function()
    return imported if isinstance(imported, Metric) else metric


def _metric(
    better: Better, reads: Reads = "scores", sums: Callable[[Array, Array], Array] | None = None, **traits: Any
) -> Callable[[Callable[..., float]], Metric]:
    """Return a decorator that turns a function into a :class:`Metric`."""
    return lambda function: Metric(function, better, reads, sums, **traits)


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

    return {
        name: replace(metric, sums=bind(metric.sums))
        if metric.sums
        else replace(metric, function=bind(metric.function))
        for name, metric in metrics.items()
    }


def _mean(per_example: Array, weights: Array | None) -> float:
    """Return the mean of one or several values for each example."""
    if weights is None:
        return float(per_example.mean())
    return float(np.average(per_example, axis=0, weights=weights).mean())


def _weigh(per_example: Array, weights: Array | None) -> Array:
    """Multiply each example's values by its weight."""
    return per_example if weights is None else (per_example.T * weights).T


# Classification metrics.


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


def average_known_labels(per_label: Array, target: Array) -> Array:
    """Return each example's mean of some values over its known labels, both of shape (n, labels); 0 if it has none."""
    is_known = target != UNKNOWN_LABEL
    means: Array = np.where(is_known, per_label, 0.0).sum(axis=1) / np.maximum(is_known.sum(axis=1), 1)
    return means


def _average_labels(per_label: Array, target: Array, weights: Array | None) -> float:
    """Return the mean of values in the shape of ``target``, without those of the unknown labels of a multilabel task."""
    if target.ndim == 2 and (target == UNKNOWN_LABEL).any():
        return _mean(average_known_labels(per_label, target), weights)
    return _mean(per_label, weights)


def _count_classes(target: Array, score: Array) -> int:
    """Return the number of classes, from class probabilities, binary probabilities or predicted classes."""
    if score.ndim == 2:
        return int(score.shape[1])
    if score.dtype.kind == "f":
        return 2
    return max(2, int(target.max(initial=0)) + 1, int(score.max(initial=0)) + 1)


def _class_counts(target: Array, score: Array) -> Array:
    """Count true positives, predicted positives and support per class, as a flattened array of shape (3, classes).

    In a multilabel task, each label counts as two classes. The labels' positive classes come first.
    """
    if _is_multilabel(target, score):
        actual = target > 0.5
        predicted = score > 0.5
        is_known = np.tile(target != UNKNOWN_LABEL, 2)
        actual = np.hstack([actual, ~actual]) & is_known
        predicted = np.hstack([predicted, ~predicted]) & is_known
        return np.stack([(actual & predicted).sum(0), predicted.sum(0), actual.sum(0)]).astype(np.float64).ravel()

    target = target.astype(np.int64, copy=False)
    predicted = decided(score)
    classes = _count_classes(target, score)

    correct = target[target == predicted]
    counts = [np.bincount(labels, minlength=classes) for labels in (correct, predicted, target)]
    return np.concatenate(counts).astype(np.float64)


def _positive_counts(target: Array, score: Array) -> Array:
    """Return the counts of :func:`_class_counts`, for binary and multilabel tasks only for the positive class."""
    counts = _class_counts(target, score).reshape(3, -1)
    if _is_multilabel(target, score):
        return counts[:, : target.shape[1]].ravel()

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
    """Macro-average a binary metric over the classes or labels that have both positive and negative examples."""
    if weights is not None and _is_multilabel(target, score) and (target == UNKNOWN_LABEL).any():
        raise DataError(
            "ranking metrics do not support sample weights together with unknown labels; remove one of them"
        )

    per_class = []
    for positive, column in _one_vs_rest(target, score):
        if _weigh(positive, weights).any() and _weigh(~positive, weights).any():
            per_class.append(binary_metric(positive, column))
    return float(np.mean(per_class)) if per_class else float("nan")


# It leads, because accuracy misleads under class imbalance.
@_metric("larger", label="AUC", long_label="area under the ROC curve", format="fraction", is_primary=True, rank=1)
def roc_auc(target: Array, score: Array, *, weights: Array | None = None) -> float:
    """Return the probability that a positive example scores above a negative one; a tie counts half.

    Source: Hanley and McNeil, "The meaning and use of the area under a receiver operating characteristic (ROC) curve",
    Radiology 1982; computed as the Mann-Whitney statistic.
    """

    def binary_metric(positive: Array, column: Array) -> float:
        _, ranks = np.unique(column, return_inverse=True)
        positives = np.bincount(ranks.ravel(), _weigh(positive, weights))
        negatives = np.bincount(ranks.ravel(), _weigh(~positive, weights))

        negatives_below = negatives.cumsum() - negatives / 2
        u_statistic = (positives * negatives_below).sum()
        return float(u_statistic / (positives.sum() * negatives.sum()))

    return _macro_average(target, score, binary_metric, weights=weights)


@_metric("larger", format="percent")
def average_precision(target: Array, score: Array) -> float:
    """Return the average precision ``sum_k (R_k - R_{k-1}) P_k``, with recall R and precision P at threshold k."""

    def binary_metric(positive: Array, column: Array) -> float:
        rows, positives = _cumulative_counts(positive, column)
        return float((np.diff(positives) * positives[1:] / rows[1:]).sum() / positives[-1])

    return _macro_average(target, score, binary_metric)


def _cumulative_counts(positive: Array, column: Array, *, weights: Array | None = None) -> tuple[Array, Array]:
    """Return cumulative counts of examples and of positives at each distinct score, descending, with a leading 0."""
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
        return float(np.abs(positives / positives[-1] - negatives / negatives[-1]).max())

    return _macro_average(target, score, binary_metric, weights=weights)


@_metric("larger")
def lift(target: Array, score: Array, *, weights: Array | None = None) -> float:
    """Return the top-decile lift: the positive rate among the highest-scoring 10%, divided by the overall rate."""

    def binary_metric(positive: Array, column: Array) -> float:
        rows, positives = _cumulative_counts(positive, column, weights=weights)
        captured = np.interp(0.1 * rows[-1], rows, positives) / positives[-1]
        return float(captured / 0.1)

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
        return float(np.interp(rate * rows[-1], rows, positives) / positives[-1])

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


# Probabilities.


@_metric("smaller", "probabilities", is_mean=True)
def log_loss(target: Array, score: Array, *, weights: Array | None = None) -> float:
    """Return the mean of ``-log p(true class)``, with probabilities clipped at 2.2e-16 as in scikit-learn."""
    score = score.astype(np.float64, copy=False)
    if score.ndim == 2 and target.ndim == 1:
        p_true = score[np.arange(len(target)), target.astype(np.int64, copy=False)]
    else:
        p_true = np.where(target > 0.5, score, 1.0 - score)

    eps = np.finfo(np.float64).eps
    return -_average_labels(np.log(np.clip(p_true, eps, 1.0 - eps)), target, weights)


@_metric("smaller", "probabilities", is_mean=True)
def brier(target: Array, score: Array) -> float:
    """Return the Brier score: the mean squared error of the probabilities, summed over classes if multiclass."""
    score = score.astype(np.float64, copy=False)
    if score.ndim == 2 and target.ndim == 1:
        p_true = score[np.arange(len(target)), target.astype(np.int64, copy=False)]
        return float((np.square(score).sum(axis=1) - 2.0 * p_true + 1.0).mean())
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
    size = np.maximum(np.abs(target), np.finfo(np.float64).eps)
    return float((np.abs(_errors(target, predicted)) / size).mean())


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


def of_numbers(names: Iterable[str]) -> bool:
    """Return whether any of these is a regression metric, which implies a regression model.

    >>> of_numbers(["loss", "mae"]), of_numbers(["loss", "accuracy"])
    (True, False)
    """
    built_in = registry.BUILT_IN["metrics"]
    return any(registry.find("metrics", name).reads == "numbers" for name in names if name in built_in)


def of_classes(names: Iterable[str]) -> bool:
    """Return whether any of these is a built-in metric of classifiers."""
    built_in = registry.BUILT_IN["metrics"]
    return any(registry.find("metrics", name).reads != "numbers" for name in names if name in built_in)


auc = Metric(roc_auc.function, "larger", "scores")  # unlabelled, because a script's "auc" may be that of another curve
mse = mean_squared_error
mae = replace(mean_absolute_error, label="MAE", rank=7)  # regressions report it under this name by default
rmse = root_mean_squared_error
mape = mean_absolute_percentage_error
cross_entropy = log_loss


# Names, directions, and the metrics of a learner's settings.

MODEL_PREFIXES: Final = tuple(f"{model}_" for model in MODELS)
"""The prefixes with which personalization baselines and cross-site evaluation name the model that a metric measures."""


_LOSSES: Final = {"loss": MetricTraits(better="smaller", is_mean=True, rank=5), "cross_entropy": cross_entropy.traits}
"""The losses that learners compute themselves. The loss ranks late, because it is unbounded if a model lacks a class."""
_UNDECLARED: Final = MetricTraits()


def get_traits(name: str, declared: Declarations | None = None) -> MetricTraits:
    """Return what the metric of exactly this name declares. The learner's own precedes a registered one.

    >>> get_traits("r2").label, get_traits("width").label
    ('R²', None)
    """
    registered = _get_registered_traits(name)
    if not declared or name not in declared:
        return registered

    declaration = declared[name]
    if isinstance(declaration, Metric):
        declaration = declaration.traits
    elif not isinstance(declaration, MetricTraits):
        declaration = MetricTraits(better=declaration)
    return declaration.with_defaults(registered)


def _get_registered_traits(name: str) -> MetricTraits:
    if name in _LOSSES:
        return _LOSSES[name]
    if name != registry.normalize_name(name) or not registry.may_find("metrics", name):
        return _UNDECLARED

    metric = registry.find("metrics", name)
    return metric.traits if isinstance(metric, Metric) else _UNDECLARED


def _find_stem(name: str, declared: Declarations | None) -> str:
    """Return a metric's own name, without the prefixes and suffixes with which a run reports it."""
    candidates = list_stem_candidates(name)
    return next((candidate for candidate in candidates if declared and candidate in declared), candidates[-1])


def find_format(name: str, declared: Declarations | None = None) -> Format:
    """Return a reported metric's format. One that declares none is shown like the built-in metric in its name.

    >>> find_format("party_recall_mean"), find_format("word_accuracy"), find_format("width")
    ('percent', 'percent', 'number')
    """
    stem = _find_stem(name, declared)
    namesakes = [built_in for built_in in registry.BUILT_IN["metrics"] if built_in in stem]
    formats = [get_traits(stem, declared).format, *(get_traits(namesake).format for namesake in namesakes)]
    return next((format for format in formats if format is not None), "number")


def _is_primary(name: str, declared: Declarations | None) -> bool:
    """Return whether a reported metric is primary. One such as ``val_roc_auc`` follows the built-in that ends its name."""
    is_primary = get_traits(_find_stem(name, declared), declared).is_primary
    if is_primary is not None:
        return is_primary
    return any(get_traits(built_in).is_primary for built_in in registry.BUILT_IN["metrics"] if name.endswith(built_in))


def direction(name: str, known: Declarations | None = None) -> Better | None:
    """Return the direction in which the named metric improves: as declared, or guessed from an unambiguous name, or None.

    >>> direction("test_perplexity"), direction("party_f1_worst_decile"), direction("neg_log_loss"), direction("width")
    ('smaller', 'larger', 'larger', None)

    Args:
        name: a metric name, optionally with a run's prefixes and suffixes (``test_*``, ``party_*_mean``, ...).
        known: the learner's custom metrics, which declare their direction, or those directions.
    """
    stem = _find_stem(name, known)
    return get_traits(stem, known).better or guess_direction(stem)


def describe_guess(name: str, declared: Declarations | None) -> str:
    """Return the clause with which a run states that it guessed a metric's direction; empty if it did not.

    >>> describe_guess("test_perplexity", {}), describe_guess("test_accuracy", {})
    ('a smaller test_perplexity is taken to be better, which is a guess from its name', '')
    """
    stem = _find_stem(name, declared)
    guess = guess_direction(stem)
    if guess is None or get_traits(stem, declared).better is not None:
        return ""
    return f"a {guess} {name} is taken to be better, which is a guess from its name"


def resolved(
    place: str, metrics: Sequence[MetricSpec], *, numbers: bool | None, sure: bool = True
) -> dict[str, Metric]:
    """Resolve a learner's metric specifications, keyed by their names in the results.

    Args:
        place: the setting's name, for errors.
        metrics: names, :class:`Metric` objects and functions.
        numbers: true for regression, false for classification, None if unknown.
        sure: whether the learner outputs probabilities.

    Raises:
        ConfigError: a metric is unknown, duplicated, or not applicable to this learner.
    """
    named = [spec for spec in metrics if spec not in AUTO_METRICS]
    if len(named) < len(metrics):
        metrics = [*(name for name in _METRICS_BY_TASK[numbers] if name not in named), *named]

    by_name: dict[str, Metric] = {}
    for spec in metrics:
        name, metric = _resolve_spec(place, spec)
        if name in by_name or name == "loss":
            raise ConfigError(f"{place} lists {name!r} twice; names must be unique, and 'loss' is always reported")

        _check_task(place, name, metric, is_regression=numbers, has_probabilities=sure)
        by_name[name] = metric

    return by_name


def _resolve_spec(setting: str, spec: MetricSpec) -> tuple[str, Metric]:
    """Return a metric with its name in the results."""
    if isinstance(spec, str) and ":" not in spec:
        names = registry.names("metrics")
        if spec not in names:
            raise ConfigError(
                f"{setting} {spec!r} is not a metric; {nearest(spec, names)} (hansa list metrics shows all);"
                f" a function (targets, predictions) -> number is also accepted"
            )
        return spec, registry.find("metrics", spec)

    if isinstance(spec, Metric):
        return spec.name, spec
    if not (callable(spec) or isinstance(spec, str)):
        raise ConfigError(f"{setting} must be names or functions (targets, predictions) -> number, not {spec!r}")

    metric = Metric(spec)
    return metric.name, metric


def _check_task(setting: str, name: str, metric: Metric, is_regression: bool | None, has_probabilities: bool) -> None:
    """Check that a metric applies to the learner's task, unless that is unknown (``is_regression`` is None)."""
    if is_regression is None or _is_applicable(metric, is_regression, has_probabilities):
        return

    reason = "is a classifier" if metric.reads == "numbers" else "outputs no probabilities"
    built_in = {key: registry.find("metrics", key) for key in registry.BUILT_IN["metrics"]}
    applicable = ", ".join(
        key for key, candidate in built_in.items() if _is_applicable(candidate, is_regression, has_probabilities)
    )
    raise ConfigError(f"{setting} {name!r} is not applicable: this learner {reason}; use one of {applicable}")


def _is_applicable(metric: Metric, is_regression: bool, has_probabilities: bool) -> bool:
    """Return whether a metric applies to the task; a regression on 0/1 targets yields scores too."""
    if metric.reads == "numbers":
        return is_regression
    if metric.reads == "probabilities":
        return has_probabilities and not is_regression
    return True


def own_metrics(learner: object) -> dict[str, Metric]:
    """Return the :class:`Metric` objects that a learner's settings hold or name, by their names in the results."""
    metrics = {}
    for spec in get_learner_facts(learner).metrics or ():
        if isinstance(spec, Metric):
            metrics[spec.name] = spec
        elif isinstance(spec, str) and ":" in spec:
            named = Metric(spec)
            if named.traits.better is not None:  # its path tells the direction, even on a server without the library
                metrics[named.name] = named
            with contextlib.suppress(ConfigError):  # a server need not have the parties' modules
                metrics[named.name] = _load_declaration(named)
        elif callable(spec):
            metric = Metric(spec)
            if metric.traits.better is not None:  # its library's convention declares the direction
                metrics[metric.name] = metric

    return metrics


def get_sort_key(name: str, declared: Declarations | None) -> tuple[bool, bool]:
    """Return the key that sorts scores before errors, and a primary metric before the others of its kind."""
    return direction(name, declared) == "smaller", not _is_primary(name, declared)


def select_ranked(names: Iterable[str], declared: Declarations | None = None) -> list[str]:
    """Return the metrics that declare a rank, in that order.

    >>> select_ranked(["loss", "f1", "accuracy"])
    ['accuracy', 'loss']
    """
    ranks = {name: rank for name in names if (rank := get_traits(name, declared).rank) is not None}
    return sorted(ranks, key=lambda name: ranks[name])


def rank_metrics(names: Iterable[str], directions: Declarations) -> list[str]:
    """Return the metrics that measure quality: scores before errors, and the loss last.

    >>> rank_metrics(["loss", "mae", "width", "accuracy", "roc_auc"], {})
    ['roc_auc', 'accuracy', 'mae', 'loss']
    """
    quality_metrics = [name for name in names if direction(name, directions)]
    return sorted(quality_metrics, key=lambda name: (get_sort_key(name, directions), name == "loss"))


def list_declared_directions(learner: object) -> dict[str, Better]:
    """Return the direction of each of a learner's own metrics that declares one, by name."""
    return {name: better for name, metric in own_metrics(learner).items() if (better := metric.traits.better)}


def probabilities(logits: Array) -> Array:
    """Return the softmax of logits of shape (n, classes); for two classes, only the probability of class 1.

    >>> probabilities(np.array([[0.0, 0.0], [1000.0, 0.0]])).tolist()
    [0.5, 0.0]
    """
    probs = softmax(logits)
    return probs[:, 1] if probs.shape[1] == 2 else probs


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
        metric = _load_declaration(configured)
        if numbers and metric.reads == "scores":
            _require_binary_targets(name, target)

        metric_input = score
        if metric.reads == "predictions" and not numbers:
            metric_input = (score > 0.5).astype(np.int64) if _is_multilabel(target, score) else decided(score)

        if metric.sums is None:
            results[name] = metric(target, metric_input)
            continue

        sums = metric.sums(target, metric_input)
        results[name] = metric.value(sums)
        if len(sums) <= MOST_SUMS:
            results |= {f"{name}:{index}": float(part) for index, part in enumerate(sums)}

    return results


def _require_binary_targets(name: str, target: Array) -> None:
    """Check that a regression's targets are 0 and 1, which makes its predictions usable as a classifier's scores."""
    is_invalid = (target != 0) & (target != 1)
    if is_invalid.any():
        invalid = target[is_invalid].flat[0]
        raise DataError(f"metric {name!r} needs targets of 0 and 1, got {invalid:g}; for regression, use r2 or mae")


def find_metric_name(key: str, keys: Container[str]) -> str:
    """Return the metric to which a key of a learner's result belongs: the key itself, unless it is a statistic's.

    The sufficient statistics of a metric ``NAME`` have the keys ``NAME:0``, ``NAME:1`` and so on. Any other key may
    contain colons too.

    >>> [find_metric_name(key, {"f1", "f1:0", "top:5"}) for key in ("f1", "f1:0", "top:5")]
    ['f1', 'f1', 'top:5']
    """
    name, _, index = key.rpartition(":")
    is_statistic = index.isdecimal() and name in keys and f"{name}:0" in keys
    return name if is_statistic else key


def values(found: Mapping[str, float]) -> dict[str, float]:
    """Return the metrics without their sufficient statistics, the total weight, and what a script reports of itself.

    >>> values({"loss": 0.5, "f1": 1.0, "f1:0": 3.0, "recall of C50: breast": 0.7})
    {'loss': 0.5, 'f1': 1.0, 'recall of C50: breast': 0.7}
    """
    return {key: value for key, value in found.items() if ":" not in key or _is_metric(key, found)}


def _is_metric(key: str, keys: Container[str]) -> bool:
    return key != TOTAL_WEIGHT and not is_script_report(key) and find_metric_name(key, keys) == key


def split_count(metrics: Mapping[str, float], data: Examples) -> tuple[dict[str, float], int]:
    """Return an evaluation's quality metrics, and the number of examples behind them.

    >>> split_count({"loss": 0.5, "examples": 40.0}, LocalData(None))
    ({'loss': 0.5}, 40)
    """
    # Only a learner that reads local data reports its own count, because Hansa cannot see those examples.
    quality = dict(metrics)
    reported_count = quality.pop("examples", None) if isinstance(data, LocalData) else None
    n_examples = len(data) if reported_count is None else int(reported_count)
    return quality, n_examples
