"""Recognizes a run in which no round trained the model, so that both runtimes can fail it.

A protocol may tolerate a round without enough updates. If every round is like that, its server returns the initial
model. The verdict follows from the rounds' reports, because a runtime keeps those of all attempts of a resumed run.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, Protocol

from hansa.core.patterns.progress import read_notes
from hansa.core.protocol import Progress
from hansa.core.round_notes import RoundNote, RoundSkipped, quote_notes
from hansa.errors import QuorumNotReached

MISSED_QUORUM: Final = "quorum"
"""The topic of the note of a round that missed its quorum."""
MODEL_STAYS: Final = "the model stays"
"""The topic of the note of a round that a driver's coordinator skipped."""
UNTRAINED: Final = "no round had enough updates, so the model is untrained"
"""Begins the cause of such a run's failure."""

_MAX_NOTE_CHARS: Final = 500


class RoundReport(Protocol):
    """A stored round, as far as it is needed here."""

    @property
    def round(self) -> int:
        """The round's number; 0 before the first round."""

    @property
    def metrics(self) -> Mapping[str, float]:
        """The round's metrics and counters."""

    @property
    def notes(self) -> Sequence[RoundNote]:
        """The round's notes."""


def explain_untrained(reports: Iterable[Progress | RoundReport], server: str = "") -> QuorumNotReached | None:
    """Return the error for a run that had rounds and skipped them all; None for any other run.

    The reports are read only up to the first round that counted.
    """
    last = None
    for report in reports:
        if report.round == 0:
            continue
        if not _is_skipped(report):
            return None
        last = report

    if last is None:
        return None

    reason = quote_notes(_list_notes(last), (MISSED_QUORUM, MODEL_STAYS))
    return QuorumNotReached(
        f"{UNTRAINED}; in the last round: {reason[:_MAX_NOTE_CHARS] or 'no site contributed'}",
        party=server,
        round=last.round,
        remedy="correct any errors at the sites, raise the deadline or the cohort, or lower the quorum, and start a new run",
        missing={},
    )


def _is_skipped(report: Progress | RoundReport) -> bool:
    if "contributors" in report.metrics:
        return report.metrics["contributors"] == 0

    # A query, a vertical run and a round with a secret cohort count no contributors either, so the note decides.
    return any(note.topic == MISSED_QUORUM or isinstance(note.code, RoundSkipped) for note in _list_notes(report))


def _list_notes(report: Progress | RoundReport) -> Sequence[RoundNote]:
    return read_notes(report) if isinstance(report, Progress) else report.notes
