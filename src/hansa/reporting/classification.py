"""The report's ROC curves and confusion matrix, or the reason why a classifier has none."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from hansa.artifacts.classification import Classification, read_results
from hansa.artifacts.saved_run import SavedRun
from hansa.reporting import facts, svg_charts
from hansa.reporting.headline import strip_split
from hansa.reporting.html import paragraph
from hansa.reporting.lineage import read_signature
from hansa.reporting.svg_charts import Series, number
from hansa.reporting.svg_plots import draw_heatmap, draw_probabilities

ROC_AXES: Final = ("false positive rate", "true positive rate")
_CLASSIFIER_METRICS: Final = frozenset(
    {"accuracy", "balanced_accuracy", "precision", "recall", "f1", "roc_auc", "auc", "pooled_roc_auc", "log_loss"}
)


def select_result(run: SavedRun) -> Classification | None:
    """Return the result to draw, preferring the central test set."""
    return next((result for result in read_results(run.status) if result.confusion), None)


def draw_classification(run: SavedRun) -> list[str]:
    """Return the ROC chart and the confusion matrix, each with its caption; nothing if the run has no counts."""
    result = select_result(run)
    if result is None:
        return []

    signature = read_signature(run)
    k = len(result.confusion)
    known = [] if signature is None else [str(name) for name in signature.classes]
    classes = known if len(known) == k else [f"class {label}" for label in range(k)]
    where = "the central test set" if result.source == "central" else "the parties' test sets, pooled"
    if result.source == "central" and facts.get_kind(run).layout == "vertical":
        where = "the guest's test rows"

    model = "final model" if result.round in (None, facts.count_rounds(run)) else f"model of round {result.round}"
    total = number(sum(map(sum, result.confusion)))
    matrix = draw_heatmap(
        title="Confusion matrix",
        rows=classes,
        columns=classes,
        cells=result.confusion,
        format_value=number,
        axes=("true", "predicted"),
    )
    caption = f"The {model} on {total} examples of {where}."

    return [_draw_roc(result, classes), matrix + paragraph(f"{caption} {_describe_rates(result, classes)}", "faint")]


def _draw_roc(result: Classification, classes: Sequence[str]) -> str:
    if not result.curves:
        return paragraph("There is no ROC curve, because all test examples have the same class.", "faint")

    worst = sorted(result.curves, key=lambda curve: curve.auc)[: svg_charts.STYLES]
    series = [
        Series(f"{classes[curve.label]}: AUC {curve.auc:.3f}", list(zip(curve.fpr, curve.tpr, strict=True)))
        for curve in result.curves
        if curve in worst
    ]
    notes = [f"The {len(worst)} classes with the lowest AUC are shown."] * (len(worst) < len(result.curves))
    error = max(curve.error for curve in result.curves)
    if error:
        notes.append(f"The scores are binned, which changes an AUC by at most {error:.2g}.")

    title = "ROC curve" if len(classes) == 2 else "ROC curves, one class against the rest"
    return draw_probabilities(title, series, ROC_AXES, diagonal=True) + paragraph(" ".join(notes), "faint")


def _describe_rates(result: Classification, classes: Sequence[str]) -> str:
    if len(classes) != 2 or not all(map(sum, result.confusion)):
        return ""
    (tn, fp), (fn, tp) = result.confusion
    return f"For {classes[1]}: sensitivity {tp / (tp + fn):.1%}, specificity {tn / (tn + fp):.1%}."


def explain_absence(run: SavedRun) -> str:
    """Return why a classifier has no ROC curve and confusion matrix; empty if it has them, or is no classifier."""
    metrics = run.metrics
    kind = facts.get_kind(run)
    statement = run.statement
    if select_result(run) is not None or not _CLASSIFIER_METRICS & set(map(strip_split, metrics)):
        return ""

    central = any(name.startswith("test_") for name in metrics)
    obstacle = next((result.obstacle for result in read_results(run.status) if result.obstacle), "")
    if obstacle:
        reason = obstacle
    elif kind.layout == "vertical":
        reason = "the guest keeps the labels and scores of its test rows, and reports only their metrics"
    elif central and facts.get_status(run) not in facts.ENDED:
        return "The ROC curve and the confusion matrix are computed when the run completes."
    elif central and facts.get_status(run) != "completed":
        reason = "they are computed from the final model, and the run did not complete"
    elif central:
        reason = "the run did not record the scores of the central test set, or they stay on the server's node"
    elif statement is not None and statement.dp:
        reason = "under differential privacy no counts leave the parties; give the server a test set"
    else:
        reason = (
            'the parties report only their metrics. Add "pooled_roc_auc" to the learner\'s metrics to have them send'
            " score histograms" + ", or give the server a test set" * (kind.layout == "horizontal")
        )

    return f"There is no ROC curve or confusion matrix: {reason}."
