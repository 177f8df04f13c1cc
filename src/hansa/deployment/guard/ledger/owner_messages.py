"""The messages with which ``hansa budget`` reads a node's budgets and confirms them, over the owner's socket."""

from __future__ import annotations

import msgspec

from hansa.core.message import Message


class ShowBudgets(Message, frozen=True):
    """Request for the budgets of the node's datasets."""

    tag = "hansa.control.show-budgets/1"
    discloses = "only the caller's identity"


class ConfirmBudget(Message, frozen=True):
    """Request to charge a dataset's missed runs, and the stated ``epsilon`` and ``queries``, and to unfreeze it."""

    tag = "hansa.control.confirm-budget/1"
    discloses = "only the caller's identity"

    data: str
    epsilon: float | None = None
    queries: int | None = None


class MissedCost(msgspec.Struct, frozen=True):
    """A run that the node may have missed, and what it costs in full; ``epsilon`` is None without a privacy budget."""

    run: str
    epsilon: float | None
    is_query: bool
    rows: int


class DatasetBudget(msgspec.Struct, frozen=True):
    """What was spent on a dataset.

    Args:
        data: the dataset's name.
        epsilon, queries: the composed epsilon and the number of queries, by the ledger.
        max_epsilon, max_queries: the policy's limits, if any.
        frozen: the settings that the node cannot enforce.
        gap: why the ledger may lack runs; empty if it is complete.
        missed: the runs that a confirmation would charge.
        scope: the delta, unit and assumptions of ``epsilon``, and the runs that it does not count.
    """

    data: str
    epsilon: float
    max_epsilon: float | None
    queries: int
    max_queries: int | None
    frozen: tuple[str, ...]
    gap: str
    missed: tuple[MissedCost, ...]
    scope: str = ""


class BudgetList(Message, frozen=True):
    """Response to :class:`ShowBudgets` and :class:`ConfirmBudget`."""

    tag = "hansa.control.budget-list/1"
    discloses = "this node's spend on its datasets, to its owner"

    datasets: tuple[DatasetBudget, ...]
