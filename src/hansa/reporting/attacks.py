"""The report's statement on a simulation's poisoning attacks: what they knew, and whether they did any harm."""

from __future__ import annotations

from markupsafe import Markup

from hansa.artifacts.saved_run import SavedRun
from hansa.presentation.html_blocks import EMPTY, paragraph


def render_attacks(run: SavedRun) -> Markup:
    """Render the warnings about the run's attacks, and then the notes on them; empty if it had no attacks."""
    if not run.table("settings").get("attacks"):
        return EMPTY

    effect = run.table("attack_effect")
    if not effect:
        return paragraph("This run has poisoning attacks. It has not checked whether they harm the plain mean.")

    warnings = [paragraph(f"Warning: {warning}.") for warning in _get_sentences(effect.get("warnings"))]
    notes = [paragraph(_punctuate(note)) for note in _get_sentences(effect.get("notes"))]
    return EMPTY.join([*warnings, *notes])


def _get_sentences(stored: object) -> list[str]:
    """Return the texts of a stored list. A damaged status file may hold anything else."""
    if not isinstance(stored, list | tuple):
        return []
    return [str(sentence) for sentence in stored]


def _punctuate(note: str) -> str:
    return f"{note[:1].upper()}{note[1:]}."
