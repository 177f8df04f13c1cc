"""What a run costs the limits of a node's dataset, and the messages with which a node asks the hub for its past runs.

The node and the hub derive a run's :class:`Charge` with the same function. The node writes it to its ledger. The hub keeps
its own copy, even after the run is deleted, for the day on which the node has lost part of that ledger.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import chain
from typing import Annotated, Final

import msgspec

from hansa.core.message import Message
from hansa.core.privacy.strength import MAX_STRONG_EPSILON
from hansa.core.terms import UNCOUNTED
from hansa.deployment.wire.packets import MAX_LANES, Count, Offer, RunName, Start
from hansa.deployment.wire.plan_summary import Answered, PlanSummary
from hansa.errors import MalformedMessage
from hansa.privacy.renyi_filter import ORDERS, Expense

_MAX_COUNT: Final = 1 << 48
"""A bound on the answers and rows of a charge, under which their sums fit a database column."""


class Charge(msgspec.Struct, frozen=True, omit_defaults=True):
    """What one attempt at a run costs the limits of a dataset.

    Args:
        data: the name under which the node binds the dataset.
        expense: the privacy loss; None if the plan has no privacy budget.
        query: the run's first analytics query; None if it has none.
        rows_per_day: the rows for which a prediction service may answer in 24 hours; 0 for any other run.
        unbudgeted: whether the run uses the data without a privacy budget.
        further_queries: the other queries of a driver.
    """

    data: str
    expense: Expense | None = None
    query: Answered | None = None
    rows_per_day: int = 0
    unbudgeted: bool = False
    further_queries: tuple[Answered, ...] = ()

    @property
    def queries(self) -> tuple[Answered, ...]:
        """All queries of the run."""
        return () if self.query is None else (self.query, *self.further_queries)

    def with_queries(self, queries: Sequence[Answered]) -> Charge:
        """Return the charge with these queries in place of its own."""
        first = queries[0] if queries else None
        return msgspec.structs.replace(self, query=first, further_queries=tuple(queries[1:]))


def make_charge(data: str, plan: PlanSummary, start: Start) -> Charge:
    """Return what a starting run costs a node that binds ``data`` and receives ``start``."""
    rows_per_day = plan.terms.rows_a_day or 0
    charge = Charge(
        data=data,
        expense=plan.expense,
        rows_per_day=0 if rows_per_day == UNCOUNTED else min(rows_per_day, _MAX_COUNT),
        unbudgeted=any(part.expense is None for part in (plan, *plan.driver_queries)),
    )
    return charge.with_queries(describe_queries(plan, start))


def make_refusal_charge(data: str) -> Charge:
    """Return the cost of a run that is refused because of the rows: one query, since the refusal is an answer too."""
    # It releases no sum, so it has no question or column that a later query could be differenced with.
    return Charge(data, query=Answered(question="", parties=(), whole=False))


def describe_queries(plan: PlanSummary, roster: Offer | Start) -> list[Answered]:
    """Return :func:`describe_query` of each query that a plan declares, whether or not its driver will run it."""
    return [describe_query(query, roster, index) for index, query in enumerate(plan.queries)]


def describe_query(plan: PlanSummary, roster: Offer | Start, index: int = 0) -> Answered:
    """Return a plan's query as the history records it, with the parties that ``roster`` lists."""
    named = sorted(chain.from_iterable(roster.roles.values()))
    placeholders = make_placeholders(roster)

    # An example-level guarantee of a query comes from record-level noise, all of which each party adds itself.
    noise_delta = None
    expense = plan.expense
    if expense is not None and expense.relation.unit == "example" and expense.epsilon <= MAX_STRONG_EPSILON:
        noise_delta = expense.delta

    return Answered(
        question=plan.question,
        parties=(*named, *placeholders),
        whole=not placeholders and plan.terms.quorum == 1,
        columns=plan.columns,
        noise_delta=noise_delta,
        index=index,
        definitions=None if plan.definitions is None else plan.definitions.to_history(),
    )


def make_placeholders(roster: Offer | Start) -> list[str]:
    """Return a name for each party that a roster only counts, so that a policy counts it too. None is a valid party name."""
    return [f"({number})" for number in range(sum(roster.others.values()))]


def encode_charge(charge: Charge) -> bytes:
    """Return a charge as MessagePack, the form in which it is stored and sent."""
    return msgspec.msgpack.encode(charge)


def decode_charge(encoded: bytes) -> Charge:
    """Decode a charge, which may come from the hub, and so is checked for numbers that would lower a total.

    Raises:
        MalformedMessage: it is no charge, or has a negative or undefined cost.
    """
    try:
        charge = msgspec.msgpack.decode(encoded, type=Charge)
    except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        raise MalformedMessage(f"invalid charge: {error}") from None

    has_valid_rows = 0 <= charge.rows_per_day <= _MAX_COUNT
    has_valid_expense = charge.expense is None or _is_valid(charge.expense)
    if not (has_valid_rows and has_valid_expense):
        raise MalformedMessage("invalid charge: its cost is negative or undefined")
    return charge


def _is_valid(expense: Expense) -> bool:
    # A divergence is infinite at an order for which the mechanism has no bound. NaN fails each comparison.
    has_valid_curve = len(expense.divergences) in (0, len(ORDERS)) and all(value >= 0 for value in expense.divergences)
    has_valid_guarantee = 0 <= expense.setup_epsilon <= expense.epsilon < math.inf and 0 <= expense.delta <= 1
    return has_valid_curve and has_valid_guarantee and 0 <= expense.answers <= _MAX_COUNT


class ReadHistory(Message, frozen=True):
    """A node's request for the runs that have used its data.

    Args:
        after: list only the entries with a higher number; 0 for all.
        under_way: the runs that the node has accepted or started, and whose end it has not seen.
    """

    tag = "hansa.api.read-history/1"
    discloses = "which runs the node holds a slot for"

    after: Count = 0
    under_way: Annotated[tuple[RunName, ...], msgspec.Meta(max_length=MAX_LANES)] = ()


class Participation(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An attempt at a run that the hub has started or surveyed with the node's data, or that the node refused for its rows.

    Args:
        number: increases along the list.
        run, attempt: as in the offer.
        charge: what the attempt costs the dataset's limits, as MessagePack.
        ended: when the run ended, in POSIX seconds on the hub's clock; nil if it has not, or was deleted since.
    """

    number: Count
    run: RunName
    attempt: Count
    charge: bytes
    ended: float | None


class History(Message, frozen=True):
    """Response to :class:`ReadHistory`.

    Args:
        entries: one page of the list, oldest first; empty at its end.
        over: those of the request's ``under_way`` whose end the node has acknowledged before, and so has lost.
        members_changed: when a node last joined or was revoked, in POSIX seconds on the hub's clock.
    """

    tag = "hansa.api.history/1"
    discloses = "to a node, what its own past runs cost, and when the members last changed"

    entries: tuple[Participation, ...]
    over: tuple[RunName, ...]
    members_changed: float
