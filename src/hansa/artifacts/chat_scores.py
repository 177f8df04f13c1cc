"""The scores of language models' answers, in words and in a run's ``status.json``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from hansa.core.chat_scores import ChatComparison, Completions, Memorization
from hansa.core.escaping import printable
from hansa.core.plurals import format_count

COLUMNS: Final = ("exact match", "token overlap", "answers that stop")
_STATUS_KEY: Final = "chat_scores"


def store_chat_scores(comparison: ChatComparison) -> dict[str, Any]:
    """Return the entry of a run's status."""
    return {_STATUS_KEY: msgspec.to_builtins(comparison)}


def read_chat_scores(status: Mapping[str, Any]) -> ChatComparison | None:
    """Return the scores in a run's status; None if it has no valid ones."""
    try:
        return msgspec.convert(status.get(_STATUS_KEY), ChatComparison)
    except msgspec.ValidationError:
        return None


def state_scope(comparison: ChatComparison) -> str:
    """Return the heading that says which chats were scored."""
    chats = format_count(comparison.available, "held-out chat" if comparison.is_held_out else "chat")
    if comparison.chats < comparison.available:
        return f"Answers to {comparison.chats:,} of {chats}"
    return f"Answers to {chats}"


def tabulate_scores(comparison: ChatComparison) -> list[tuple[str, ...]]:
    """Return each model's name, followed by its values of :data:`COLUMNS`."""
    return [
        (printable(name, 100), f"{scores.exact_match:.1%}", f"{scores.token_overlap:.1%}", f"{scores.stop_rate:.1%}")
        for name, scores in comparison.models.items()
    ]


def describe_chat_scores(comparison: ChatComparison, *, is_local: bool = False) -> list[str]:
    """Return the lines of a comparison in the terminal. ``is_local`` says that it stays at the site."""
    notes = [printable(note, 1000) for note in comparison.notes]
    if not comparison.models:
        return notes

    rows = [("", *COLUMNS), *tabulate_scores(comparison)]
    name_width = max(len(row[0]) for row in rows)

    lines = [f"{state_scope(comparison)}{' (shown only here)' if is_local else ''}:"]
    for name, *values in rows:
        cells = [value.rjust(len(column)) for value, column in zip(values, COLUMNS, strict=True)]
        lines.append(f"  {name.ljust(name_width)}  {'  '.join(cells)}")
    return lines + [f"  {note}" for note in notes]


def state_memorization(memorization: Memorization) -> list[str]:
    """Return the counts and what they mean, as sentences without a full stop. They quote no data."""
    training = memorization.training
    if not training.total:
        return [
            f"Memorization: every training answer belongs to more than {memorization.max_persons} people, so none was tried"
        ]

    counts = (
        f"Memorization: given their first words, the adapter completes {_format_completions(training, 'training')},"
        f" against {_format_completions(memorization.held_out, 'held-out')}"
    )
    method = (
        f"These are the distinct answers of at most {memorization.max_persons} people, and one that the base completes too"
        " is not counted as completed"
    )
    if not training.completed:
        return [counts, method, "Other prompts may still extract an answer; only differential privacy bounds that"]
    return [counts, method, "Whoever has the adapter can get these answers from it in the same way"]


def _format_completions(counts: Completions, side: str) -> str:
    text = f"{counts.completed:,} of {format_count(counts.tried, f'{side} answer')}"
    return f"{text} (the most repeated of {counts.total:,})" if counts.tried < counts.total else text


def describe_memorization(memorization: Memorization) -> list[str]:
    """Return the lines for the terminal of the data's owner, with the first of the completed answers."""
    counts, *explanations = state_memorization(memorization)
    lines = [counts]
    for answer in memorization.examples:
        copies = f"{format_count(answer.chats, 'chat')} of {format_count(answer.persons, 'person', 'people')}"
        start = f'"{printable(answer.start, 100)}"' if answer.start else "the prompt alone"
        lines.append(f'  {printable(answer.location, 400)} ({copies}): {start} gives "{printable(answer.text, 300)}"')
    return lines + [f"  {sentence}" for sentence in explanations]
