"""How a node finds out that its ledger lacks runs, and how its owner makes it whole.

The database and the audit log each rebuild the other (``copies.py``), so losing one of them costs nothing. If both may be
out of date, the node records a *gap*, which freezes the limits concerned (``freezing.py``). It has four kinds of evidence:

- ``hansa restore`` records a gap itself.
- Both copies of the ledger are empty, although the node has taken part in runs.
- The hub has received more messages than the node has sent, or has delivered the end of a run that the node still holds.
- The hub lists a run on the node's data that the node has never heard of.

The hub also lists the runs that the node may have missed. It may lie, so its list can only add to the spend, and a gap is
closed only by the owner, who can add what the list lacks.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Sequence
from typing import Final, final

from msgspec.structs import replace

from hansa.deployment.guard.ledger.copies import Ledger
from hansa.deployment.guard.policy import Policy
from hansa.deployment.process.logs import Log
from hansa.deployment.store import UNDER_WAY, NodeRunTable
from hansa.deployment.store.tables.ledger_gaps import ALL_DATASETS, Gap, GapCause, MissedRun
from hansa.deployment.store.tables.served_rows import WINDOW_SECONDS
from hansa.deployment.transport.hub_client import Caller
from hansa.deployment.wire.charges import (
    Charge,
    History,
    Participation,
    ReadHistory,
    decode_charge,
    make_refusal_charge,
)
from hansa.errors import ConfigError, MalformedMessage
from hansa.privacy.renyi_filter import ORDERS, Expense, find_relation, list_charges

MAX_STATED_QUERIES: Final = 10_000
"""The most queries that an owner can add in one confirmation. Each is a record in the audit log."""


@final
class LedgerRecovery:
    """Finds the gaps in a node's ledger, and closes them for its owner.

    Args:
        ledger: the node's ledger.
        runs: the runs that were offered to the node.
        policy: returns the node's current policy.
        log: is told of each gap.
        clock: returns the POSIX time.
    """

    def __init__(
        self, ledger: Ledger, runs: NodeRunTable, policy: Callable[[], Policy], log: Log, clock: Callable[[], float]
    ) -> None:
        self._ledger = ledger
        self._runs = runs
        self._policy = policy
        self._log = log
        self._clock = clock

        # How far this process has read the hub's list: the epoch of the hub's database, and the last entry's number.
        self._hub_epoch = ""
        self._last_number = 0
        self._has_reached_hub = False

    # Finding gaps.

    def recover(self, *, lost_database: bool, epoch: str) -> None:
        """Rebuild each copy of the ledger from the other, as the node starts.

        Args:
            lost_database: whether the node has run before, but its database is new.
            epoch: the database's epoch.
        """
        running = frozenset(run.run for run in self._runs.all(("started",)))
        for run in self._ledger.merge_copies(running):
            self._retire(run)

        # Every start copies the whole ledger to the log, so a log that has any of it has all of it.
        if not self._ledger.is_empty():
            return

        # A log without a copy of the ledger still shows the runs' messages.
        if self._ledger.was_used() or (lost_database and self._ledger.has_sent_messages()):
            self._add_gap(f"lost-{epoch}", "lost")

    def note_rollback(self, evidence: str) -> None:
        """Record that the hub has received more messages than the node has sent; ``evidence`` identifies the finding."""
        self._add_gap(f"rolled-back-{evidence}", "rolled-back")
        self._last_number = 0  # under a gap, runs that were passed over count as missed

    async def compare_with_hub(self, hub: Caller, hub_epoch: str, end_run: Callable[[str], None]) -> None:
        """Read the hub's list of this node's runs. The node does this at each connection, before it receives any offer.

        Args:
            hub, hub_epoch: the hub, and the epoch of its database.
            end_run: ends a run that the node holds although it is over.

        Raises:
            HansaError: the hub did not answer, or its list is invalid.
        """
        if hub_epoch != self._hub_epoch:
            self._hub_epoch = hub_epoch
            self._last_number = 0

        under_way = tuple(run.run for run in self._runs.all(("accepted", "started")))
        page = await hub.ask(ReadHistory(self._last_number, under_way), History)

        over = [run for run in under_way if run in page.over]
        if over:
            for run in over:
                self._charge_own_run(run)
                self.note_rollback(f"{run}-{self._runs.attempt(run)}")
                end_run(run)
            page = await hub.ask(ReadHistory(self._last_number), History)

        while page.entries:
            if page.entries[-1].number <= self._last_number:
                raise MalformedMessage("invalid history: the hub repeats a page")
            self._take_entries(page.entries)
            self._last_number = page.entries[-1].number
            page = await hub.ask(ReadHistory(self._last_number), History)

        self._has_reached_hub = True

    def _charge_own_run(self, run: str) -> None:
        """Charge all that a run had reserved, since the node has lost how many answers it gave."""
        self._ledger.charge_in_full(run, Charge(self._runs.offer(run).data))

    def _take_entries(self, entries: Sequence[Participation]) -> None:
        """Record a gap for each run that the node has never heard of, and the runs that it may have missed in a gap."""
        charges = [decode_charge(entry.charge) for entry in entries]
        for entry, charge in zip(entries, charges, strict=True):
            is_known = self._runs.state(entry.run) or self._runs.is_forgotten(entry.run)
            if not is_known:
                self._add_gap(f"unknown-run-{entry.run}", "unknown-run", charge.data)

        for entry, charge in zip(entries, charges, strict=True):
            if not self._ledger.gaps.list_open(charge.data):
                continue

            has_left_window = entry.ended is not None and self._clock() - entry.ended >= WINDOW_SECONDS
            missed = MissedRun(entry.run, entry.attempt, _sanitize(charge, has_left_window))
            if not self._is_covered(missed):
                self._ledger.gaps.add_missed(missed)

    def _is_covered(self, missed: MissedRun) -> bool:
        """Return whether the ledger certainly holds all that an attempt from the hub's list has cost."""
        run, attempt, charge = missed
        if self._runs.state(run) in UNDER_WAY and self._runs.attempt(run) == attempt:
            return self._runs.state(run) == "started"  # it is being counted
        if charge.rows_per_day:
            return False

        # The node's own record of a query also names the columns that it read, so only the parties are compared.
        recorded = {(query.index, query.parties) for query in self._ledger.queries.list_of_run(run)}
        if any((query.index, query.parties) not in recorded for query in charge.queries):
            return False
        if not self._ledger.has(run, charge.with_queries(())):
            return False

        # A run that the node has seen end may have been resumed since, and then have given more answers.
        expense = self._ledger.expenses.get_started(run)
        has_answers_left = expense is not None and self._ledger.expenses.answers(run) < expense.answers
        was_resumed_unseen = attempt > max(1, self._runs.attempt(run))
        return not (has_answers_left and was_resumed_unseen)

    def _add_gap(self, gap_id: str, cause: GapCause, data: str = ALL_DATASETS) -> None:
        if not self._ledger.gaps.has(gap_id):
            self._log.warning("the ledger may lack runs", kind=cause, data=data or None, remedy="see: hansa budget")
            self._ledger.add_gap(Gap(gap_id, data, cause, self._clock()))

    def _retire(self, run: str) -> None:
        """Refuse future offers of a charged run whose own offer is lost, or another plan could run on its charge."""
        if not self._runs.state(run) and not self._runs.is_forgotten(run):
            self._runs.forget(run)

    # Closing them.

    def list_missed(self, data: str) -> list[MissedRun]:
        """Return the runs on a dataset that a confirmation would charge."""
        names = self._ledger.data_keys.list_names(data)
        return [
            missed for name in names for missed in self._ledger.gaps.list_missed(name) if not self._is_covered(missed)
        ]

    def confirm(self, data: str, *, epsilon: float | None, queries: int | None) -> None:
        """Charge a dataset's missed runs in full, and close its gaps.

        Args:
            data: the dataset's name.
            epsilon, queries: what the owner knows to have been spent beyond the hub's list; None if not stated.

        Raises:
            ConfigError: no gap is open, an amount is invalid, or the node cannot know the missed runs.
        """
        if not self._ledger.gaps.list_open(data):
            raise ConfigError(f"the ledger of {data!r} is complete, so there is nothing to confirm")
        _require_valid_amounts(epsilon, queries)
        if not self._has_reached_hub:
            raise ConfigError(
                "the node has not reached the hub yet, which lists the runs that it has missed; confirm once it has"
            )

        now = self._clock()
        for run, _, charge in self.list_missed(data):
            self._charge_missed(run, charge)
            if charge.rows_per_day:
                self._ledger.add_served_rows(charge.data, now, charge.rows_per_day)

        if epsilon:
            self._charge_stated(Charge(data, expense=self._make_stated_expense(data, epsilon)))
        for _ in range(queries or 0):
            self._charge_stated(make_refusal_charge(data))  # which is one query on no column

        for name in self._ledger.data_keys.list_names(data):
            self._ledger.confirm(name, by="owner")

    def _charge_missed(self, run: str, charge: Charge) -> None:
        """Charge a run from the hub's list."""
        # A run keeps its first entry in the ledger. If the node may still start this one, the hub's figure must not become
        # that entry, or the hub could set the price of the run's future answers.
        may_still_start = bool(self._runs.state(run))
        has_own_entry = self._ledger.expenses.get_started(run) is not None
        if charge.expense is not None and may_still_start and not has_own_entry:
            self._charge_stated(charge)
            return

        self._ledger.charge_in_full(run, charge)
        self._retire(run)

    def _charge_stated(self, charge: Charge) -> None:
        """Charge an amount that the owner or the hub has stated, as a run with an ID of its own."""
        run = secrets.token_hex(8)
        self._ledger.charge_in_full(run, charge)
        self._retire(run)

    def _make_stated_expense(self, data: str, epsilon: float) -> Expense:
        """Return a privacy loss that adds ``epsilon`` to a dataset's total, under the relation that its budget keeps."""
        allowed = self._policy().relations
        charges = list_charges(self._ledger.expenses.of(data))
        relation = find_relation(charges, allowed) if charges else None
        if relation is None:  # Nothing has fixed the relation yet, and an example-level one excludes no later run.
            relation = next((each for each in allowed if each.unit == "example"), allowed[0])

        # Client-level losses compose by their RDP curves. That of pure epsilon-DP is at most epsilon at every order.
        curve = (epsilon,) * len(ORDERS) if relation.unit == "client" else ()
        return Expense(epsilon, 0.0, answers=1, divergences=curve, whole=True, adjacency=relation.adjacency)


def _sanitize(charge: Charge, has_left_window: bool) -> Charge:
    """Return a charge of the hub without an approval, which only the owner gives, and without rows that no longer count."""
    queries = [replace(query, approved=False) for query in charge.queries]
    return replace(charge.with_queries(queries), rows_per_day=0 if has_left_window else charge.rows_per_day)


def _require_valid_amounts(epsilon: float | None, queries: int | None) -> None:
    if epsilon is not None and not 0 <= epsilon < math.inf:
        raise ConfigError(f"--epsilon must be a finite number of at least 0, not {epsilon:g}")
    if queries is not None and not 0 <= queries <= MAX_STATED_QUERIES:
        raise ConfigError(f"--queries must be between 0 and {MAX_STATED_QUERIES:,}, not {queries}")
