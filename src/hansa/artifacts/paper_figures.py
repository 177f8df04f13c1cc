"""The figures that a paper states of a prediction model, as one table for all rows and their subgroups."""

from __future__ import annotations

from typing import Final

from hansa.artifacts.metric_text import format_metric, get_label
from hansa.core.assessment import Assessment, Coefficient
from hansa.core.escaping import printable

_ABSENT: Final = "–"


def tabulate_figures(assessment: Assessment) -> tuple[list[str], list[list[str]]]:
    """Return the table's head, and a row for all people and for each subgroup. A column without any figure is left out."""
    named = [("All", assessment)]
    named += [(_name_subgroup(assessment.by, group.name), group.assessment) for group in assessment.subgroups]
    cells = [_format_figures(result) for _, result in named]

    head = [label for label in cells[0] if any(row[label] for row in cells)]
    rows = [[name, *(row[label] or _ABSENT for label in head)] for (name, _), row in zip(named, cells, strict=True)]
    return ["group", *head], rows


def list_subgroup_caveats(assessment: Assessment) -> list[str]:
    """Return a line for each subgroup that has caveats."""
    return [
        f"{_name_subgroup(assessment.by, group.name)}: {printable('; '.join(group.assessment.caveats), 400)}"
        for group in assessment.subgroups
        if group.assessment.caveats
    ]


def describe_subgroups(assessment: Assessment) -> list[str]:
    """Return the table and its caveats as lines for a terminal; none if the assessment has no subgroups."""
    if not assessment.subgroups:
        return []

    head, rows = tabulate_figures(assessment)
    lines = []
    for name, *cells in rows:
        figures = [f"{label} {cell}" for label, cell in zip(head[1:], cells, strict=True) if cell != _ABSENT]
        lines.append(f"{name}: {', '.join(figures)}")
    return [*lines, *list_subgroup_caveats(assessment)]


def _name_subgroup(column: str, name: str) -> str:
    return f"{printable(column, 60)} = {printable(name, 80)}"


def _format_figures(assessment: Assessment) -> dict[str, str]:
    """Return each figure by its label; it is empty if the assessment lacks it."""
    risks = assessment.risks
    rmse = assessment.metrics.get("rmse")
    return {
        "people": f"{assessment.people:,}" if assessment.people else "",
        "events": "" if assessment.events is None else f"{assessment.events:,}",
        get_label(assessment.headline): _format_score(assessment.metrics.get(assessment.headline), assessment.interval),
        "C-index": _format_score(assessment.metrics.get("c_index"), assessment.c_index_interval),
        "RMSE": "" if rmse is None else format_metric("rmse", rmse),
        "calibration slope": _format_coefficient(risks.slope if risks else None),
        "calibration intercept": _format_coefficient(risks.intercept if risks else None),
        "Brier score": f"{risks.brier:.3g}" if risks else "",
    }


def _format_score(value: float | None, interval: tuple[float, float] | None) -> str:
    if value is None:
        return ""
    if interval is None:
        return f"{value:.3f}"

    low, high = interval
    return f"{value:.3f} ({low:.3f} to {high:.3f})"


def _format_coefficient(coefficient: Coefficient | None) -> str:
    if coefficient is None:
        return ""
    if coefficient.interval is None:
        return f"{coefficient.value:z.2f}"

    low, high = coefficient.interval
    return f"{coefficient.value:z.2f} ({low:z.2f} to {high:z.2f})"
