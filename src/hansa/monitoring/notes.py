"""Choose which of the rounds' notes a terminal shows. The run's records and its report keep all of them."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from typing import Final, final

from hansa.core.patterns.skipped_rounds import MISSED_QUORUM
from hansa.core.plurals import format_count
from hansa.core.round_notes import MERGED_BINS, RoundNote, Topic, TreesChanged, join_notes
from hansa.errors import join_names
from hansa.learners.metric_direction import DIRECTION_TOPIC

_POLICY_TOPICS: Final = (Topic.PER_SITE_OUTPUT, Topic.MIN_ROWS, Topic.LEVERAGE)
"""These notes describe the nodes' rules, which hold for the whole run, although the counts in them may vary."""
_LOST_ROUND_TOPICS: Final = (MISSED_QUORUM, Topic.ALERT)
"""These notes say why a round had no result, which is news each time."""


def get_form(note: RoundNote) -> Hashable:
    """Return what a note has in common with its repeats, in which the counts of changes to the trees may differ."""
    return note.code if isinstance(note.code, TreesChanged) else note


def is_routine(note: RoundNote) -> bool:
    """Return whether nearly every run on new nodes has this note, so that it says nothing about this one."""
    return note.topic == Topic.PER_SITE_OUTPUT or note.code == TreesChanged((MERGED_BINS,))


def is_left_to_summary(note: RoundNote) -> bool:
    """Return whether a simulation states this note in its summary, rather than while it runs."""
    return note.topic in (*_POLICY_TOPICS, Topic.SCRIPTS, Topic.FIT, DIRECTION_TOPIC)


@final
class NewNotes:
    """Lets each note of a run pass once.

    Args:
        omit: returns whether a note is not to be shown at all.
    """

    def __init__(self, omit: Callable[[RoundNote], bool] | None = None) -> None:
        self._omit = omit
        self._shown: set[Hashable] = set()
        self._repeated_topics: set[str] = set()
        self._repeating_rounds = 0

    def select(self, notes: Iterable[RoundNote]) -> str:
        """Return those of a round's notes that have not been shown yet, as one text."""
        selected = []
        repeated = set()
        for note in notes:
            if self._omit is not None and self._omit(note):
                continue

            form = get_form(note)
            if form not in self._shown or note.topic in _LOST_ROUND_TOPICS:
                self._shown.add(form)
                selected.append(note)
            elif note.topic not in _POLICY_TOPICS:
                repeated.add(note.topic or "the run")

        if repeated:
            self._repeated_topics |= repeated
            self._repeating_rounds += 1
        return join_notes(selected)

    def describe_repeats(self) -> str:
        """Return a line that counts the repeats, so that a site that failed in every round does not seem to have failed once."""
        if not self._repeating_rounds:
            return ""

        topics = join_names(sorted(self._repeated_topics))
        return f"notes on {topics} recurred in {format_count(self._repeating_rounds, 'later round')}"
