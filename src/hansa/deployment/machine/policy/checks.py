"""Checks of a run against a node's policy. A refusal cites the line of ``node.toml`` that applies.

:func:`check` applies everything that the plan and the request decide. The other public checks need more, so the node
calls them once it has that: its own rows, the other machines' keys, its privacy spend (:mod:`.budget_checks`), or its
earlier queries (:mod:`.query_checks`).

Each check reads a :class:`~hansa.deployment.wire.plan_summary.PlanSummary`, which documents its fields, and raises
through :func:`.refusal.refuse`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import final

from hansa.config import registry
from hansa.config.respell import find_component_renames
from hansa.core.disclosure.outline import PER_SITE_REASON, find_violations
from hansa.core.privacy.claim import DPClaim
from hansa.core.terms import UNCOUNTED
from hansa.deployment.identity.coordinator_names import POLICY_PREFIX, is_coordinator_of, to_policy_name
from hansa.deployment.machine.policy import floors
from hansa.deployment.machine.policy.budget_checks import check_privacy
from hansa.deployment.machine.policy.definition_checks import check_definitions
from hansa.deployment.machine.policy.noise_checks import check_delta, check_noise, replaces_output_checker
from hansa.deployment.machine.policy.refusal import refuse
from hansa.deployment.machine.policy.rules import Required, is_listed
from hansa.deployment.machine.policy.table import ANY, HUB, Policy, abbreviate
from hansa.deployment.wire.plan_summary import PlanSummary, StageSummary, summary_of
from hansa.errors import PolicyRefused
from hansa.plan import Plan
from hansa.privacy.claims import list_claims


@final
@dataclass(frozen=True)
class RunRequest:
    """The hub's request that a party take part in a run. The plan is sent separately.

    Args:
        run: the run ID.
        digest: the plan's digest, as the submitter sent it.
        submitter: the submitter's name, as :func:`submitter_name` returns it.
        data: the name of the requested dataset.
        parties: the names of the data owners.
        server: the machine that runs the server role: ``"hub"`` or a party's name; empty if the protocol has no server.
        helper: the machine that runs a fleet's helper; empty for other protocols.
        party: the name of the party that checks the request; if empty, it may be any of them.
    """

    run: str
    digest: str
    submitter: str
    data: str
    parties: tuple[str, ...]
    server: str = HUB
    helper: str = field(default="", kw_only=True)
    party: str = field(default="", kw_only=True)


def check(policy: Policy, plan: Plan | PlanSummary, request: RunRequest, *, claims: Sequence[DPClaim] = ()) -> None:
    """Check a run against the policy.

    Args:
        policy: the party's policy.
        plan: the plan as the party itself parsed it, or its summary from another of the party's processes.
        request: the hub's request.
        claims: the DP claims of a plan that is given as a summary. Without them, its noise counts for nothing.

    Raises:
        PolicyRefused: the run is not allowed. The message cites the policy line and is sent to the submitter, so it
            shows the requested value but not the lists that may concern others (submitters, data, code, servers,
            digests).

    >>> from hansa import FedAvg
    >>> from hansa.learners import Softmax
    >>> plan = Plan(FedAvg(rounds=5, cohort=4), Softmax())
    >>> check(Policy(), plan, RunRequest("r1", plan.digest, "ada", "hearts", ("a", "b", "c", "d")))
    Traceback (most recent call last):
    hansa.errors.PolicyRefused: policy: [policy] protocols allows nothing, so it does not allow fedavg
    """
    if isinstance(plan, Plan):
        claims = list_claims(plan)
        plan = summary_of(plan)

    digests = (plan.digest, *plan.former_digests)
    if request.digest not in digests:
        raise PolicyRefused(
            f"plan digest mismatch: the plan has {plan.digest[:16]}, but the request is for "
            f"{abbreviate(request.digest[:16])}. The plan changed in transit; submit it again."
        )

    if policy.rules and not policy.grants(request.data, request.submitter):
        refuse(
            policy, "rules", f"do not let {abbreviate(request.submitter)} use the dataset {abbreviate(request.data)}"
        )

    # From here on, the policy is that of the rule which applies to this run, if there is one.
    protocol = registry.standard_name("protocols", plan.protocol)
    run_policy = policy.select(request.data, request.submitter, protocol)

    _check_allowlists(run_policy, plan, request, protocol)
    check_definitions(run_policy, plan)
    _check_terms(run_policy, plan, request, claims)
    for query in plan.driver_queries:
        _check_driver_query(policy, run_policy, query, request)


def _check_driver_query(policy: Policy, run_policy: Policy, query: PlanSummary, request: RunRequest) -> None:
    """Check a driver's query as if it were submitted alone. The driver's plan has passed the other allowlists for it."""
    protocol = registry.standard_name("protocols", query.protocol)
    if not run_policy.covers(request.data, request.submitter, protocol):
        allowed = _quoted(_standard_names("protocols", run_policy.protocols))
        refuse(run_policy, "protocols", f"= {allowed} does not allow {protocol}, which the driver's queries need")

    # A run has one approval and one output checker. They must not replace those that the owner has set for queries.
    if policy.select(request.data, request.submitter, protocol) != run_policy:
        reason = f"set other terms for {protocol} than for a driver; submit the driver's queries as runs of their own"
        refuse(policy, "rules", reason)

    if run_policy.limit_of(request.data) is not None:
        remedy = "submit them as runs of their own, with record_level_dp"
        refuse(run_policy, "max_epsilon", f"does not allow a driver's queries, which are exact; {remedy}")

    _check_terms(run_policy, query, request, claims=())


def _check_terms(policy: Policy, plan: PlanSummary, request: RunRequest, claims: Sequence[DPClaim]) -> None:
    """Check a plan's settings against everything in the run's policy except its allowlists."""
    _check_stages(policy, plan)
    _check_group_sizes(policy, plan, request)

    # A budget refuses every exact query, so the remedies of the rules for exact queries would not help under it.
    check_privacy(policy, plan, request.data)

    _check_row_counts(policy, plan, claims)
    _check_disclosure_rules(policy, plan)
    _check_workload(policy, plan, request.data)
    _check_reason_codes(policy, plan, request.party)
    for setting, reason in floors.find_violations(policy, plan, request.data, len(request.parties)):
        refuse(policy, setting, reason)
    check_delta(policy, plan)
    _check_trust_in_hub(policy, plan, request)
    _check_population(policy, plan)


def check_local_data(policy: Policy, plan: PlanSummary, data: str, rows: int | None, labelled: bool) -> None:
    """Raise ``PolicyRefused`` if a floor that depends on the rows of the dataset ``data`` is violated."""
    for setting, reason in floors.find_data_violations(policy, plan, data, rows, labelled):
        refuse(policy, setting, reason)


def check_lazy_batches(policy: Policy, plan: PlanSummary, smallest_batch: int | None) -> None:
    """Raise ``PolicyRefused`` if lazy data may give smaller batches than ``min_batch_size``."""
    reason = floors.find_lazy_violation(policy, plan, smallest_batch)
    if reason:
        refuse(policy, "min_batch_size", reason)


def check_peers(policy: Policy, fingerprints: Mapping[str, str]) -> None:
    """Check the other machines of a run, by name with their key fingerprints, against ``peers``.

    Raises:
        PolicyRefused: a machine is not listed, or presents another key.
    """
    reason = floors.find_unlisted_peer(policy, fingerprints)
    if reason:
        refuse(policy, "peers", reason)


def _standard_names(group: str, names: Sequence[str]) -> list[str]:
    """Return the standard spellings, so that a policy in either spelling matches a plan in either."""
    return [registry.standard_name(group, name) for name in names]


def _check_allowlists(policy: Policy, plan: PlanSummary, request: RunRequest, protocol: str) -> None:
    """Check that the policy lists the run's components, submitter, dataset, digest, code and server."""
    _require_listed(policy, "protocols", _standard_names("protocols", policy.protocols), protocol, show_list=True)
    for learner in (plan.learner, *plan.own_learners):
        if learner:
            _require_listed(policy, "learners", policy.learners, learner, show_list=True)

    _require_listed(policy, "submitters", policy.submitters, request.submitter)
    _require_listed(policy, "data", policy.data, request.data)

    digests = (plan.digest, *plan.former_digests)
    if policy.plan_digests and not any(digest in policy.plan_digests for digest in digests):
        refuse(policy, "plan_digests", f"does not list this plan's digest {plan.digest[:16]}")

    for code in plan.code:
        if not registry.is_listed(code, policy.allowlist):
            setting = registry.name_allowlist(code)
            _require_listed(policy, setting, getattr(policy, setting), code)

    has_server = plan.served
    if is_coordinator_of(request.server, request.submitter):
        _check_submitter_as_aggregator(policy, request)
    elif has_server:
        _require_listed(policy, "aggregators", policy.aggregators, request.server)
    elif request.server:
        raise PolicyRefused(
            f"{protocol} has no server, but the request names {abbreviate(request.server)}; submit it again"
        )


def _check_submitter_as_aggregator(policy: Policy, request: RunRequest) -> None:
    """Check that the policy lets the submitter's own machine run the server."""
    name = to_policy_name(request.server, request.submitter)
    if not {ANY, POLICY_PREFIX + ANY, name} & set(policy.aggregators):
        remedy = f'ask the node\'s owner to add "{name}", or name a node that it allows with --server'
        refuse(policy, "aggregators", f"does not allow a driver on the submitter's machine; {remedy}")


def _check_population(policy: Policy, plan: PlanSummary) -> None:
    """Check a fleet's population as the dataset that it is, because the submitter can give the run any dataset name."""
    population = plan.safeguards.population if plan.safeguards else ""
    if population:
        _require_listed(policy, "data", policy.data, population)
        check_privacy(policy, plan, population)


def _check_trust_in_hub(policy: Policy, plan: PlanSummary, request: RunRequest) -> None:
    """Under ``trust_hub = false``, refuse a plan that is charged to a budget if its epsilon relies on an honest hub."""
    population = plan.safeguards.population if plan.safeguards else ""
    has_limit = any(policy.limit_of(name) is not None for name in (request.data, population) if name)
    if policy.trust_hub or plan.expense is None or not has_limit:
        return

    if plan.terms.has_devices:  # its helper adds the noise, and no sampling amplifies it
        reason = "noise that the hub adds; run the helper on a node" if request.helper == HUB else ""
    else:
        reason = floors.find_trust_in_hub(policy, plan, hub_serves=request.server == HUB)
    if reason:
        refuse(policy, "trust_hub", f"= false does not let max_epsilon count {reason}")


def _check_stages(policy: Policy, plan: PlanSummary) -> None:
    """Check that the plan's aggregation has no forbidden stage, and each required one within its bounds."""
    names = _standard_names("stages", [stage.name for stage in plan.stages])
    nested_names = plan.safeguards.nested_stages if plan.safeguards else ()
    forbidden = _standard_names("stages", policy.forbid_stages)
    protocol = registry.standard_name("protocols", plan.protocol)

    for name in (*names, *nested_names):
        if name in forbidden:
            refuse(policy, "forbid_stages", f"= {_quoted(forbidden)} does not allow the stage {name}")

    for requirement in policy.require_stages:
        required = registry.standard_name("stages", requirement.stage)
        if not plan.stages:
            refuse(policy, "require_stages", f"requires the stage {required}, but {protocol} uses no aggregation")

        # A stage may occur several times, and one occurrence within the bounds is enough.
        occurrences = [stage for stage, name in zip(plan.stages, names, strict=True) if name == required]
        if not occurrences:
            refuse(policy, "require_stages", f"requires the stage {required}, which the plan's aggregation lacks")

        violations = [_violated_bound(stage, requirement) for stage in occurrences]
        if all(violations):
            refuse(policy, "require_stages", f"requires the stage {required} with {violations[0]}")


def _violated_bound(stage: StageSummary, requirement: Required) -> str:
    """Describe the first bound that a stage's settings violate; "" if there is none."""
    # The summary has the settings under their former names. The comparisons are negated so that NaN violates a bound.
    renames = find_component_renames("stages", stage.name)
    for name, bound in requirement.min.items():
        value = stage.numbers.get(renames.former(name))
        if value is None or not value >= bound:
            return f"{renames.standard(name)} of at least {bound:g}, not {value}"

    for name, bound in requirement.max.items():
        value = stage.numbers.get(renames.former(name))
        if value is None or not value <= bound:
            return f"{renames.standard(name)} of at most {bound:g}, not {value}"

    return ""


def _check_group_sizes(policy: Policy, plan: PlanSummary, request: RunRequest) -> None:
    """Check that the run has enough parties, and that no sum that it reveals is over fewer than ``min_parties``."""
    terms = plan.terms
    if plan.expense is not None and len(request.parties) < terms.min_parties:
        raise PolicyRefused(
            f"the plan's privacy budget assumes {terms.min_parties} parties with data, "
            f"but the run has {len(request.parties)}"
        )

    minimum = policy.min_parties
    min_aggregate = terms.min_contributions(frozenset(request.parties))

    if plan.group_size is not None and plan.group_size < minimum:
        if plan.group_size == 1 and plan.safeguards and plan.safeguards.driver:
            subject = (
                'a driver that sees each reply; set visibility = "sums" (--secure-aggregation for a Flower app), or ask'
                " the node's owner for min_parties = 1"
            )
        elif plan.group_size == 1:
            subject = "a plan that reveals each party's individual result; see `hansa explain`"
        else:
            subject = f"groups of {plan.group_size}, whose sums the aggregator sees"
        refuse(policy, "min_parties", f"= {minimum} does not allow {subject}")

    if min_aggregate < minimum:
        remedy = "raise the cohort or the quorum"
        refuse(policy, "min_parties", f"= {minimum} does not allow an aggregate of {min_aggregate}; {remedy}")


def _check_row_counts(policy: Policy, plan: PlanSummary, claims: Sequence[DPClaim]) -> None:
    """Check that no statistic and no intersection is of fewer rows than the policy requires."""
    rows_per_value = plan.rests_on
    if replaces_output_checker(policy, plan, claims):
        check_noise(policy, claims)
    elif registry.standard_name("protocols", plan.protocol) == "boosting":
        if policy.output_checker.checks_training and rows_per_value is not None and rows_per_value < policy.min_rows:
            remedy = f"set the learner's min_samples_leaf to at least {policy.min_rows}"
            refuse(policy, "min_rows", f"= {policy.min_rows} does not allow leaves of {rows_per_value} rows; {remedy}")
    elif rows_per_value is not None and rows_per_value < policy.min_rows:
        remedy = (
            "raise the protocol's min_rows, or set record_level_dp with an epsilon of at most 10 and a delta of at most "
            f"{policy.max_delta:g}"
        )
        if rows_per_value > 1:
            cause = f"statistics computed from {rows_per_value} rows"
        else:
            # Exact event times count as single rows whatever the protocol's min_rows, so their remedy comes first.
            cause = "statistics computed from single rows"
            remedy = (
                'give a survival query a grid, and a Cox query either strata = "site" or a grid without robust. '
                f"Otherwise {remedy}"
            )
        refuse(policy, "min_rows", f"= {policy.min_rows} does not allow {cause}; {remedy}")

    intersection = plan.terms.common
    if intersection is not None and intersection < policy.min_intersection:
        refuse(
            policy,
            "min_intersection",
            f"= {policy.min_intersection} does not allow an intersection of {intersection} rows; raise "
            "min_intersection in the plan's PSI settings",
        )


def _check_disclosure_rules(policy: Policy, plan: PlanSummary) -> None:
    """Apply the disclosure rules that need no rows. The output checker applies the others, and these again, to the data."""
    outline = plan.safeguards.outline if plan.safeguards else None
    if outline is None:
        return

    if outline.per_site and not policy.per_site_output:
        refuse(policy, "per_site_output", PER_SITE_REASON)

    rules = policy.output_checker.for_plan(policy.min_rows).rules
    for setting, reason in find_violations(rules, outline):
        refuse(policy, f"disclosure.{setting}", reason)


def _check_workload(policy: Policy, plan: PlanSummary, data: str) -> None:
    """Check the run's number of rounds, its predictions per day and its deadline."""
    terms = plan.terms
    if policy.max_rounds and not _is_within(terms.rounds, policy.max_rounds):
        refuse(policy, "max_rounds", f"= {policy.max_rounds} does not allow {_or_unlimited(terms.rounds)} rounds")

    # Any run may evaluate before training and after each round. A driver's further evaluations are rounds of work too.
    evaluations = plan.safeguards.driver_evaluations if plan.safeguards else 0
    if policy.max_rounds and evaluations > policy.max_rounds + 1:
        refuse(policy, "max_rounds", f"= {policy.max_rounds} does not allow {evaluations} evaluations")

    max_rows = policy.max_rows_per_day.get(data, policy.max_rows_per_day.get(ANY))
    if max_rows is not None and terms.rows_a_day is not None and terms.rows_a_day > max_rows:
        if terms.rows_a_day == UNCOUNTED:
            requested = f"{plan.protocol}, which does not count rows; use prediction_service"
        else:
            requested = f"predictions for {terms.rows_a_day} rows in 24 hours"
        refuse(policy, "max_rows_per_day", f"= {max_rows} does not allow {requested}")

    if not _is_within(terms.timeout, policy.max_deadline):
        requested = f"a deadline of {_or_unlimited(terms.timeout)} seconds"
        refuse(policy, "max_deadline", f"= {policy.max_deadline:g} does not allow {requested}")


def _check_reason_codes(policy: Policy, plan: PlanSummary, party: str) -> None:
    """Check that the plan asks for this party's reason codes only if its owner has chosen to share them."""
    hosts = plan.safeguards.share_reasons if plan.safeguards else ()
    is_asked = party in hosts if party else bool(hosts)
    if is_asked and not policy.share_reasons:
        remedy = "remove this node from the plan's share_reasons, or ask its owner"
        refuse(policy, "share_reasons", f"= false does not allow reason codes that name this node's features; {remedy}")


def _is_within(value: float | None, limit: float) -> bool:
    """Return whether a value is at most a limit. None, which means unlimited, and NaN are not."""
    return value is not None and value <= limit


def _or_unlimited(value: float | None) -> str:
    return "an unlimited number of" if value is None else f"{value:g}"


def _quoted(values: Sequence[str]) -> str:
    return "[" + ", ".join(f'"{value}"' for value in values) + "]"


def _require_listed(
    policy: Policy, setting: str, allowed: Sequence[str], requested: str, show_list: bool = False
) -> None:
    """Refuse a value that an allowlist lacks. Only with ``show_list`` does the refusal reveal the list."""
    if is_listed(requested, allowed):
        return

    description = requested if show_list else abbreviate(requested)
    if not allowed:
        refuse(policy, setting, f"allows nothing, so it does not allow {description}")
    if show_list:
        refuse(policy, setting, f"= {_quoted(allowed)} does not allow {description}")
    refuse(policy, setting, f"does not allow {description}")
