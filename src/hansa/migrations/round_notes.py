"""The notes of releases up to 0.7.0, which joined them with semicolons and recognized them by their words.

The text here is frozen, and must not follow today's notes.
"""

from __future__ import annotations

import re
from typing import Final

from hansa.core.codes import Code
from hansa.core.round_notes import (
    MERGED_BINS,
    PARSE_NOTES,
    CodedText,
    LayersInEvaluationMode,
    RoundNote,
    RoundSkipped,
    TreesChanged,
    make_note,
)

_NEXT_NOTE: Final = re.compile(r"; (?=[^:;]{1,64}: )")
_MERGED_BINS: Final = re.compile(r"min_rows: bins of fewer than \d+ rows were merged in \d+ of the columns")
_MODEL_STAYS: Final = "the model stays"


def parse_notes(joined: str) -> tuple[RoundNote, ...]:
    """Return the notes in a joined text. It is ambiguous, so a note is taken to end where something like a topic begins.

    >>> [note.text for note in parse_notes("noise: too much; raise epsilon; north: timed out")]
    ['too much; raise epsilon', 'timed out']
    """
    notes = []
    for whole in _NEXT_NOTE.split(joined) if joined else ():
        topic, separator, text = whole.partition(": ")
        if not (topic and separator):
            topic, text = "", whole
        notes.append(make_note(topic, CodedText(text, _parse_code(whole))))
    return tuple(notes)


def _parse_code(note: str) -> Code | None:
    if _MODEL_STAYS in note:
        return RoundSkipped()
    if "evaluation mode" in note:
        return LayersInEvaluationMode()
    if _MERGED_BINS.fullmatch(note):
        return TreesChanged((MERGED_BINS,))

    # The digits are dropped, so that "2 of the parties merged ..." and "3 of the parties merged ..." get the same code.
    if note.startswith("min_rows: "):
        return TreesChanged((re.sub(r"\d+", "", note),))
    return None


PARSE_NOTES.provide(parse_notes)
