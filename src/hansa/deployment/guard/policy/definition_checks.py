"""The checks of a plan that defines a cohort, variables, a target or features."""

from __future__ import annotations

from collections.abc import Sequence

from hansa.core.disclosure.outline import is_allowed_column
from hansa.core.plurals import format_count
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.strength import MAX_STRONG_EPSILON
from hansa.deployment.guard.policy.refusal import Violations, refuse
from hansa.deployment.guard.policy.table import Policy
from hansa.deployment.wire.plan_summary import PlanSummary


def check_definitions(policy: Policy, plan: PlanSummary) -> Violations:
    """Apply the rules for definitions that need no rows."""
    if plan.definitions is None:
        return

    if policy.expressions == "none":
        remedy = "remove them from the plan, or ask the node's owner to allow them"
        kinds = "a study cohort, variables, a target or features"
        if any(item.kind == "formula" for item in plan.definitions.items):
            kinds += ", nor arithmetic or splines in a formula"
        if any(item.kind == "selection" for item in plan.definitions.items):
            kinds += ", nor a query with where"
        options = [item.name for item in plan.definitions.items if item.kind == "option"]
        if options:
            kinds += f", nor options that differ from the binding's ({', '.join(options)})"
        if plan.definitions.optional_columns:
            kinds += ", nor optional_columns"
        yield "expressions", f'= "none" does not allow {kinds}; {remedy}'

    for name in plan.definitions.columns:
        if not is_allowed_column(policy.disclosure, name):
            yield (
                "disclosure.columns",
                f"does not allow a definition to read {name!r}; remove it from the plan, or ask the owner to list it",
            )


def follows_plan_source(policy: Policy) -> bool:
    """Return whether a plan's source may choose rows or labels by options that ``[preparation]`` lacks, such as a text's label.

    A plan does not declare those as definitions, so they apply only if the owner reads each plan or allows any.
    """
    is_read = policy.approval == "manual" and policy.expressions != "none"
    lists_columns = policy.disclosure is not None and bool(policy.disclosure.columns)
    return (is_read or policy.expressions == "any") and not lists_columns


def find_threshold(policy: Policy, plan: PlanSummary, claims: Sequence[DPClaim]) -> int:
    """Return the number of people below which a plan's definitions must not set any apart; 1 if noise protects them.

    Under DP, a refusal that depends on the rows would be an output without noise. A guarantee too weak to protect anyone
    does not count, or a submitter could switch the threshold off with negligible noise.
    """
    if plan.driver_queries:  # they are exact, whatever protects the driver's training
        return policy.min_rows

    # The policy has already refused a query whose noise is too weak; see `check_noise`.
    has_noisy_query = bool(plan.question and claims)
    if has_noisy_query or any(protects_rows(policy, claim) for claim in claims):
        return 1
    return policy.min_rows


def has_exact_model(policy: Policy, plan: PlanSummary, claims: Sequence[DPClaim]) -> bool:
    """Return whether a plan may train or evaluate a model on rows that no strong noise protects."""
    predicts = plan.terms.rows_a_day is not None or bool(plan.terms.period)  # it answers for single rows by design
    return not (plan.only_queries or predicts or any(protects_rows(policy, claim) for claim in claims))


def protects_rows(policy: Policy, claim: DPClaim) -> bool:
    """Return whether a claim is strong enough to stand in for the rules that count rows."""
    # The epsilon of DP-SGD depends on each party's number of examples, so only a budget bounds it in advance.
    epsilon = claim.budget if claim.epsilon is None else claim.epsilon
    is_strong = epsilon is not None and epsilon <= MAX_STRONG_EPSILON and claim.delta <= policy.max_delta
    return is_strong and claim.unit in ("example", "client")


def check_training_cohort(policy: Policy, plan: PlanSummary, claims: Sequence[DPClaim], people: int) -> None:
    """Check that a plan trains on a study cohort of enough of this site's people. The output checker judges that of a query.

    Raises:
        PolicyRefused: it does not. The message depends on the rows, so only the owner may see it.
    """
    if plan.definitions is None or plan.only_queries:
        return

    threshold = find_threshold(policy, plan, claims)
    if threshold > 1 and people < threshold:
        size = format_count(people, "person", "people")
        refuse(policy, "min_rows", f"= {policy.min_rows} does not allow training on a study cohort of {size}")
