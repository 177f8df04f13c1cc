"""The report's first screen for a model that has an assessment, and the section on using that model."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from markupsafe import Markup

from hansa.artifacts.assessment_text import format_headline, list_remarks, name_outcomes, state_headline
from hansa.artifacts.paper_figures import list_subgroup_caveats, tabulate_figures
from hansa.artifacts.saved_run import SavedRun
from hansa.core.assessment import Assessment
from hansa.presentation import svg_charts
from hansa.presentation.html_blocks import EMPTY, captioned, chart_grid, paragraph, table
from hansa.presentation.templating import render_macro
from hansa.reporting import classification, facts, quality
from hansa.reporting.importance import render_importance

_SCALES: Final = {
    "roc_auc": "The AUC says how well the model ranks the rows: 0.5 is guessing, and 1 is perfect.",
    "r2": "R² is the share of the outcome's variance that the model explains: 0 is always predicting the mean, and 1 is perfect.",
}


def render_headline(run: SavedRun, assessments: Sequence[Assessment]) -> Markup:
    """Render the first assessment's headline, how to read it and its remarks, and then the figures on any other rows."""
    first, *others = assessments
    figure = format_headline(first)
    html = render_macro("report/parts.html", "headline", figure, state_headline(first).removeprefix(figure))
    html += paragraph(" ".join(explain_headline(run, first)), "faint")

    lines = list_remarks(first, quality.read_classes(run))
    lines += [line for other in others for line in quality.describe_further(other, first)]
    if run.records:
        lines += quality.state_penalty(run.records[-1])
    if run.records and quality.has_short_summary(run):
        lines += quality.state_unassessed(run.records[-1], assessments)
    return html + EMPTY.join(paragraph(f"{line}.") for line in lines) + _render_figures(run, first)


def _render_figures(run: SavedRun, assessment: Assessment) -> Markup:
    """Render the table that a paper prints. An assessment that was derived from a confusion matrix, or has DP noise, lacks its figures."""
    if not assessment.people:
        return EMPTY

    notes = ["Brackets hold 95% confidence intervals."]
    if assessment.events is not None:
        event = name_outcomes(assessment, quality.read_classes(run))[1]
        notes.append(f"Events are the people with {event!r}.")
    if assessment.risks is not None:
        notes.append(
            "A slope below 1 means that the risks are too extreme, and an intercept below 0 that they are too high. The Brier"
            " score is their mean squared error."
        )
    notes += [f"{line}." for line in list_subgroup_caveats(assessment)]

    # A narrow cell may break before its interval, but not within it.
    head, rows = tabulate_figures(assessment)
    rows = [[name, *(cell.replace(" to ", "\u00a0to\u00a0") for cell in cells)] for name, *cells in rows]
    return table(head, rows) + paragraph(" ".join(notes), "faint")


def render_subgroup_curves(assessments: Sequence[Assessment]) -> Markup:
    """Render the decision curve of each subgroup that has one."""
    charts = [
        classification.draw_decision_curve(group.assessment, f"{assessment.by} = {group.name}")
        for assessment in assessments
        for group in assessment.subgroups
    ]
    return chart_grid(filter(None, charts)) if any(charts) else EMPTY


def explain_headline(run: SavedRun, assessment: Assessment) -> list[str]:
    """Return the sentences that let a reader without statistical training judge the headline."""
    if assessment.headline not in assessment.metrics.keys() & _SCALES.keys():
        return []

    sentences = [_SCALES[assessment.headline]]
    if len(assessment.class_shares) > 2:
        sentences.append("It is the mean over the classes, each against the rest.")
    if assessment.horizon is not None:
        sentences.append(
            "It concerns the event by the horizon. The C-index is the share of pairs of people at one site in which the"
            " earlier event has the higher risk."
        )
    if assessment.by_label:
        sentences.append("It is the mean over the targets, and its interval errs on the wide side.")
    if assessment.interval is not None:
        sentences.append("The confidence interval (CI) is for new rows of the same kind.")
    if assessment.interval is not None and assessment.headline == "r2":
        sentences.append("It is too narrow for a skewed outcome, such as costs, where a few large values decide R².")
    if assessment.within_sites is not None:
        sentences.append(
            "The overall figure also rewards telling the sites apart. That within sites compares only people of one site."
        )
    if assessment.chose_stopping_round:
        sentences.append("These rows also decided when to stop training, which can flatter the model a little.")
    sentences += [f"{warning}." for warning in quality.warn_of_changed_data(run)]

    is_final = facts.get_status(run) == "completed" and assessment.round == facts.count_rounds(run)
    if assessment.round is not None and not is_final:
        sentences.append(f"The figures describe the model of round {assessment.round:,}.")
    return sentences


def draw_curves(run: SavedRun, assessment: Assessment) -> list[Markup]:
    """Return a classifier's ROC, calibration and decision curves, or a regression's error beside that of a constant."""
    classes = name_outcomes(assessment, quality.read_classes(run))
    charts = [
        classification.draw_roc(assessment, classes),
        classification.draw_calibration(assessment, classes),
        classification.draw_decision_curve(assessment),
        _draw_errors(assessment),
    ]
    return [chart for chart in charts if chart]


def _draw_errors(assessment: Assessment) -> Markup:
    if "rmse" not in assessment.metrics or "rmse" not in assessment.constant:
        return EMPTY

    errors = {"Always predicting the mean": assessment.constant["rmse"], "This model": assessment.metrics["rmse"]}
    chart = svg_charts.contrast("Typical error (RMSE), lower is better", errors, "This model", svg_charts.number)

    caption = "Errors are in the outcome's unit, and large ones weigh most."
    if "mae" in assessment.metrics:
        caption += f" On average, a prediction is off by {svg_charts.number(assessment.metrics['mae'])} (MAE)."
    return captioned(chart, caption)


def render_predictions(run: SavedRun, assessments: Sequence[Assessment]) -> Markup:
    """Render the thresholds, the important columns and the confusion matrix, as far as the run has them."""
    cells = [render_importance(run)]
    if assessments:
        first = assessments[0]
        classes = name_outcomes(first, quality.read_classes(run))
        cells = [
            classification.render_thresholds(first, classes, is_vertical=facts.get_kind(run).layout == "vertical"),
            *cells,
            classification.draw_confusion(first, classes),
        ]
    return chart_grid(cell for cell in cells if cell)
