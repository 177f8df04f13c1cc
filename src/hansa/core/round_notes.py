"""The notes of a round: what a protocol tells the run's owner besides its metrics.

Their words may change in any release, so a reader decides by a note's :class:`Topic` or by its code. Reports and records
also hold the notes as one text, for display and for the programs that know only that.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final, Self, final

import msgspec

from hansa.core.codes import Code, decode_code, encode_code
from hansa.core.services import Service


@final
class Topic:
    """The topics by which a reader selects notes. They are stored, so they keep their values."""

    ALERT: Final = "alert"
    ATTRIBUTION: Final = "attribution"
    CLIPPING: Final = "clipping"
    FIT: Final = "fit"
    FROZEN_WEIGHTS: Final = "frozen weights"
    LEVERAGE: Final = "leverage"
    METRICS: Final = "metrics"
    MIN_ROWS: Final = "min_rows"
    MODEL_STATE: Final = "model state"
    NOISE: Final = "noise"
    PER_SITE_OUTPUT: Final = "per_site_output"
    PRIVACY: Final = "privacy"
    ROUNDING: Final = "rounding"
    SCRIPTS: Final = "scripts"


class RoundSkipped(Code, frozen=True, tag="round-skipped"):
    """The round did not train the model."""


class LayersInEvaluationMode(Code, frozen=True, tag="layers-in-evaluation-mode"):
    """The model is built with layers in evaluation mode."""


class TreesChanged(Code, frozen=True, tag="trees-changed"):
    """The nodes' output checkers changed the round's trees.

    Args:
        changes: the kinds of change: "merged-bins", "altered-sums", "pruned-leaves" or "discarded-tree".
    """

    changes: tuple[str, ...]


MERGED_BINS: Final = "merged-bins"
NOTE_CODES: Final[tuple[type[Code], ...]] = (RoundSkipped, LayersInEvaluationMode, TreesChanged)
"""The codes that a note may have. They render no sentence, because several notes share one code."""


class RoundNote(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One note on a round.

    Args:
        topic: its subject or a party's name; empty if it has none.
        text: its words, without the topic.
        detail: its code as JSON; empty if it has none.
    """

    topic: str
    text: str
    detail: str = ""

    @property
    def code(self) -> Code | None:
        """Its code; None if it has none that this release knows."""
        return decode_code(self.detail.encode(errors="replace"), NOTE_CODES)

    def __str__(self) -> str:
        return f"{self.topic}: {self.text}" if self.topic else self.text


@final
class CodedText(str):
    """A note's text with its code. It is a string because learners, stages and protocols hand over their notes as such."""

    code: Code | None

    def __new__(cls, text: str, code: Code | None = None) -> Self:
        """Return the text with a code, which a string that is derived from it does not have."""
        coded = super().__new__(cls, text)
        coded.code = code
        return coded


def make_note(topic: str, text: str) -> RoundNote:
    """Return a note, which has a code if ``text`` is a :class:`CodedText`."""
    code = text.code if isinstance(text, CodedText) else None
    return RoundNote(str(topic), str(text), encode_code(code).decode())


def make_notes(texts: Mapping[str, str]) -> tuple[RoundNote, ...]:
    """Return a note for each topic."""
    return tuple(make_note(topic, text) for topic, text in texts.items())


def join_notes(notes: Iterable[RoundNote]) -> str:
    """Return notes as one text, for display.

    >>> join_notes(make_notes({"noise": "too much; raise epsilon", "north": "timed out"}))
    'noise: too much; raise epsilon; north: timed out'
    """
    return "; ".join(map(str, notes))


def quote_notes(notes: Sequence[RoundNote], known_topics: Collection[str]) -> str:
    """Join notes for a sentence that already names the first one's topic, if that is one of ``known_topics``."""
    if notes and notes[0].topic in known_topics:
        return join_notes([RoundNote("", notes[0].text), *notes[1:]])
    return join_notes(notes)


PARSE_NOTES: Final[Service[Callable[[str], tuple[RoundNote, ...]]]] = Service("hansa.migrations.round_notes")
"""Recovers notes from their joined text."""


def resolve_notes(text: str, notes: Sequence[RoundNote]) -> tuple[RoundNote, ...]:
    """Return the notes of a report or a record that has this joined text and these records.

    The two differ if its writer knew only the text. The text then decides.
    """
    if join_notes(notes) == text:
        return tuple(notes)
    return PARSE_NOTES.load()(text)
