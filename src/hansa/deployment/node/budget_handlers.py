"""What a node does for the requests of ``hansa budget``."""

from __future__ import annotations

from hansa.deployment.guard.ledger.freezing import describe_gaps
from hansa.deployment.guard.ledger.owner_messages import BudgetList, ConfirmBudget, DatasetBudget, MissedCost
from hansa.deployment.guard.policy import ANY
from hansa.deployment.guard.policy.query_checks import count_queries
from hansa.deployment.node.node import Node
from hansa.errors import ConfigError


def list_budgets(node: Node) -> BudgetList:
    """Return the budget of each dataset that the node binds."""
    return BudgetList(tuple(_describe_budget(node, data) for data in sorted(node.settings.data)))


def confirm_budget(node: Node, request: ConfirmBudget) -> BudgetList:
    """Charge a dataset's missed runs, unfreeze it, and return its new budget."""
    data = request.data
    if data not in node.settings.data:
        raise ConfigError(f"no dataset named {data!r} is bound in node.toml; see: hansa budget")

    node.ledger_recovery.confirm(data, epsilon=request.epsilon, queries=request.queries)
    return BudgetList((_describe_budget(node, data),))


def _describe_budget(node: Node, data: str) -> DatasetBudget:
    policy = node.settings.policy
    limit = policy.limit_of(data)
    ledger = node.budgets.ledger
    gaps = ledger.gaps.list_open(data)

    missed = []
    for run, _, charge in node.ledger_recovery.list_missed(data):
        epsilon = None if charge.expense is None else float(charge.expense.epsilon)
        missed.append(MissedCost(run, epsilon, is_query=charge.query is not None, rows=charge.rows_per_day))

    return DatasetBudget(
        data=data,
        epsilon=node.budgets.spent(data),
        max_epsilon=None if limit is None else float(limit),
        queries=count_queries(ledger.queries.about(data)),
        max_queries=policy.max_queries.get(data, policy.max_queries.get(ANY)),
        frozen=node.budgets.list_frozen(data),
        gap=describe_gaps(gaps) if gaps else "",
        missed=tuple(missed),
        scope=node.budgets.balance(data).qualify(),
    )
