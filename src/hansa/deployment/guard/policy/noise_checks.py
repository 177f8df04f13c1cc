"""When a plan's noise may stand in for the output checker, and the policy's bound on delta.

The output checker cannot run under noise, because its verdict on the exact counts would be an output without any. So a
plan with noise is allowed only if that noise protects single rows at least as well. The submitter chooses the noise, and
could otherwise switch the checker off with a negligible amount.
"""

from __future__ import annotations

from collections.abc import Sequence

from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.strength import MAX_STRONG_EPSILON
from hansa.deployment.guard.policy.refusal import Violations
from hansa.deployment.guard.policy.table import Policy
from hansa.deployment.wire.plan_summary import PlanSummary
from hansa.privacy.claims import has_central_noise, has_distributed_noise


def replaces_output_checker(policy: Policy, plan: PlanSummary, claims: Sequence[DPClaim]) -> bool:
    """Return whether the plan has noise, and releases sums that the output checker would otherwise judge."""
    if plan.question:
        return bool(claims)

    is_boosting = plan.protocol == "boosting"
    return is_boosting and bool(claims) and policy.disclosure.check_training


def has_strong_noise(policy: Policy, claims: Sequence[DPClaim]) -> bool:
    """Return whether one of a plan's DP claims protects single rows against the server."""
    return any(not _find_shortfall(policy, claim) for claim in claims)


def check_noise(policy: Policy, claims: Sequence[DPClaim]) -> Violations:
    """Check that one of a plan's DP claims is strong enough to replace ``min_rows`` and the disclosure rules."""
    allows_single_rows = policy.min_rows <= 1
    shortfalls = [_find_shortfall(policy, claim) for claim in claims]
    if allows_single_rows or not all(shortfalls):
        return

    remedy = (
        f"remove the noise, or set record_level_dp with an epsilon of at most {MAX_STRONG_EPSILON:g} and a delta of at most "
        f"{policy.max_delta:g} (max_delta)"
    )
    yield "min_rows", f"= {policy.min_rows} cannot be checked under noise, and does not allow {shortfalls[0]}; {remedy}"


def _find_shortfall(policy: Policy, claim: DPClaim) -> str:
    """Describe the noise of a claim that leaves single rows unprotected; empty if it protects them."""
    if has_central_noise(claim):
        return "noise that only the server adds, after it has seen the exact sums"

    # The pooled scope trusts the server too. The scope "site" trusts no one, and so no share of noise but its own.
    if has_distributed_noise(claim) and policy.disclosure.scope == "site" and not policy.peers:
        return 'noise that nodes share, which the scope "site" counts only among listed peers'

    # One row can reverse a site's clipped sums, so under client-level DP its epsilon is that of replacing the site.
    epsilon = claim.epsilon if claim.replace_epsilon is None else claim.replace_epsilon
    if epsilon is None:
        return "noise whose epsilon this node cannot compute"
    if claim.is_per_round:
        return "noise whose epsilon covers only one of an unlimited number of rounds"
    if not epsilon <= MAX_STRONG_EPSILON:
        return f"noise with an epsilon of {epsilon:.4g} for one row"
    if claim.delta > policy.max_delta:
        return f"noise with a delta of {claim.delta:g}"
    return ""


def check_delta(policy: Policy, plan: PlanSummary) -> Violations:
    """Under ``check_every_delta``, check the delta that a plan chooses, even if no budget is charged for it."""
    if policy.check_every_delta and plan.expense is not None and plan.expense.delta > policy.max_delta:
        requested = f"a delta of {plan.expense.delta:g}"
        yield "max_delta", f"= {policy.max_delta:g} does not allow {requested}; lower the plan's delta"
