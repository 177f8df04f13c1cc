"""Per-dataset budgets on a node: cumulative privacy loss across runs, answered analytics queries, and daily row quotas.

A run reserves its full privacy cost when the node accepts it, except while it is on standby. Each answer is counted in
the same transaction that releases it, so after a crash every released answer has been counted exactly once. The unused
part of a reservation is refunded when the run ends, unless it started and its epsilon relies on secret cohorts. A
private setup is the first step of its run, and stays charged once the survey has left (``surveys.py``). Runs
without a budget are recorded too: no epsilon covers them, and every total says so.

The package :mod:`hansa.deployment.guard.ledger` keeps these counts true after a restore or the loss of a file.

The node calls :class:`DataBudgets` in this order: ``require_budget`` when it examines an offer, ``reserve`` when it accepts,
``begin`` when the run starts, and ``count`` before each *answer*, a message that its party releases in the run. Privacy
loss is passed around as pairs of a run's ``Expense`` and the number of answers for which the run is charged.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import final

from hansa.core.plurals import format_count
from hansa.core.privacy.claim import format_scope
from hansa.core.privacy.relation import Relation
from hansa.core.privacy.strength import describe_weakness
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.guard.ledger.copies import Ledger
from hansa.deployment.guard.ledger.freezing import list_frozen_settings, require_not_frozen
from hansa.deployment.guard.ledger.query_history import QueryHistory
from hansa.deployment.guard.policy import Policy, check_privacy
from hansa.deployment.machine.supervisor import RunSpec
from hansa.deployment.store import Database, NodeRunTable
from hansa.deployment.wire.charges import make_charge, make_refusal_charge
from hansa.deployment.wire.packets import Offer, Start
from hansa.deployment.wire.plan_summary import PlanSummary
from hansa.privacy.renyi_filter import RELATIONS, Expense, compose_deltas, find_relation, lifetime, list_charges
from hansa.privacy.statement import Statement


@final
@dataclass(frozen=True)
class Balance:
    """The composed guarantee of the budgeted runs on a dataset, and the number of runs that used it without a budget."""

    epsilon: float
    delta: float
    relation: Relation
    unbudgeted: int
    assumptions: tuple[str, ...] = ()

    @property
    def weakness(self) -> str:
        """Why the total protects little or nothing; empty if it is strong."""
        return describe_weakness(self.epsilon, self.delta)

    def describe_scope(self) -> str:
        """Describe what ``epsilon`` means."""
        clauses = []
        if self.epsilon:
            clauses.append(format_scope(self.delta, *self.relation))
        clauses += [f"assumes that {assumption}" for assumption in self.assumptions]
        if self.weakness:
            clauses.append(self.weakness)
        return "; ".join(clauses)

    def qualify(self) -> str:
        """Describe what ``epsilon`` means and what it leaves out."""
        scope = self.describe_scope()
        if not self.unbudgeted:
            return scope

        runs = format_count(self.unbudgeted, "run")
        gap = f"not counted: {runs} without a privacy budget, so no epsilon holds for all runs on this dataset"
        return f"{scope}; {gap}" if scope else gap


def compute_balance(policy: Policy, spent: Sequence[tuple[Expense, int]], unbudgeted: int) -> Balance:
    """Compose runs under the policy's relation or, if one has no guarantee under it, under the strongest that all share."""
    relation = find_relation(spent, (*policy.relations, *RELATIONS)) or RELATIONS[-1]
    epsilon = lifetime(spent, policy.max_delta, relation=relation)
    delta = compose_deltas(spent, policy.max_delta, relation)

    # Shared noise and client-level DP, which has an RDP curve, rely on others' noise. An entry may not say whose.
    noise_sources = {loss.noise for loss, _ in list_charges(spent) if loss.divergences or loss.shares_noise}
    assumptions = []
    if noise_sources & {"central", "unknown"}:
        assumptions.append("the server adds its noise")
    if noise_sources & {"distributed", "unknown"} and not policy.peers:
        assumptions.append("the hub invents no peers")

    return Balance(epsilon, delta, relation, unbudgeted, tuple(assumptions))


@final
class DataBudgets:
    """The budgets of one node's datasets.

    Args:
        database: the node's database.
        policy: returns the node's current policy.
        audit: records each counted answer.
        clock: returns the POSIX time.
        get_target: maps a dataset's name to its target column.
        runs: the runs that were offered to the node, if the caller has that table open.
        update_accounts: records what the datasets are bound to now, and puts their shared limits in force.

    Attributes:
        ledger: holds the counts.
        query_history: checks queries against the earlier ones.
    """

    def __init__(
        self,
        database: Database,
        policy: Callable[[], Policy],
        audit: AuditLog,
        clock: Callable[[], float],
        get_target: Callable[[str], str] = lambda _: "",
        *,
        runs: NodeRunTable | None = None,
        update_accounts: Callable[[], None] = lambda: None,
    ) -> None:
        self._runs = runs or NodeRunTable(database)
        self.ledger = Ledger(database, audit)
        self.query_history = QueryHistory(self.ledger, self._runs, policy, audit, get_target)
        self._table = self.ledger.expenses
        self._policy = policy
        self._audit = audit
        self._clock = clock
        self.update_accounts = update_accounts
        self._daily_row_limits: dict[str, tuple[str, int]] = {}  # by run: its dataset and its limit; set by `begin`
        self._last_refusals: dict[str, tuple[int, str]] = {}  # by run: the last query over that limit, and the reason

    def list_frozen(self, data: str) -> tuple[str, ...]:
        """Return the limits of a dataset that the node cannot enforce until its owner confirms the spend."""
        gaps = self.ledger.gaps.list_open(data)
        return list_frozen_settings(self._policy(), data, gaps, self._clock())

    def require_thawed(self, offer: Offer, plan: PlanSummary) -> None:
        """Raise ``PolicyRefused`` if a limit that applies to the run is frozen."""
        policy = self._policy().select(offer.data, offer.submitter, plan.protocol)
        require_not_frozen(policy, self.list_frozen(offer.data), offer, plan)

    def require_budget(self, offer: Offer, plan: PlanSummary) -> None:
        """Check that the dataset's remaining privacy budget covers the run, and that the run's queries may be answered.

        Raises:
            PolicyRefused: the dataset is frozen, the budget would be exceeded, or the query is not allowed.
        """
        self.update_accounts()  # a file may have changed while the run waited
        self.require_thawed(offer, plan)
        check_privacy(self._policy(), plan, offer.data, self._table.of(offer.data, but=offer.run))
        self.query_history.require_queries_left(offer, plan)

    def begin(self, offer: Offer, start: Start, plan: PlanSummary) -> None:
        """Charge a starting run, and check its queries with the actual parties, which may be fewer than were offered.

        Raises:
            PolicyRefused: the dataset is frozen or, combined with earlier answers, this one would reveal too much.
        """
        self.require_thawed(offer, plan)
        queries = self.query_history.begin(offer, start, plan)
        self.ledger.charge(offer.run, make_charge(offer.data, plan, start).with_queries(queries))

        if plan.terms.rows_a_day is not None:
            self._daily_row_limits[offer.run] = offer.data, plan.terms.rows_a_day

    def reserve(self, offer: Offer, plan: PlanSummary, *, is_per_person: bool = False) -> None:
        """Reserve the privacy cost of a run that the node is about to accept, which may cover all rows of a person.

        Raises:
            PolicyRefused: the dataset's budget would be exceeded.
        """
        self.require_budget(offer, plan)
        if plan.expense is not None:
            self._table.set_unit(offer.run, is_per_person=is_per_person)
            self._table.reserve(offer.run, offer.data, plan.expense, started=False)
            self._table.close_last_answer(offer.run)  # a hub could offer an attempt again that the node has forgotten
            self.update_accounts()  # a node without limits keeps no accounts before its first reservation

    def count_refusal(self, offer: Offer) -> None:
        """Count a run that is refused because of the rows towards ``max_queries``, since the refusal is an answer too."""
        self.ledger.charge(offer.run, make_refusal_charge(offer.data))

    def counts(self, run: str) -> bool:
        """Return whether the answers of this node's party in a run are counted."""
        return run in self._daily_row_limits or bool(self._table.data(run))

    def count(self, spec: RunSpec, round: int, rows: int) -> str:
        """Count an answer that is about to be released. Return the reason to withhold it, or an empty string."""
        if rows and spec.run in self._daily_row_limits:
            refusal = self._count_rows(spec.run, rows)
            if refusal:
                self._last_refusals[spec.run] = round, refusal
                return refusal

        # Further messages about the same rows, such as a scorecard's reasons, must not get around the limit.
        refused_round, refusal = self._last_refusals.get(spec.run, (None, ""))
        if round == refused_round and not rows:
            return refusal

        has_reservation = bool(self._table.data(spec.run))
        if has_reservation:
            return self._count_privacy(spec, round)
        return ""

    def _count_rows(self, run: str, rows: int) -> str:
        """Charge an answer's rows to the dataset's daily quota, or return why the answer must be withheld."""
        data, daily_limit = self._daily_row_limits[run]
        now = self._clock()
        served = self.ledger.served_rows.of(data, now)
        if served + rows > daily_limit:
            usage = f"served {served:,} of at most {daily_limit:,} rows of this dataset in 24 hours"
            return f"daily row quota exceeded: {usage}"

        self.ledger.add_served_rows(data, now, rows)
        return ""

    def _count_privacy(self, spec: RunSpec, round: int) -> str:
        """Charge an answer to the run's reservation and audit it, or return why it must be withheld."""
        data = self._table.data(spec.run)
        previous_answers = self._table.answers(spec.run)
        is_allowed = self._table.answer(spec.run, spec.attempt, round)  # This also counts it.
        if not is_allowed:
            return f"privacy budget exhausted: the plan allows {format_count(previous_answers, 'answer')}"

        # A further message of a round that is already counted costs nothing, and gets no audit record.
        answers = self._table.answers(spec.run)
        if answers > previous_answers:
            balance = self.balance(data)
            self._audit.append(
                "counted",
                run=spec.run,
                data=data,
                answers=answers,
                epsilon=self.spent(data),
                delta=balance.delta,
                relation=str(balance.relation),
                unbudgeted=balance.unbudgeted,
            )

        return ""

    def cost(self, offer: Offer, plan: PlanSummary, statement: Statement | None = None) -> str:
        """Describe a run's privacy cost for the data owner. Return an empty string if the plan has no privacy budget."""
        if plan.expense is None:
            return ""

        policy = self._policy()
        run = (plan.expense, plan.expense.answers)
        spent = [*self._table.of(offer.data, but=offer.run), run]
        total = compute_balance(policy, spent, self._table.count_unbudgeted(offer.data))
        run_epsilon = lifetime([run], policy.max_delta, relation=total.relation)

        limit = policy.limit_of(offer.data)
        limit_text = "" if limit is None else f" (limit {limit:g})"
        runs = "the budgeted runs" if total.unbudgeted else "all runs"
        clauses = [
            f"epsilon {run_epsilon:.3g}",
            f"{total.epsilon:.3g} composed over {runs} on {offer.data}{limit_text}, {total.qualify()}",
        ]
        if statement is not None:
            for guarantee in statement.model_guarantees:
                if guarantee.voided_by or guarantee.not_covered:
                    clauses.append(f"model guarantee: {guarantee}")

        return "; ".join(clauses)

    def forecast(self, offer: Offer, plan: PlanSummary) -> tuple[Balance, Balance, float | None]:
        """Return a dataset's balance without an offered run and with all of it, and the run's own epsilon if it has a budget."""
        policy = self._policy()
        spent = self._table.of(offer.data, but=offer.run)
        unbudgeted = self._table.count_unbudgeted(offer.data)
        before = compute_balance(policy, spent, unbudgeted)
        if plan.expense is None:
            return before, before, None

        run = plan.expense, plan.expense.answers
        after = compute_balance(policy, [*spent, run], unbudgeted)
        return before, after, lifetime([run], policy.max_delta, relation=after.relation)

    def balance(self, data: str) -> Balance:
        """Return the privacy loss of the runs on ``data``, including reservations."""
        return compute_balance(self._policy(), self._table.of(data), self._table.count_unbudgeted(data))

    def spent(self, data: str) -> float:
        """Return the epsilon of :meth:`balance`, to three significant digits."""
        return float(f"{self.balance(data).epsilon:.3g}")
