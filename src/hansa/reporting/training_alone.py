"""The comparison with training alone on one set of rows, for the report and the console."""

from __future__ import annotations

from markupsafe import Markup

from hansa.artifacts.assessment_text import describe_rows
from hansa.artifacts.comparison import explain_absence, list_notes, state_verdict, tabulate_comparison
from hansa.core.assessment import Comparison, OwnComparison
from hansa.presentation.html_blocks import figures, paragraph
from hansa.presentation.templating import render_macro
from hansa.reporting.chat_scores import render_chat_scores, render_memorization

_LOCAL = "This comparison is local: it was made here and sent to nobody."


def render_overall(comparison: Comparison) -> Markup:
    """Render a simulation's comparison on the rows of all sites, or of a vertical run's guest."""
    scope = f"On {describe_rows(comparison.federated)}"
    if comparison.federated.within_sites is not None:
        scope += ", within sites"
    if comparison.federated.source != "guest":
        scope += "; alone, each site scores its rows with its own model"
    return _render_comparison(comparison, f"{scope}.")


def render_own(own: OwnComparison) -> Markup:
    """Render an owner's comparison, or why there is none."""
    if own.chats is not None and own.memorization is not None:
        return render_chat_scores(own.chats) + render_memorization(own.memorization) + paragraph(_LOCAL, "faint")
    if own.result is None:
        return paragraph(f"{explain_absence(own)}.")

    scope = f"On {describe_rows(own.result.federated)}. {_LOCAL}"
    return _render_comparison(own.result, scope)


def _render_comparison(comparison: Comparison, scope: str) -> Markup:
    verdict = render_macro("report/parts.html", "verdict", state_verdict(comparison), scope)
    tiles = [(label.capitalize(), value, interval) for label, value, interval in tabulate_comparison(comparison)]
    notes = " ".join(f"{note}." for note in list_notes(comparison))
    return verdict + figures(tiles) + paragraph(notes, "faint")
