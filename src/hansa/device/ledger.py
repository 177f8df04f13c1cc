"""An installation's record of its reports.

DP-FTRL's accounting assumes a limit on each device's participations, and a minimum separation between them. Devices are
anonymous, so only the device itself can keep these limits.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final, Protocol

import msgspec

from hansa.device.failures import Refusal
from hansa.device.policy import Policy
from hansa.device.task import Positive, Privacy

_SUM_TOLERANCE: Final = 1 + 1e-9
"""Lets runs of 0.1 and 0.2 fit a budget of 0.3, although their floating-point sum is larger."""


class Participation(msgspec.Struct, frozen=True):
    """An installation's part in one run: the run's terms, the last round for which it made a report, and their number."""

    privacy: Privacy
    last_round: Positive
    count: Positive

    @property
    def next_round(self) -> float:
        """The first round that the installation may join; infinity if it may join no more."""
        return self.privacy.find_next_round(self.last_round, self.count)


class Ledger(msgspec.Struct, frozen=True):
    """The runs that an installation has joined.

    Args:
        runs: its participation by run ID, the oldest run first.
    """

    runs: dict[str, Participation]

    @property
    def epsilon(self) -> float:
        """The sum of the runs' ε; infinite if one had no differential privacy."""
        terms = [entry.privacy.epsilon for entry in self.runs.values()]
        return sum(math.inf if term is None else term for term in terms)

    @property
    def delta(self) -> float:
        """The sum of the runs' δ; infinite if one had no differential privacy."""
        terms = [entry.privacy.delta for entry in self.runs.values()]
        return sum(math.inf if term is None else term for term in terms)

    def add(self, run: str, round: int, privacy: Privacy, policy: Policy) -> Ledger:
        """Return the ledger with one more participation.

        Raises:
            Refusal: the run's limits or the policy's total budget exclude it.
        """
        earlier = self.runs.get(run)
        if earlier is None:
            self._check_budget(privacy, policy)
            return Ledger({**self.runs, run: Participation(privacy, round, count=1)})

        if earlier.privacy != privacy:
            message = f"the privacy terms of the run {run} differ from those under which this device joined it"
            raise Refusal("terms_changed", message)
        if round < earlier.next_round:
            message = (
                f"the run's participation limits exclude round {round} after a report in round {earlier.last_round}"
            )
            raise Refusal("resting", message)

        return Ledger({**self.runs, run: Participation(privacy, round, earlier.count + 1)})

    def _check_budget(self, added: Privacy, policy: Policy) -> None:
        """Check a new run against the total budget, by basic composition. The budget covers only the runs with DP."""
        if added.epsilon is None:
            return

        terms = [*(entry.privacy for entry in self.runs.values()), added]
        totals = [
            ("epsilon", sum(term.epsilon or 0.0 for term in terms), "max_total_epsilon", policy.total_epsilon),
            ("delta", sum(term.delta or 0.0 for term in terms), "max_delta", policy.max_delta),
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
