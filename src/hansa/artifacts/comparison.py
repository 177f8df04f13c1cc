"""The comparison with training alone, in words."""

from __future__ import annotations

from typing import Final

from hansa.artifacts.assessment_text import describe_rows, format_interval
from hansa.artifacts.chat_scores import describe_chat_scores, describe_memorization
from hansa.artifacts.metric_text import format_metric, get_label
from hansa.core.assessment import Assessment, Comparison, OwnComparison
from hansa.core.escaping import printable

_VERDICTS: Final = {
    "better": "The federated model is better than training alone",
    "worse": "The federated model is worse than training alone",
    "unclear": "These rows are too few to tell whether the federated model is better than training alone",
}


def state_verdict(comparison: Comparison) -> str:
    """Return the verdict as a sentence without a full stop."""
    if comparison.gain is None:
        return "These rows cannot tell whether the federated model is better than training alone"
    return _VERDICTS[comparison.verdict]


def tabulate_comparison(comparison: Comparison) -> list[tuple[str, str, str]]:
    """Return the label, the value and the interval, if any, of the two models' scores and of their difference."""
    rows = [
        ("federated model", *_format_score(comparison.federated)),
        ("trained alone", *_format_score(comparison.alone)),
    ]
    if comparison.gain is None:
        return rows

    interval = ""
    if comparison.interval is not None:
        low, high = comparison.interval
        interval = f"95% CI {low:+.3f} to {high:+.3f}"
    return [*rows, ("difference", f"{comparison.gain:+.4f}", interval)]


def list_notes(comparison: Comparison) -> list[str]:
    """Return the notes as sentences without a full stop."""
    return [printable(note[:1].upper() + note[1:], 400) for note in comparison.notes]


def explain_absence(own: OwnComparison) -> str:
    """Return why an owner has no comparison, as a sentence without a full stop; empty if none was due."""
    if own.state == "running":
        return (
            "This node is still training a model alone, for comparison; fetch the run again later, or open its console"
        )
    return f"No comparison with training alone: {printable(own.reason, 1000)}" if own.reason else ""


def describe_own_comparison(own: OwnComparison) -> list[str]:
    """Return the lines that show an owner their comparison in the terminal."""
    if own.chats is not None and own.memorization is not None:
        return [*describe_chat_scores(own.chats, is_local=True), *describe_memorization(own.memorization)]
    if own.result is None:
        return explain_absence(own).splitlines()
    return describe_comparison(own.result)


def describe_comparison(comparison: Comparison) -> list[str]:
    """Return the lines of a comparison in the terminal."""
    scope = " (shown only here)" if comparison.federated.source == "site" else ""
    if comparison.federated.within_sites is not None:
        scope = ", within sites"

    lines = [f"On {describe_rows(comparison.federated)}{scope}:"]
    for label, value, interval in tabulate_comparison(comparison):
        lines.append(f"  {label:16} {value:>10}  {interval}".rstrip())

    return lines + [f"  {sentence}" for sentence in (state_verdict(comparison), *list_notes(comparison))]


def _format_score(assessment: Assessment) -> tuple[str, str]:
    """Return the headline and its interval, or for rows with one class or value a metric that they do define."""
    within = assessment.within_sites
    if within is not None:
        figure = f"{get_label(assessment.headline)} {format_metric(assessment.headline, within.value)}"
        return figure, f"95% CI {format_interval(within.interval)}"

    interval = "" if assessment.interval is None else f"95% CI {format_interval(assessment.interval)}"
    for metric in (assessment.headline, "accuracy", "mae"):
        if metric in assessment.metrics:
            return f"{get_label(metric)} {format_metric(metric, assessment.metrics[metric])}", interval
    return "no score", ""
