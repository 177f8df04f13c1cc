"""An installation's record of its reports.

DP-FTRL's accounting assumes a limit on each device's participations, and a minimum separation between them. Devices are
anonymous, so only the device itself can keep these limits.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from hansa.device.composition import compose
from hansa.device.failures import Refusal
from hansa.device.policy import Policy
from hansa.device.task import Positive, Privacy

_SUM_TOLERANCE: Final = 1 + 1e-9
"""Lets runs of 0.1 and 0.2 fit a budget of 0.3, although their floating-point sum is larger."""
_DAY: Final = 86_400.0
_EARLIEST_TIME: Final = 1_767_225_600.0
"""The start of 2026. No SDK is older, so an earlier time comes from a clock that was not set, as on a board without a battery."""


class Participation(msgspec.Struct, frozen=True):
    """An installation's part in one run: the run's terms, the last round for which it made a report, and their number.

    ``time`` is that of the last report, in POSIX seconds. A stored ledger may lack it.
    """

    privacy: Privacy
    last_round: Positive
    count: Positive
    time: float | None = None

    @property
    def known_time(self) -> float | None:
        """The time of the last report; None if it is missing, or the clock was not set."""
        return None if self.time is None or self.time < _EARLIEST_TIME else self.time

    @property
    def next_round(self) -> float:
        """The first round that the installation may join; infinity if it may join no more."""
        return self.privacy.find_next_round(self.last_round, self.count)


class StoredReport(msgspec.Struct, frozen=True):
    """A sealed report whose participation is recorded, and which the gateway may not have yet."""

    run: str
    round: Positive
    task_digest: bytes
    id: bytes
    body: bytes


class Ledger(msgspec.Struct, frozen=True):
    """The runs that an installation has joined.

    Args:
        runs: its participation by run ID, the oldest run first.
        unsent: by population, the report to send again.
    """

    runs: dict[str, Participation]
    unsent: dict[str, StoredReport] = {}

    @property
    def epsilon(self) -> float:
        """The ε of all runs together, however old; infinite if one had no differential privacy."""
        return compose(entry.privacy for entry in self.runs.values())[0]

    @property
    def delta(self) -> float:
        """The δ at which :attr:`epsilon` holds."""
        return compose(entry.privacy for entry in self.runs.values())[1]

    @property
    def can_add_times(self) -> bool:
        """Whether an entry's time is unknown, and the clock is set."""
        return time.time() >= _EARLIEST_TIME and any(entry.known_time is None for entry in self.runs.values())

    def add_missing_times(self) -> Ledger:
        """Return the ledger with the current time in entries that have none, so that their period can end."""
        now = time.time()
        runs = {run: replace(entry, time=entry.known_time or now) for run, entry in self.runs.items()}
        return replace(self, runs=runs)

    def forget_report(self, report: StoredReport) -> Ledger:
        """Return the ledger without a report that needs no further attempt."""
        return replace(self, unsent={name: other for name, other in self.unsent.items() if other.id != report.id})

    def add(self, run: str, round: int, privacy: Privacy, policy: Policy) -> Ledger:
        """Return the ledger with one more participation.

        Raises:
            Refusal: the run's limits or the policy's total budget exclude it.
        """
        earlier = self.runs.get(run)
        if earlier is not None:
            # A mu is optional in the stored terms and in a task's, so its absence is no change of the terms.
            mu = earlier.privacy.mu if earlier.privacy.mu is None or privacy.mu is None else privacy.mu
            if earlier.privacy != replace(privacy, mu=mu):
                message = f"the privacy terms of the run {run} differ from those under which this device joined it"
                raise Refusal("terms_changed", message)
            if round < earlier.next_round:
                message = (
                    f"the run's participation limits exclude round {round} after a report in round {earlier.last_round}"
                )
                raise Refusal("resting", message)

        now = time.time()
        entry = Participation(privacy, round, 1, now)
        if earlier is not None:
            entry = Participation(earlier.privacy, round, earlier.count + 1, now)
        added = replace(self, runs={**self.runs, run: entry})

        # A run that the device has joined may have left the period since, and then counts anew.
        if privacy.epsilon is not None and (earlier is None or policy.period_days is not None):
            added._check_budget(policy, now)
        return added

    def _check_budget(self, policy: Policy, now: float) -> None:
        """Check the totals against the policy. They cover only the runs with DP."""
        entries = [entry for entry in self.runs.values() if entry.privacy.epsilon is not None]
        if policy.period_days is None:
            epsilon = sum(entry.privacy.epsilon or 0.0 for entry in entries)
            delta = sum(entry.privacy.delta or 0.0 for entry in entries)
        else:
            start = now - policy.period_days * _DAY
            epsilon, delta = compose(entry.privacy for entry in entries if (entry.known_time or now) > start)

        totals = [
            ("epsilon", epsilon, "max_total_epsilon", policy.total_epsilon),
            ("delta", delta, "max_delta", policy.max_delta),
        ]
        for name, total, setting, limit in totals:
            if total > limit * _SUM_TOLERANCE:
                message = (
                    f"the run would raise this device's total {name} to {total:g}, and Policy.{setting} is {limit:g}"
                )
                raise Refusal("budget_exhausted", message)


class LedgerStore(Protocol):
    """Where an installation keeps its ledger."""

    def read(self) -> Ledger:
        """Return the ledger."""
        ...

    def update(self, change: Callable[[Ledger], Ledger]) -> None:
        """Replace the ledger by ``change(ledger)``, in one step for all who share the store."""
        ...
