"""A classifier's confusion matrix and one-vs-rest ROC curves, as a run's status stores them.

They come from test data that the run evaluated: the central test set, measured with the final model on the machine
that holds it, or the parties' pooled counts if the plan has the metric ``pooled_roc_auc``.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, Literal

import msgspec
import numpy as np

from hansa.artifacts import prediction
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import SupportsOutputScale, SupportsPredict
from hansa.core.params import Params
from hansa.core.patterns.progress import PooledProgress
from hansa.core.renames.interfaces import with_standard_names
from hansa.core.tensor import Array
from hansa.learners.evaluation.pooled_roc import list_tasks, split_counts, trace_roc
from hansa.learners.training.minibatches import join_batches

MAX_CLASSES: Final = 40
"""The maximum number of classes that are tabulated."""
_MAX_POINTS: Final = 200
_BATCH_SIZE: Final = 256


class Curve(msgspec.Struct, frozen=True):
    """The ROC curve of one class against the rest.

    Args:
        label: the index of the positive class.
        fpr, tpr: the curve's corners, thinned out if there are many.
        auc: the area under the whole curve.
        error: a bound on the error of ``auc`` that binning the scores causes.
    """

    label: int
    fpr: list[float]
    tpr: list[float]
    auc: float
    error: float = 0.0


class Classification(msgspec.Struct, frozen=True, omit_defaults=True):
    """A model's results on one test set.

    Args:
        source: the central test set, or the union of the parties' test sets.
        confusion: the (weighted) number of examples, by true class and then by predicted class.
        curves: one for two classes; else one for each class that has examples.
        round: the round after which the model was evaluated; None for the final model.
        obstacle: why the rest is empty, as a clause.
    """

    source: Literal["central", "parties"]
    confusion: list[list[float]] = []
    curves: list[Curve] = []
    round: int | None = None
    obstacle: str = ""

    def __post_init__(self) -> None:
        class_count = len(self.confusion)
        is_square = all(len(row) == class_count for row in self.confusion)
        curves_fit = all(len(curve.fpr) == len(curve.tpr) and 0 <= curve.label < class_count for curve in self.curves)
        if not (is_square and curves_fit):
            raise ValueError("the confusion matrix and the curves do not fit together")


def measure_central(learner: Any, params: Params, test: Examples) -> Classification | None:
    """Evaluate a classifier on a central test set; return None if there is none, or the targets are not classes."""
    if not len(test):
        return None
    if isinstance(test, LocalData):
        return Classification("central", obstacle="only the learner's own code reads the central test set")
    if not test.labelled or test.y.ndim != 1 or test.y.dtype.kind not in "iub":
        return None
    if not (isinstance(learner, SupportsPredict) and isinstance(learner, SupportsOutputScale)):
        return Classification("central", obstacle=f"{type(learner).__name__} does not expose the model's class scores")

    try:
        return _measure(learner, params, test)
    except Exception as error:  # a user's model may raise anything, and the trained model must not be lost for a plot
        return Classification("central", obstacle=f"predicting the central test set raised {type(error).__name__}")


def _measure(learner: Any, params: Params, test: Examples) -> Classification | None:
    """Run the model on the test set and tabulate its results; return None if it is a regression model."""
    # Two rows are enough to learn what the model outputs.
    sample = test.subset(np.arange(min(len(test), 2))).x
    output_type = with_standard_names(learner).output_type(params, sample)
    if output_type == "numbers":
        return None

    outputs_per_row = int(np.asarray(learner.predict(params, sample))[0].size)
    class_count = max(2, outputs_per_row)  # a binary classifier may have one output
    if class_count > MAX_CLASSES:
        return Classification("central", obstacle=f"the model has more than {MAX_CLASSES} classes")

    output = _predict_in_batches(learner, params, test)
    if not np.isfinite(output).all():
        return Classification("central", obstacle="the model's outputs are not finite")

    labels = test.y.astype(np.int64)
    predicted = prediction.predict_classes(learner, params, sample, output)
    scores = output.reshape(len(output), -1)
    if output_type != "scores":
        scores = prediction.probabilities(learner, params, sample, output)

    weights = np.ones(len(labels)) if test.weights is None else test.weights.astype(np.float64)
    curves = _compute_curves(scores, labels, weights, class_count)
    confusion = _compute_confusion(labels, predicted, weights, class_count)
    return Classification("central", confusion.tolist(), curves)


def _compute_curves(scores: Array, labels: Array, weights: Array, class_count: int) -> list[Curve]:
    """Return the one-vs-rest ROC curves of ``scores``, shape (rows, outputs), for the classes that have one."""
    curves = []
    for label in list_tasks(class_count):
        column = min(label, scores.shape[1] - 1)  # A single output is the score of class 1.

        # Sum the weights of both sides for each distinct score, in ascending order.
        _, ranks = np.unique(scores[:, column], return_inverse=True)
        negatives = np.bincount(ranks, weights * (labels != label))
        positives = np.bincount(ranks, weights * (labels == label))

        curve = _build_curve(label, negatives, positives)
        if curve is not None:
            curves.append(curve)
    return curves


def _compute_confusion(labels: Array, predicted: Array, weights: Array, class_count: int) -> Array:
    """Return the total weight by true class and then by predicted class."""
    cells = labels * class_count + predicted
    counts = np.bincount(cells, weights, minlength=class_count * class_count)
    return counts.astype(np.float64).reshape(class_count, class_count)


def _predict_in_batches(learner: Any, params: Params, test: Examples) -> Array:
    starts = range(0, len(test), _BATCH_SIZE)
    batches = (test.subset(np.arange(start, min(start + _BATCH_SIZE, len(test)))) for start in starts)
    return join_batches((np.asarray(learner.predict(params, batch.x)) for batch in batches), len(test))


def read_pooled(progress: PooledProgress) -> Classification | None:
    """Return the results in a round's pooled counts; None if it has no valid ones."""
    parts = split_counts(np.array(progress.counts))
    if parts is None:
        return None

    confusion, histograms = parts
    curves = []
    for label, counts in zip(list_tasks(len(confusion)), histograms, strict=True):
        curve = _build_curve(label, negatives=counts[0], positives=counts[1], binned=True)
        if curve is not None:
            curves.append(curve)
    return Classification("parties", confusion.tolist(), curves, progress.round)


def _build_curve(label: int, negatives: Array, positives: Array, binned: bool = False) -> Curve | None:
    """Return a class's ROC curve; None if there are no positive or no negative examples.

    Args:
        label: the positive class.
        negatives, positives: the weight of the examples of each side, by ascending score.
        binned: whether an entry covers a range of scores, rather than a single score.
    """
    rates = trace_roc(negatives, positives)
    if rates is None:
        return None

    fpr, tpr = rates

    # A positive and a negative in one bin count as half a correct pair, but are really ordered one way or the other.
    error = float(np.diff(fpr) @ np.diff(tpr)) / 2 if binned else 0.0

    kept = _thin_out(fpr, tpr)
    return Curve(
        label=label,
        fpr=fpr[kept].round(5).tolist(),
        tpr=tpr[kept].round(5).tolist(),
        auc=float(np.trapezoid(tpr, fpr)),
        error=error,
    )


def _thin_out(fpr: Array, tpr: Array) -> Array:
    """Return the indices of about ``_MAX_POINTS`` points at most, which keep the shape of a ROC curve."""
    # Along the curve, fpr + tpr rises from 0 to 2. Divide that into _MAX_POINTS / 2 steps, and keep the first point of
    # each step and the one before it, so that the corners stay.
    steps = np.floor((fpr + tpr) * _MAX_POINTS / 4)
    _, firsts = np.unique(steps, return_index=True)
    last = len(fpr) - 1
    return np.unique(np.concatenate([firsts, firsts[1:] - 1, [last]]))


def select_results(metrics: Mapping[str, float], *results: Classification | None) -> dict[str, Any]:
    """Return the status entry for a run's results; empty if there are none.

    A result on the central test set counts only if the last round, whose ``metrics`` are given, evaluated that set.
    """
    evaluated = any(name.startswith("test_") for name in metrics)
    kept = [result for result in results if result is not None]
    if not evaluated:
        kept = [result for result in kept if result.source != "central"]

    if not kept:
        return {}
    return {"classification": msgspec.to_builtins(kept)}


def read_results(status: Mapping[str, Any]) -> list[Classification]:
    """Return the results in a run's status; nothing if they are missing or malformed."""
    try:
        return msgspec.convert(status.get("classification", []), list[Classification])
    except (msgspec.ValidationError, UnicodeEncodeError):
        return []
