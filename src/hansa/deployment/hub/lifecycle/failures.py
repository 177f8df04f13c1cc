"""Root causes: a program that misses its quorum because another party failed ends the run under that party's name."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from typing import Final, final

from hansa.core.codes import decode_code
from hansa.deployment.hub.lifecycle.causes import SECONDARY_ERRORS, to_ending
from hansa.deployment.hub.run_events import Ending, RunEvents, failed
from hansa.deployment.store import Record
from hansa.deployment.wire.events import join_names
from hansa.deployment.wire.packets import Trouble
from hansa.deployment.wire.reasons import PartiesMissing

ROOT_CAUSE_GRACE: Final = 3.0
"""Seconds to wait for the error of a party that withdrew. It travels on another lane, so it can arrive second."""


@dataclass(frozen=True)
class _SecondaryFailure:
    """The failure of a program that lacked the messages of the ``missing`` parties, which may have failed before it."""

    trouble: Trouble
    missing: frozenset[str]
    is_silence: bool  # whether none of them withdrew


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

        # By run and party, the first failure that the run may do without: for good, or for the current round.
        self._permanent: dict[str, dict[str, Ending]] = {}
        self._in_round: dict[str, dict[str, Ending]] = {}

        # By run, the failure that will end it once its root cause has arrived or the grace period is over.
        self._unexplained: dict[str, _SecondaryFailure] = {}

    def note(self, run: str, failure: Ending, *, permanent: bool) -> None:
        """Remember the failure of a party that the run may do without, for good or for the current round."""
        failures = self._permanent if permanent else self._in_round
        failures.setdefault(run, {}).setdefault(failure.party, failure)

        if run in self._unexplained and failure.party in self._unexplained[run].missing:
            self._end_unexplained(run)

    def end_round(self, run: str) -> None:
        """Forget the failures that a round has survived."""
        self._in_round.pop(run, None)

    def fail(self, trouble: Trouble, parties: Collection[str]) -> None:
        """End a run because an indispensable program failed, after a short wait if the root cause is still in flight."""
        run = trouble.run
        if trouble.kind not in SECONDARY_ERRORS:
            self._end(run, to_ending(trouble))
            return

        if run in self._unexplained:
            if trouble.party not in self._unexplained[run].missing:
                return
            # The awaited party withdrew because of a third one, so its error is nearer to the root cause.
            del self._unexplained[run]

        code = decode_code(trouble.detail, [PartiesMissing]) or PartiesMissing((), ())
        other_parties = set(parties) - {trouble.party}
        failure = _SecondaryFailure(
            trouble, frozenset(other_parties.intersection(code.missing)), is_silence=not code.failed
        )

        expects_root = not other_parties.isdisjoint(code.failed)
        if expects_root and self._find_root(failure) is None:
            self._unexplained[run] = failure
            self._run_events.schedule(run, ROOT_CAUSE_GRACE, self._end_unexplained)
        else:
            self._end(run, self._trace(failure))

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
        """Stop waiting for the root cause, and end the run with what is known."""
        self._end(run, self._trace(self._unexplained[run]))

    def _find_root(self, failure: _SecondaryFailure) -> Ending | None:
        """Return the earlier failure of a party that the failed program lacked, if there was one."""
        run = failure.trouble.run
        earlier = {**self._in_round.get(run, {}), **self._permanent.get(run, {})}
        return next((ending for party, ending in earlier.items() if party in failure.missing), None)

    def _trace(self, failure: _SecondaryFailure) -> Ending:
        """Return the end of the run, which names the root cause first if that is known."""
        trouble = failure.trouble
        root = self._find_root(failure)
        if root is None and failure.missing and failure.is_silence:
            return replace(to_ending(trouble), remedy=_suggest_resume(failure))
        if root is None:
            return to_ending(trouble)

        return replace(
            root,
            cause=f"{root.cause}; then {trouble.party} failed: {trouble.cause}",
            remedy=root.remedy or trouble.remedy,
            round=trouble.round if root.round is None else root.round,
        )


def _suggest_resume(failure: _SecondaryFailure) -> str:
    """Return the hint for a run that lacked parties. The program's own hint changes the plan, which no resume can."""
    trouble = failure.trouble
    hint = f"once {join_names(sorted(failure.missing))} can answer in time, continue with: hansa resume {trouble.run}"
    if trouble.remedy:
        hint += f"; for a new run, within the sites' policies: {trouble.remedy}"
    return hint
