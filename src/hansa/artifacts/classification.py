"""Puts the test results of a run's final model, such as its ROC curves and confusion matrix, into the run's status.

The results come from two places. The server may hold a *central* test set, on which :func:`measure_central` scores the
model. The parties score it on their own test rows, and their pooled results arrive with the last progress report. When a
run ends, the simulator or the hub passes both to :func:`select_results`, which returns up to two entries for the status:

- ``assessments``: an :class:`~hansa.core.assessment.Assessment` for each set of rows. This is the full record, for a
  classifier or a regression, and reports prefer it.
- ``classification``: a :class:`Classification` for each test set, which has only a classifier's curves and confusion
  matrix, or the reason why there are none. A folder may have only this entry.
  :func:`read_results` reads it back.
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
    """A classifier's confusion matrix and ROC curves on one test set.

    Args:
        source: the central test set, or the union of the parties' test sets.
        confusion: the (weighted) number of examples, by true class and then by predicted class; zeros if a cell was withheld.
        curves: one for two classes; else one for each class that has examples.
        round: the round after which the model was evaluated; None for the final model.
        obstacle: why there is no matrix and no curve, as a clause for the report; empty if there are.
        assessment: the full record, set only by :func:`measure_central`. A deployed server sends the hub a
            ``Classification``, so this field carries the assessment there, even that of a regression.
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

    # These are imported late, because code that only reads a run's status does not need them.
    from hansa.learners.evaluation.assessing import assess_scores
    from hansa.learners.evaluation.model_scores import predict_scores

    if not (isinstance(learner, SupportsPredict) and isinstance(learner, SupportsOutputScale)):
        return _explain_missing(test, f"{type(learner).__name__} does not expose the model's class scores")

    try:
        scored = predict_scores(learner, params, test)
    except Exception as error:
        # A user's model may raise anything, and the trained model must not be lost for a plot.
        return _explain_missing(test, f"predicting the central test set raised {type(error).__name__}")

    if scored is None:
        return _explain_missing(test, "the model's outputs are not finite, or do not fit the classes")

    layout, scores = scored
    assessment = assess_scores(layout, test, scores, "central")

    classification = _to_classification(assessment)
    if classification is None:  # as for a regression, which has only the assessment
        classification = Classification("central")
    return replace(classification, assessment=assessment)


def _explain_missing(test: Examples, obstacle: str) -> Classification | None:
    """Return a result that says why there are no curves; None if the targets are not classes, so that none are expected."""
    has_classes = test.labelled and test.y.ndim == 1 and test.y.dtype.kind in "iub"
    if not has_classes:
        return None
    return Classification("central", obstacle=obstacle)


def _to_classification(assessment: Assessment) -> Classification | None:
    """Convert an assessment to the format ``classification``; None if it has no classes, or is of rows that this format cannot name."""
    n_classes = len(assessment.class_shares)
    if not n_classes or assessment.source not in ("central", "parties"):
        return None

    source: Literal["central", "parties"] = "central" if assessment.source == "central" else "parties"
    if n_classes > MAX_TABULATED_CLASSES:
        return Classification(source, obstacle=f"the model has more than {MAX_TABULATED_CLASSES} classes")

    # A cell that was withheld for privacy is None, and becomes NaN here. The format ``classification`` cannot mark a single cell, so
    # the whole matrix is then zeros.
    confusion = np.array(assessment.confusion, np.float64)
    if not confusion.size or np.isnan(confusion).any():
        confusion = np.zeros((n_classes, n_classes))

    return Classification(source, confusion=confusion.tolist(), curves=assessment.curves, round=assessment.round)


def read_pooled(progress: PooledProgress) -> Classification | None:
    """Return the parties' results from a report that has counts instead of assessments; None if they are invalid.

    The counts are those of the metric ``pooled_roc_auc``: a confusion matrix and histograms of the scores, each summed over
    the parties.
    """
    parts = split_counts(np.array(progress.counts))
    if parts is None:
        return None

    confusion, histograms = parts
    positive_classes = list_tasks(len(confusion))

    # Each one-vs-rest task has two histograms, of its negative and its positive examples. A ROC curve needs both kinds.
    curves = []
    for positive_class, histogram_pair in zip(positive_classes, histograms, strict=True):
        has_both_kinds = histogram_pair.any(axis=1).all()
        if has_both_kinds:
            curves.append(build_curve(positive_class, histogram_pair))

    return Classification("parties", confusion=confusion.tolist(), curves=curves, round=progress.round)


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
    if not has_split(metrics, "test"):
        central = None

    assessments = _collect_assessments(central, report, stopping_metric)
    classifications = _collect_classifications(central, report, assessments)

    entries = store_assessments(assessments)
    if classifications:
        entries["classification"] = msgspec.to_builtins(classifications)
    return entries


def _collect_assessments(
    central: Classification | None, report: Progress | None, stopping_metric: str
) -> list[Assessment]:
    """Return the assessment on the central test set, and then those that the parties reported."""
    assessments = []
    if central is not None and central.assessment is not None:
        # A score is optimistic if the same rows decided when to stop, so the reader must be told.
        chose_stopping_round = get_split(stopping_metric) == "test"
        assessments.append(replace(central.assessment, chose_stopping_round=chose_stopping_round))

    if report is not None:
        assessments += list_assessments(report)
    return assessments


def _collect_classifications(
    central: Classification | None, report: Progress | None, assessments: list[Assessment]
) -> list[Classification]:
    """Return the results in the format ``classification``: the assessments that convert to it, and the results that have none."""
    candidates: list[Classification | None] = []
    if central is not None and central.assessment is None:
        candidates.append(central)

    for assessment in assessments:
        candidates.append(_to_classification(assessment))

    if isinstance(report, PooledProgress):
        candidates.append(read_pooled(report))

    return [candidate for candidate in candidates if candidate is not None]


def read_results(status: Mapping[str, Any]) -> list[Classification]:
    """Return the entry ``classification`` of a run's status; nothing if it is missing or malformed."""
    try:
        return msgspec.convert(status.get("classification", []), list[Classification])
    except msgspec.ValidationError, UnicodeEncodeError:
        return []
