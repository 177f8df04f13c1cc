"""Root causes: a program that misses its quorum because another party failed ends the run under that party's name."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Final, final

from hansa.deployment.hub.lifecycle.causes import SECONDARY_ERRORS, to_ending
from hansa.deployment.hub.run_events import Ending, RunEvents, failed
from hansa.deployment.store import Record
from hansa.deployment.wire.packets import Trouble

ROOT_CAUSE_GRACE: Final = 3.0
"""Seconds to wait for the error of a party that withdrew. It travels on another lane, so it can arrive second."""


@final
class Failures:
    """The failures of the running runs' parties.

    Args:
        run_events: state and events of all runs.
        end: ends a run.
    """

    def __init__(self, run_events: RunEvents, end: Callable[[str, Ending], None]) -> None:
        self._run_events = run_events
        self._end = end
        self._permanent: dict[str, dict[str, Ending]] = {}
        self._in_round: dict[str, dict[str, Ending]] = {}
        self._unexplained: dict[str, Trouble] = {}

    def note(self, run: str, failure: Ending, *, permanent: bool) -> None:
        """Remember the failure of a party that the run may do without, for good or for the current round."""
        (self._permanent if permanent else self._in_round).setdefault(run, {}).setdefault(failure.party, failure)
        if run in self._unexplained and _is_named(failure.party, self._unexplained[run]):
            self._end_unexplained(run)

    def end_round(self, run: str) -> None:
        """Forget the failures that a round has survived."""
        self._in_round.pop(run, None)

    def fail(self, trouble: Trouble, parties: Collection[str]) -> None:
        """End a run because an indispensable program failed, after a short wait if the root cause is still in flight."""
        run = trouble.run
        if trouble.kind not in SECONDARY_ERRORS:
            self._end(run, to_ending(trouble))
        elif run in self._unexplained:
            if _is_named(trouble.party, self._unexplained[run]):  # it withdrew because of a third party
                del self._unexplained[run]
                self.fail(trouble, parties)
        elif self._find_root(trouble) is None and any(_has_withdrawn(party, trouble) for party in parties):
            self._unexplained[run] = trouble
            self._run_events.schedule(run, ROOT_CAUSE_GRACE, self._end_unexplained)
        else:
            self._end(run, self._trace(trouble))

    def is_failing(self, run: str) -> bool:
        """Return whether a run is about to fail, and is only waiting for the root cause."""
        return run in self._unexplained

    def recover(self, record: Record, parties: Sequence[str]) -> None:
        """End a run whose indispensable ``parties`` had failed when the hub stopped."""
        if parties:
            ending = failed("program", "its program failed", parties[0], f"see: hansa logs {record.run}")
            self._run_events.schedule(record.run, 0.0, lambda run: self._end(run, ending))

    def forget(self, run: str) -> None:
        """Discard the state of a run that has ended."""
        for by_run in (self._permanent, self._in_round, self._unexplained):
            by_run.pop(run, None)

    def _end_unexplained(self, run: str) -> None:
        self._end(run, self._trace(self._unexplained[run]))

    def _find_root(self, trouble: Trouble) -> Ending | None:
        earlier = {**self._in_round.get(trouble.run, {}), **self._permanent.get(trouble.run, {})}
        return next((failure for party, failure in earlier.items() if _is_named(party, trouble)), None)

    def _trace(self, trouble: Trouble) -> Ending:
        root = self._find_root(trouble)
        if root is None:
            return to_ending(trouble)

        return replace(
            root,
            cause=f"{root.cause}; then {trouble.party} failed: {trouble.cause}",
            remedy=root.remedy or trouble.remedy,
            round=trouble.round if root.round is None else root.round,
        )


def _is_named(party: str, trouble: Trouble, followed_by: str = "") -> bool:
    # Errors reach the hub as text, also from nodes of earlier releases.
    pattern = rf"(?<![\w.-]){re.escape(party)}(?![\w.-]){followed_by}"
    return party != trouble.party and party in trouble.cause and bool(re.search(pattern, trouble.cause))


def _has_withdrawn(party: str, trouble: Trouble) -> bool:
    """Return whether an error says that a party's program raised, as "lab withdrew (DataError)" or "lab: DataError"."""
    return _is_named(party, trouble, r"( withdrew \(|: )[A-Z]\w+")
