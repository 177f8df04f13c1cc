"""The report's ROC curves and confusion matrix, or the reason why a classifier has none."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from markupsafe import Markup

from hansa.artifacts.classification import Classification, read_results
from hansa.artifacts.saved_run import SavedRun
from hansa.learners.metrics import of_classes
from hansa.presentation import svg_charts
from hansa.presentation.html_blocks import captioned, paragraph
from hansa.presentation.svg_charts import Series, number
from hansa.presentation.svg_plots import draw_heatmap, draw_probabilities
from hansa.reporting import facts
from hansa.reporting.headline import strip_split
from hansa.reporting.lineage import read_signature

ROC_AXES: Final = ("false positive rate", "true positive rate")


def select_result(run: SavedRun) -> Classification | None:
    """Return the result to draw, preferring the central test set."""
    return next((result for result in read_results(run.status) if result.confusion), None)


def draw_classification(run: SavedRun) -> list[Markup]:
    """Return the ROC chart and the confusion matrix, each with its caption; nothing if the run has no counts."""
    result = select_result(run)
    if result is None:
        return []

    classes = _name_classes(run, len(result.confusion))
    if not any(map(any, result.confusion)):
        reason = "There is no confusion matrix, because a cell of a node's own would rest on too few rows."
        return [_draw_roc(result, classes), paragraph(reason, "faint")]

    matrix = draw_heatmap(
        title="Confusion matrix",
        rows=classes,
        columns=classes,
        cells=result.confusion,
        format_value=number,
        axes=("true", "predicted"),
    )
    caption = f"{_describe_evaluation(run, result)} {_describe_rates(result, classes)}"

    return [_draw_roc(result, classes), captioned(matrix, caption)]


def _name_classes(run: SavedRun, n_classes: int) -> list[str]:
    """Return the class names of the model's signature, or numbered names if it has none that fit."""
    signature = read_signature(run)
    if signature is not None and len(signature.classes) == n_classes:
        return [str(name) for name in signature.classes]
    return [f"class {label}" for label in range(n_classes)]


def _describe_evaluation(run: SavedRun, result: Classification) -> str:
    """Return which model was evaluated, and on which examples."""
    if result.source != "central":
        where = "the sites' test sets, pooled"
    elif facts.get_kind(run).layout == "vertical":
        where = "the guest's test rows"
    else:
        where = "the central test set"

    is_final = result.round in (None, facts.count_rounds(run))
    model = "final model" if is_final else f"model of round {result.round}"
    n_examples = sum(sum(row) for row in result.confusion)
    return f"The {model} on {number(n_examples)} examples of {where}."


def _draw_roc(result: Classification, classes: Sequence[str]) -> Markup:
    """Return the ROC chart with its caption. If there are more classes than line styles, it shows the worst."""
    if not result.curves:
        return paragraph("There is no ROC curve, because all test examples have the same class.", "faint")

    worst = sorted(result.curves, key=lambda curve: curve.auc)[: svg_charts.STYLES]
    series = [
        Series(f"{classes[curve.label]}: AUC {curve.auc:.3f}", list(zip(curve.fpr, curve.tpr, strict=True)))
        for curve in result.curves
        if curve in worst
    ]

    notes = []
    if len(worst) < len(result.curves):
        notes.append(f"The {len(worst)} classes with the lowest AUC are shown.")
    error = max(curve.error for curve in result.curves)
    if error:
        notes.append(f"The scores are binned, which changes an AUC by at most {error:.2g}.")

    title = "ROC curve" if len(classes) == 2 else "ROC curves, one class against the rest"
    return captioned(draw_probabilities(title, series, ROC_AXES, diagonal=True), " ".join(notes))


def _describe_rates(result: Classification, classes: Sequence[str]) -> str:
    """Return a binary classifier's sensitivity and specificity, if both classes have test examples."""
    if len(classes) != 2 or any(sum(row) == 0 for row in result.confusion):
        return ""
    (tn, fp), (fn, tp) = result.confusion
    return f"For {classes[1]}: sensitivity {tp / (tp + fn):.1%}, specificity {tn / (tn + fp):.1%}."


def explain_absence(run: SavedRun) -> str:
    """Return why a classifier has no ROC curve and confusion matrix; empty if it has them, or is no classifier."""
    is_classifier = of_classes(strip_split(name) for name in run.metrics)
    if select_result(run) is not None or not is_classifier:
        return ""

    layout = facts.get_kind(run).layout
    has_central_test_set = any(name.startswith("test_") for name in run.metrics)
    recorded_reason = next((result.obstacle for result in read_results(run.status) if result.obstacle), "")

    if recorded_reason:
        reason = recorded_reason
    elif layout == "vertical":
        reason = "the guest keeps the labels and scores of its test rows, and reports only their metrics"
    elif not has_central_test_set:
        reason = _explain_missing_party_counts(run, layout)
    elif facts.get_status(run) not in facts.ENDED:
        return "The ROC curve and the confusion matrix are computed when the run completes."
    elif facts.get_status(run) != "completed":
        reason = "they are computed from the final model, and the run did not complete"
    else:
        reason = "the run did not record the scores of the central test set, or they stay on the server's node"

    return f"There is no ROC curve or confusion matrix: {reason}."


def _explain_missing_party_counts(run: SavedRun, layout: str) -> str:
    """Return why a run without a central test set has no counts from its parties, and how to get some."""
    statement = run.statement
    if statement is not None and statement.dp:
        return "under differential privacy no counts leave the sites; give the server a test set"

    reason = (
        'the sites report only their metrics. Add "pooled_roc_auc" to the learner\'s metrics to have them send'
        " score histograms"
    )
    if layout == "horizontal":
        reason += ", or give the server a test set"
    return reason
