"""The check of a run against its dataset's lifetime privacy budget, ``max_epsilon``.

A run is a pair of its ``Expense``, which is its privacy loss, and the number of answers for which it is charged. A budget
holds under one neighbouring *relation*: a unit, example or client, and an adjacency, add/remove or replace-one.
"""

from __future__ import annotations

from collections.abc import Sequence

from hansa.config import registry
from hansa.core.privacy.claim import format_scope
from hansa.core.privacy.relation import Relation, count_steps
from hansa.deployment.guard.policy.refusal import refuse
from hansa.deployment.guard.policy.table import Policy
from hansa.deployment.wire.plan_summary import PlanSummary
from hansa.privacy.claims import find_noise_source
from hansa.privacy.renyi_filter import RELATIONS, Expense, compose_deltas, find_relation, lifetime, list_charges
from hansa.privacy.statement import Statement


def bounds_persons(plan: PlanSummary, statement: Statement | None) -> bool:
    """Return whether a plan's DP claims hold for all rows of a person. One for a whole site always does."""
    learners = [registry.find_learner_entry(name) for name in (plan.learner, *plan.own_learners) if name]
    by_learner = all(learner is not None and learner.bounds_persons for learner in learners)
    by_protocol = plan.safeguards.noise_bounds_persons

    row_claims = [claim for claim in statement.dp if claim.unit != "client"] if statement else []
    return all(by_learner if find_noise_source(claim) in ("learner", "shares") else by_protocol for claim in row_claims)


def require_bounded_persons(policy: Policy, plan: PlanSummary, statement: Statement | None, data: str) -> None:
    """Raise ``PolicyRefused`` if a dataset that names its persons has a budget, and the plan's noise covers only a row."""
    if policy.limit_of(data) is not None and not bounds_persons(plan, statement):
        remedy = "use a built-in protocol, and for DP-SGD one of the learners linear, softmax, mlp, pretrained, torch, torch_loop"
        refuse(policy, "max_epsilon", f"is a budget per person, but the plan's noise covers only one row; {remedy}")


def check_privacy(policy: Policy, plan: PlanSummary, data: str, spent: Sequence[tuple[Expense, int]] = ()) -> None:
    """Check that a run stays within its dataset's lifetime privacy budget.

    Args:
        policy: the party's policy.
        plan: the plan's summary.
        data: the name of the requested dataset.
        spent: the privacy loss of each other run on the dataset, with the number of answers it got or may still get.

    Raises:
        PolicyRefused: the run is not allowed; the message cites the policy line.
    """
    limit = policy.limit_of(data)
    if limit is None:
        return

    if plan.expense is None:
        if plan.question:
            remedy = "set record_level_dp in [protocol]"
        elif plan.protocol == "evaluate":
            remedy = (
                "hansa evaluate reports exact figures, so leave this site out, or have its owner evaluate a local file."
                " A private training evaluates its own model, with evaluation_share in [privacy]"
            )
        else:
            remedy = "add a [privacy] table to the plan"
        refuse(policy, "max_epsilon", f"= {limit:g} requires a privacy budget; {remedy}")

    # The run is charged as if the party took part as often as the plan allows.
    run = (plan.expense, plan.expense.answers)
    relation = _require_relation(policy, spent, run)

    # Without an RDP curve, as under example-level DP, the plan's delta must be converted to the budget's relation.
    has_rdp_curve = bool(plan.expense.divergences)
    if has_rdp_curve:
        delta = plan.expense.delta
    else:
        delta = compose_deltas([run], policy.max_delta, relation)
    if delta > policy.max_delta:
        converted = "" if delta == plan.expense.delta else f", which the plan has under {relation.adjacency} adjacency"
        refuse(
            policy,
            "max_delta",
            f"= {policy.max_delta:g} does not allow a delta of {delta:g}{converted}; lower the plan's delta",
        )

    total = lifetime([*spent, run], policy.max_delta, relation=relation)
    if total > limit:
        spent_epsilon = lifetime(spent, policy.max_delta, relation=relation)
        detail = f", of which other runs on this dataset account for {spent_epsilon:.3g}" if spent_epsilon else ""
        scope = format_scope(compose_deltas([*spent, run], policy.max_delta, relation), *relation)
        refuse(policy, "max_epsilon", f"= {limit:g} does not allow an epsilon of {total:.3g}{detail} ({scope})")


def _require_relation(policy: Policy, spent: Sequence[tuple[Expense, int]], run: tuple[Expense, int]) -> Relation:
    """Return the neighbouring relation of a dataset's budget, after checking that the run has a guarantee under it.

    It is the first relation that the policy allows and under which all earlier runs have a guarantee. If none was
    charged yet, this run decides.
    """
    expense, _ = run
    charged = list_charges(spent)
    relation = find_relation(charged or [run], policy.relations)
    # count_steps is None if a guarantee under the first relation implies none under the second.
    if relation is None or not count_steps(expense.relation, relation):
        refuse(policy, "max_epsilon", _explain_other_relation(policy, charged, run, relation))
    return relation


def _explain_other_relation(
    policy: Policy, charged: Sequence[tuple[Expense, int]], run: tuple[Expense, int], relation: Relation | None
) -> str:
    """Return why a run cannot be charged under the budget's ``relation``, which is None if no allowed one fits."""
    expense, _ = run
    if charged and relation is None:
        cause = "earlier runs on this dataset have no such guarantee; the node's owner can"
    else:
        cause = (
            f"the plan's guarantee ({expense.relation}) does not imply one; change the plan, or ask the node's owner to"
        )

    # The remedy suggests a relation under which the earlier runs and this one all have a guarantee.
    common = find_relation([*charged, run]) or RELATIONS[-1]
    remedy = f'set epsilon_unit = "{common.unit}" and epsilon_adjacency = "{common.adjacency}"'

    budget_relation = relation or policy.relations[-1]
    return f"is a budget for one relation ({budget_relation}), but {cause} {remedy}"
