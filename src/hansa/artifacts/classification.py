"""The results of a run's final model for its status: the assessments, and the older entry ``classification``.

They come from the parties' last report and from the central test set, which is scored on the machine that holds it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

import msgspec
import numpy as np
from msgspec.structs import replace

from hansa.artifacts.assessments import store_assessments
from hansa.core.assessment import Assessment, Curve
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import SupportsOutputScale, SupportsPredict
from hansa.core.metric_names import get_split, has_split
from hansa.core.params import Params
from hansa.core.patterns.progress import PooledProgress, list_assessments
from hansa.core.protocol import Progress
from hansa.learners.evaluation.pooled_roc import split_counts
from hansa.learners.evaluation.score_grid import list_tasks
from hansa.learners.evaluation.score_tables import build_curve
from hansa.learners.evaluation.score_totals import MAX_TABULATED_CLASSES


class Classification(msgspec.Struct, frozen=True, omit_defaults=True):
    """A model's results on one test set.

    Args:
        source: the central test set, or the union of the parties' test sets.
        confusion: the (weighted) number of examples, by true class and then by predicted class.
        curves: one for two classes; else one for each class that has examples.
        round: the round after which the model was evaluated; None for the final model.
        obstacle: why the rest is empty, as a clause.
        assessment: the record that the rest was taken from, on its way from the server to the status.
    """

    source: Literal["central", "parties"]
    confusion: list[list[float]] = []
    curves: list[Curve] = []
    round: int | None = None
    obstacle: str = ""
    assessment: Assessment | None = None

    def __post_init__(self) -> None:
        class_count = len(self.confusion)
        is_square = all(len(row) == class_count for row in self.confusion)
        curves_fit = all(len(curve.fpr) == len(curve.tpr) and 0 <= curve.label < class_count for curve in self.curves)
        if not (is_square and curves_fit):
            raise ValueError("the confusion matrix and the curves do not fit together")


def measure_central(learner: Any, params: Params, test: Examples) -> Classification | None:
    """Assess a model on a central test set; return None if there is none, or its targets have no such assessment."""
    if not len(test):
        return None
    if isinstance(test, LocalData):
        return Classification("central", obstacle="only the learner's own code reads the central test set")

    # Reading a run's status needs neither.
    from hansa.learners.evaluation.assessing import assess_scores
    from hansa.learners.evaluation.model_scores import predict_scores

    scored = None
    obstacle = f"{type(learner).__name__} does not expose the model's class scores"
    if isinstance(learner, SupportsPredict) and isinstance(learner, SupportsOutputScale):
        try:
            scored = predict_scores(learner, params, test)
            obstacle = "the model's outputs are not finite, or do not fit the classes"
        except Exception as error:
            # A user's model may raise anything, and the trained model must not be lost for a plot.
            obstacle = f"predicting the central test set raised {type(error).__name__}"

    if scored is None:
        has_classes = test.labelled and test.y.ndim == 1 and test.y.dtype.kind in "iub"
        return Classification("central", obstacle=obstacle) if has_classes else None

    layout, scores = scored
    assessment = assess_scores(layout, test, scores, "central")
    return replace(_to_classification(assessment) or Classification("central"), assessment=assessment)


def _to_classification(assessment: Assessment) -> Classification | None:
    """Return a classifier's curves and matrix. As in earlier releases, a matrix with a withheld cell is all zeros."""
    n_classes = len(assessment.class_shares)
    if not n_classes or assessment.source not in ("central", "parties"):
        return None

    source: Literal["central", "parties"] = "central" if assessment.source == "central" else "parties"
    if n_classes > MAX_TABULATED_CLASSES:
        return Classification(source, obstacle=f"the model has more than {MAX_TABULATED_CLASSES} classes")

    confusion = np.array(assessment.confusion, np.float64)
    if not confusion.size or np.isnan(confusion).any():
        confusion = np.zeros((n_classes, n_classes))
    return Classification(source, confusion.tolist(), assessment.curves, assessment.round)


def read_pooled(progress: PooledProgress) -> Classification | None:
    """Return the results in the counts of ``pooled_roc_auc``; None if a report has no valid ones."""
    parts = split_counts(np.array(progress.counts))
    if parts is None:
        return None

    confusion, histograms = parts
    tasks = zip(list_tasks(len(confusion)), histograms, strict=True)
    curves = [build_curve(label, counts) for label, counts in tasks if counts.any(axis=1).all()]
    return Classification("parties", confusion.tolist(), curves, progress.round)


def select_results(
    metrics: Mapping[str, float], central: Classification | None, report: Progress | None, stopping_metric: str
) -> dict[str, Any]:
    """Return the status entries for a run's results; empty if there are none.

    Args:
        metrics: the last round's metrics. The central test set counts only if that round evaluated it.
        central: the result of :func:`measure_central`.
        report: the last report with assessments or pooled counts.
        stopping_metric: the metric that could end the run early, if any.
    """
    assessments = [] if report is None else list_assessments(report)
    results: list[Classification | None] = []
    if central is not None and has_split(metrics, "test"):
        if central.assessment is None:
            results.append(central)
        else:
            chose_round = get_split(stopping_metric) == "test"
            assessments.insert(0, replace(central.assessment, chose_stopping_round=chose_round))

    results += map(_to_classification, assessments)
    if isinstance(report, PooledProgress):
        results.append(read_pooled(report))

    entries = store_assessments(assessments)
    if any(results):
        entries["classification"] = msgspec.to_builtins([result for result in results if result is not None])
    return entries


def read_results(status: Mapping[str, Any]) -> list[Classification]:
    """Return the results in a run's status; nothing if they are missing or malformed."""
    try:
        return msgspec.convert(status.get("classification", []), list[Classification])
    except (msgspec.ValidationError, UnicodeEncodeError):
        return []
