"""The scores of language models' answers, for the report and the console."""

from __future__ import annotations

from markupsafe import Markup

from hansa.artifacts.chat_scores import COLUMNS, state_memorization, state_scope, tabulate_scores
from hansa.core.chat_scores import ChatComparison, Memorization
from hansa.presentation.html_blocks import paragraph, table

_METHOD = (
    "Each model writes a chat's last answer by greedy decoding. The token overlap is the F1 score of its words, and an"
    " answer stops if the model ends it within about twice the reference's length."
)


def render_chat_scores(comparison: ChatComparison) -> Markup:
    """Render the table of the models' scores, with its notes."""
    notes = paragraph(" ".join(f"{note}." for note in comparison.notes))
    if not comparison.models:
        return notes

    scores = table(("model", *COLUMNS), tabulate_scores(comparison))
    return paragraph(f"{state_scope(comparison)}:", "lead") + scores + notes + paragraph(_METHOD, "faint")


def render_memorization(memorization: Memorization) -> Markup:
    """Render the counts. A page may be passed on, so it never quotes an answer."""
    sentences = state_memorization(memorization)
    if memorization.training.completed:
        sentences.append("To read them, run hansa fetch at the node")
    return paragraph(" ".join(f"{sentence}." for sentence in sentences))
