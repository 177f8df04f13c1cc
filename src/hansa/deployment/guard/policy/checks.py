"""Checks of a run against a node's policy. A refusal cites the line of ``node.toml`` that applies.

:func:`list_obstacles` applies everything that the plan and the request decide. The other public checks need more, so the node
calls them once it has that: its own rows, the other machines' keys, its privacy spend (:mod:`.budget_checks`), or its
earlier queries (:mod:`.query_checks`).

Each check reads a :class:`~hansa.deployment.wire.plan_summary.PlanSummary`, which documents its fields.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, final

from msgspec import structs

from hansa.config import registry
from hansa.config.toml import inline
from hansa.core.disclosure.outline import PER_SITE_REASON, find_violations
from hansa.core.initial_model import SCHEME
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.strength import MAX_STRONG_EPSILON
from hansa.core.terms import UNCOUNTED
from hansa.core.update import UNREACHED_CLIP_NORM
from hansa.deployment.guard.policy import floors
from hansa.deployment.guard.policy.budget_checks import check_privacy
from hansa.deployment.guard.policy.definition_checks import check_definitions
from hansa.deployment.guard.policy.noise_checks import (
    check_delta,
    check_noise,
    has_strong_noise,
    replaces_output_checker,
)
from hansa.deployment.guard.policy.refusal import Violations, cite, collect_into, refuse, refuse_if_any
from hansa.deployment.guard.policy.table import (
    ANY,
    HUB,
    STABLE,
    Policy,
    Required,
    abbreviate,
    is_listed,
    is_vertical_model,
)
from hansa.deployment.identity.coordinator_names import POLICY_PREFIX, is_coordinator_of, to_policy_name
from hansa.deployment.wire.plan_summary import PlanSummary, StageSummary, summary_of
from hansa.deployment.wire.reasons import Obstacle, format_admit_command
from hansa.plan import Plan
from hansa.privacy.claims import list_claims

_ASK_TO_ADD: Final = "ask the owner to add it"
_SECURE_STAGES: Final = frozenset(("secure_sum", "secure_groups", "two_server_sum", "encrypted_sum", "verifiable_sum"))
_MAX_PDO: Final = 100
"""The finest scale of a scorecard. The finer its points, the fewer combinations of a host's bands share a total."""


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
    """Raise ``PolicyRefused`` with all that :func:`list_obstacles` finds, if it finds anything."""
    refuse_if_any(list_obstacles(policy, plan, request, claims=claims))


def list_obstacles(
    policy: Policy, plan: Plan | PlanSummary, request: RunRequest, *, claims: Sequence[DPClaim] = ()
) -> list[Obstacle]:
    """Return every reason for which a policy refuses a run. It needs no node, and reads no data.

    The submitter receives the reasons. So they show the requested values but no allowlist, and a submitter whom the policy
    does not allow learns only that.

    Args:
        policy: the party's policy.
        plan: the plan as the party itself parsed it, or its summary from another of the party's processes.
        request: the hub's request.
        claims: the DP claims of a plan that is given as a summary. Without them, its noise counts for nothing.

    >>> from hansa import FedAvg
    >>> from hansa.learners import Softmax
    >>> plan = Plan(FedAvg(rounds=5, cohort=4), Softmax())
    >>> request = RunRequest("r1", plan.digest, "ada", "hearts", ("a", "b", "c", "d"))
    >>> [obstacle.setting for obstacle in list_obstacles(Policy(submitters=("ada",)), plan, request)]
    ['protocols', 'learners', 'data']
    """
    if isinstance(plan, Plan):
        claims = list_claims(plan)
        plan = summary_of(plan)

    if request.digest != plan.digest:
        mismatch = f"the plan has {plan.digest[:16]}, but the request is for {abbreviate(request.digest[:16])}"
        return [f"plan digest mismatch: {mismatch}. The plan changed in transit; submit it again."]

    is_granted = policy.grants(request.data, request.submitter)
    if policy.rules and not is_granted:
        reason = f"do not let {abbreviate(request.submitter)} use the dataset {abbreviate(request.data)}"
        return [cite(policy, "rules", reason)]

    # From here on, the policy is that of the rule which applies to this run, if there is one.
    protocol = plan.protocol
    run_policy = policy.select(request.data, request.submitter, protocol)
    for violation in _check_listed(run_policy, "submitters", request.submitter):
        return [cite(run_policy, *violation)]

    violations = [*_check_allowlists(run_policy, plan, request, protocol), *check_definitions(run_policy, plan)]
    obstacles: list[Obstacle] = [cite(run_policy, *violation) for violation in violations]
    if request.server and not plan.served and not is_coordinator_of(request.server, request.submitter):
        obstacles.append(
            f"{protocol} has no server, but the request names {abbreviate(request.server)}; submit it again"
        )

    if not is_granted:  # the limits of one dataset concern only those who may use it
        request = replace(request, data=ANY)
    obstacles += _check_terms(run_policy, plan, request, claims)
    for query in plan.driver_queries:
        obstacles += _check_driver_query(policy, run_policy, query, request)

    return list(dict.fromkeys(obstacles))


def _check_driver_query(
    policy: Policy, run_policy: Policy, query: PlanSummary, request: RunRequest
) -> Iterator[Obstacle]:
    """Check a driver's query as if it were submitted alone. The driver's plan answers for the other allowlists."""
    protocol = query.protocol
    if not is_listed(protocol, run_policy.list_methods("protocols")):
        yield cite(
            run_policy, "protocols", f"does not allow {protocol}, which the driver's queries need; {_ASK_TO_ADD}"
        )
    elif policy.select(request.data, request.submitter, protocol) != run_policy:
        # A run has one approval and one output checker. They must not replace those that the owner has set for queries.
        reason = f"set other terms for {protocol} than for a driver; submit the driver's queries as runs of their own"
        yield cite(policy, "rules", reason)

    if run_policy.limit_of(request.data) is None:
        yield from _check_terms(run_policy, query, request, claims=())
    else:
        remedy = "submit them as runs of their own, with record_level_dp"
        yield cite(run_policy, "max_epsilon", f"does not allow a driver's queries, which are exact; {remedy}")


def _check_terms(policy: Policy, plan: PlanSummary, request: RunRequest, claims: Sequence[DPClaim]) -> list[Obstacle]:
    """Check a plan's settings against everything in the run's policy except its allowlists."""
    obstacles: list[Obstacle] = []
    if plan.expense is not None and len(request.parties) < plan.terms.min_parties:
        obstacles.append(
            f"the plan's privacy budget assumes {plan.terms.min_parties} sites with data, "
            f"but the run has {len(request.parties)}; invite more sites, or plan for fewer"
        )

    obstacles += _check_point_scale(plan)

    datasets = [request.data]
    if plan.safeguards.population and is_listed(plan.safeguards.population, policy.data):
        datasets.append(plan.safeguards.population)
    for dataset in datasets:
        with collect_into(obstacles):
            check_privacy(policy, plan, dataset)

    # A budget refuses every exact query, so the remedies of the rules for exact queries would not help under it.
    needs_noise = plan.question and plan.expense is None and policy.limit_of(request.data) is not None
    violations = [
        *_check_stages(policy, plan),
        *_check_group_sizes(policy, plan, request),
        *_check_coalitions(policy, plan, request),
        *_check_open_sums(policy, plan, request, claims),
        *_check_exact_histograms(policy, plan, request),
        *_check_language_model(policy, plan, request, claims),
        *(() if needs_noise else _check_row_counts(policy, plan, claims)),
        *_check_disclosure_rules(policy, plan),
        *_check_workload(policy, plan, request.data),
        *_check_reason_codes(policy, plan, request.party),
        *floors.find_violations(policy, plan, request.data, len(request.parties)),
        *check_delta(policy, plan),
        *_check_trust_in_hub(policy, plan, request, datasets),
    ]
    return [*obstacles, *(cite(policy, *violation) for violation in violations)]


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


def _check_allowlists(policy: Policy, plan: PlanSummary, request: RunRequest, protocol: str) -> Violations:
    """Check that the policy lists the run's components, dataset, digest, code and server."""
    yield from _check_method(policy, "protocols", protocol)
    for learner in filter(None, (plan.learner, *plan.own_learners)):
        yield from _check_method(policy, "learners", learner)

    # A fleet's population is checked as the dataset that it is, because the submitter can give the run any dataset name.
    yield from _check_listed(policy, "data", request.data)
    if plan.safeguards.population:
        yield from _check_listed(policy, "data", plan.safeguards.population)

    if policy.plan_digests and plan.digest not in policy.plan_digests:
        yield "plan_digests", f"does not list this plan's digest {plan.digest}; {_ASK_TO_ADD}"

    for code in plan.code:
        is_scored_file = code.startswith(SCHEME) and _leaves_evaluation_to_owner(policy, plan)
        if not is_scored_file and not policy.allows_reference(code):
            yield from _check_listed(policy, registry.name_allowlist(code), code)

    if is_coordinator_of(request.server, request.submitter):
        yield from _check_submitter_as_aggregator(policy, request)
    elif plan.served:
        yield from _check_listed(policy, "aggregators", request.server)


def _leaves_evaluation_to_owner(policy: Policy, plan: PlanSummary) -> bool:
    """Return whether a plan only scores a model, and the owner decides on it after reading which model and who else."""
    only_scores = bool(plan.safeguards.scored_weights)
    return only_scores and policy.allow_evaluation and policy.approval == "manual"


def _check_listed(policy: Policy, setting: str, requested: str) -> Violations:
    """Check that an allowlist has a value."""
    if not is_listed(requested, getattr(policy, setting)):
        yield setting, f"does not allow {abbreviate(requested)}; {_ASK_TO_ADD}"


def _check_method(policy: Policy, setting: str, name: str) -> Violations:
    """Check that the policy allows a protocol or a learner."""
    if is_listed(name, policy.list_methods(setting)):
        return

    cause = ""
    if STABLE in getattr(policy, setting):
        if policy.approval != "manual":
            cause = " under automatic approval"
        elif is_vertical_model(setting, name):
            cause = " without " + ("allow_split_learning" if policy.allow_vertical_models else "allow_vertical_models")
        else:
            cause = ", which is not a stable built-in"
    yield setting, f"does not allow {name}{cause}; {_ASK_TO_ADD}"


def _check_submitter_as_aggregator(policy: Policy, request: RunRequest) -> Violations:
    """Check that the policy lets the submitter's own machine run the server."""
    name = to_policy_name(request.server, request.submitter)
    if not {ANY, POLICY_PREFIX + ANY, name} & set(policy.aggregators):
        command = format_admit_command(request.run)
        remedy = f'ask the node\'s owner to add "{name}" ({command}), or name a node that it allows with --server'
        yield "aggregators", f"does not allow a driver on the submitter's machine; {remedy}"


def _check_trust_in_hub(policy: Policy, plan: PlanSummary, request: RunRequest, datasets: Sequence[str]) -> Violations:
    """Under ``trust_hub = false``, refuse a plan that is charged to a budget if its epsilon relies on an honest hub."""
    has_limit = any(policy.limit_of(name) is not None for name in datasets)
    if policy.trust_hub or plan.expense is None or not has_limit:
        return

    if plan.terms.has_devices:  # its helper adds the noise, and no sampling amplifies it
        reason = "noise that the hub adds; run the helper on a node" if request.helper == HUB else ""
    else:
        reason = floors.find_trust_in_hub(policy, plan, hub_serves=request.server == HUB)
    if reason:
        yield "trust_hub", f"= false does not let max_epsilon count {reason}"


def _check_stages(policy: Policy, plan: PlanSummary) -> Violations:
    """Check that the plan's aggregation has no forbidden stage, and each required one within its bounds."""
    # The default secure sum has a clip that bounds no update, so it neither meets a requirement nor breaks a prohibition.
    stages = [stage for stage in plan.stages if stage.numbers.get("clip_norm") != UNREACHED_CLIP_NORM]
    names = [stage.name for stage in stages]
    nested_names = plan.safeguards.nested_stages
    forbidden = policy.forbid_stages
    protocol = plan.protocol

    for name in (*names, *nested_names):
        if name in forbidden:
            yield "forbid_stages", f"= {inline(forbidden)} does not allow the stage {name}; remove it from the plan"

    for requirement in policy.require_stages:
        required = requirement.stage

        # A stage may occur several times, and one occurrence within the bounds is enough.
        occurrences = [stage for stage in stages if stage.name == required]
        if required == "clip":
            occurrences += _list_implied_clips(plan)
        violations = [_violated_bound(stage, requirement) for stage in occurrences]
        if not plan.stages:
            yield (
                "require_stages",
                f"requires the stage {required}, but {protocol} uses no aggregation; use another protocol",
            )
        elif not occurrences:
            yield "require_stages", f"requires the stage {required}, which the plan's aggregation lacks; add it"
        elif all(violations):
            yield "require_stages", f"requires the stage {required} with {violations[0]}"


def _list_implied_clips(plan: PlanSummary) -> list[StageSummary]:
    """Return a ``clip`` for each adaptive clipping whose norm has a limit, as that of a privacy budget does."""
    limits = [stage.numbers.get("max_norm") for stage in plan.stages if stage.name == "adaptive_clip"]
    return [StageSummary("clip", {"clip_norm": limit}) for limit in limits if limit is not None]


def _violated_bound(stage: StageSummary, requirement: Required) -> str:
    """Describe the first bound that a stage's settings violate; "" if there is none."""
    # The comparisons are negated so that NaN violates a bound.
    for name, bound in requirement.min.items():
        value = stage.numbers.get(name)
        if value is None or not value >= bound:
            return f"{name} of at least {bound:g}, not {value}"

    for name, bound in requirement.max.items():
        value = stage.numbers.get(name)
        if value is None or not value <= bound:
            return f"{name} of at most {bound:g}, not {value}"

    return ""


def _check_group_sizes(policy: Policy, plan: PlanSummary, request: RunRequest) -> Violations:
    """Check that no sum that the run reveals is over fewer than ``min_parties``."""
    minimum = policy.min_parties
    names_one_site = len(plan.terms.named or ()) == 1
    if names_one_site and minimum == 2 and _leaves_evaluation_to_owner(policy, plan):
        return

    parties = frozenset(request.parties)
    min_aggregate = plan.terms.min_contributions(parties)

    if plan.group_size is not None and plan.group_size < minimum:
        if plan.group_size == 1 and plan.safeguards.driver:
            subject = (
                'a driver that sees each reply; set visibility = "sums" (--secure-aggregation for a Flower app), or ask'
                " the node's owner for min_parties = 1"
            )
        elif plan.group_size == 1:
            subject = "a plan that reveals each site's individual result; ask the owner for min_parties = 1"
        else:
            subject = f"groups of {plan.group_size}, whose sums the aggregator sees; use larger groups"
        yield "min_parties", f"= {minimum} does not allow {subject}"

    has_no_cohort_setting = plan.terms.cohort == 1 and plan.terms.sampling == "all"
    if has_no_cohort_setting and minimum > 1:
        protocol = plan.protocol
        subject = f"an aggregate of 1, and {protocol} shows others each site's own contribution"
        yield "min_parties", f"= {minimum} does not allow {subject}; ask the owner for min_parties = 1"
    elif min_aggregate < minimum:
        if len(parties) < minimum and not plan.terms.has_devices:
            remedy = "invite more sites"
        elif structs.replace(plan.terms, quorum=1.0).min_contributions(parties) >= minimum:
            remedy = "write quorum = 1.0 under [protocol]"
        else:
            remedy = "raise the clients per round (cohort) and the quorum, or ask the owner to lower it"
        yield "min_parties", f"= {minimum} does not allow an aggregate of {min_aggregate}; {remedy}"


def _check_coalitions(policy: Policy, plan: PlanSummary, request: RunRequest) -> Violations:
    """Check the trainings on coalitions, by which a plan values its parties."""
    coalitions = plan.safeguards.coalitions
    if coalitions is None:
        return

    is_vertical = plan.terms.common is not None
    if is_vertical:  # its terms cannot count the trainings, because its plan does not know the hosts
        rounds = (plan.terms.rounds or 1) * (1 + len(coalitions.list_trainings(request.parties[1:])))
        if policy.max_rounds and rounds > policy.max_rounds:
            remedy = "plan fewer, or lower attribution.seeds"
            yield "max_rounds", f"= {policy.max_rounds} does not allow {rounds} rounds over all coalitions; {remedy}"
        return

    if coalitions.min_size < policy.min_parties:
        remedy = f"set attribution.min_coalition = {policy.min_parties}, or ask the owner to lower it"
        yield "min_parties", f"= {policy.min_parties} does not allow a coalition of {coalitions.min_size}; {remedy}"

    # Differences between the coalitions' sums undo what a required secure aggregation is for, so a person must agree.
    required = [requirement.stage for requirement in policy.require_stages]
    if _SECURE_STAGES.intersection(required) and policy.approval == "automatic" and plan.expense is None:
        remedy = "add a [privacy] table, or ask the owner to approve the run manually"
        yield "require_stages", f"requires secure aggregation, which differences between coalitions undo; {remedy}"


def _check_open_sums(policy: Policy, plan: PlanSummary, request: RunRequest, claims: Sequence[DPClaim]) -> Violations:
    """Check that nobody sees this site's own contribution, unless it has strong noise or the owner has admitted that."""
    if not plan.safeguards.shows_contributions or policy.allow_open_sums or has_strong_noise(policy, claims):
        return

    # An aggregate of one site shows the same, and `min_parties` decides on that.
    is_one_site = plan.group_size == 1 or plan.terms.target_contributions(request.parties) == 1
    if is_one_site or policy.min_parties == 1:
        return

    remedy = (
        "use a secure sum, which is the default wherever the protocol allows it, or ask the node's owner to admit it"
        f" ({format_admit_command(request.run)})"
    )
    yield (
        "allow_open_sums",
        f"= false does not allow a plan that shows the server this site's own contribution; {remedy}",
    )


def _check_exact_histograms(policy: Policy, plan: PlanSummary, request: RunRequest) -> Violations:
    """Check that the server gets no histogram that shows single people, unless the owner has admitted that."""
    if not plan.safeguards.sends_exact_histograms or policy.allow_exact_histograms or policy.min_rows <= 1:
        return

    remedy = (
        "use proposed trees without the metrics average_precision and ks, add a [privacy] table, or ask the node's"
        f" owner to admit it ({format_admit_command(request.run)})"
    )
    yield (
        "allow_exact_histograms",
        f"= false does not allow exact histograms, which show the server single people; {remedy}",
    )


def _check_language_model(
    policy: Policy, plan: PlanSummary, request: RunRequest, claims: Sequence[DPClaim]
) -> Violations:
    """Check that a language model trains with strong noise, unless the owner has admitted that it may repeat records."""
    safeguards = plan.safeguards
    is_allowed = policy.allow_nonprivate_language_models or has_strong_noise(policy, claims)
    if not safeguards.trains_language_model or is_allowed:
        return

    subject = "a language model without strong differential privacy at each site"
    remedy = (
        f'write a [privacy] table with unit = "example" and an epsilon of at most {MAX_STRONG_EPSILON:g}, or ask the'
        f" node's owner to admit it ({format_admit_command(request.run)})"
    )
    if safeguards.binding_decides_task:
        remedy += (
            ". If the model generates no text, give the plan's text: source task=classification or task=regression"
        )
    yield (
        "allow_nonprivate_language_models",
        f"= false does not allow {subject}, because it can repeat a record word for word; {remedy}",
    )


def _check_row_counts(policy: Policy, plan: PlanSummary, claims: Sequence[DPClaim]) -> Violations:
    """Check that no statistic and no intersection is of fewer rows than the policy requires."""
    rows_per_value = plan.rests_on
    if replaces_output_checker(policy, plan, claims):
        yield from check_noise(policy, claims)
    elif plan.protocol == "boosting":
        if policy.output_checker.checks_training and rows_per_value is not None and rows_per_value < policy.min_rows:
            remedy = f"set the learner's min_samples_leaf to at least {policy.min_rows}"
            yield "min_rows", f"= {policy.min_rows} does not allow leaves of {rows_per_value} rows; {remedy}"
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
                'give a survival query a grid, and a Cox query either strata = "site" or a grid without robust or cluster. '
                f"Otherwise {remedy}"
            )
        yield "min_rows", f"= {policy.min_rows} does not allow {cause}; {remedy}"

    intersection = plan.terms.common
    if intersection is not None and intersection < policy.min_intersection:
        remedy = "raise min_intersection in the plan's PSI settings"
        cause = f"an intersection of {intersection} rows"
        yield "min_intersection", f"= {policy.min_intersection} does not allow {cause}; {remedy}"


def _check_disclosure_rules(policy: Policy, plan: PlanSummary) -> Violations:
    """Apply the disclosure rules that need no rows. The output checker applies the others, and these again, to the data."""
    outline = plan.safeguards.outline
    if outline is None:
        return

    if outline.per_site and not policy.per_site_output:
        yield "per_site_output", PER_SITE_REASON

    rules = policy.output_checker.for_plan(policy.min_rows).rules
    for setting, reason in find_violations(rules, outline):
        yield f"disclosure.{setting}", reason


def _check_workload(policy: Policy, plan: PlanSummary, data: str) -> Violations:
    """Check the run's number of rounds, its predictions per day and its deadline."""
    terms = plan.terms
    if policy.max_rounds and not _is_within(terms.rounds, policy.max_rounds):
        yield "max_rounds", f"= {policy.max_rounds} does not allow {_or_unlimited(terms.rounds)} rounds; plan fewer"

    # Any run may evaluate before training and after each round. A driver's further evaluations are rounds of work too.
    evaluations = plan.safeguards.driver_evaluations
    if policy.max_rounds and evaluations > policy.max_rounds + 1:
        yield "max_rounds", f"= {policy.max_rounds} does not allow {evaluations} evaluations; plan fewer"

    max_rows = policy.max_rows_per_day.get(data, policy.max_rows_per_day.get(ANY))
    if max_rows is not None and terms.rows_a_day is not None and terms.rows_a_day > max_rows:
        if terms.rows_a_day == UNCOUNTED:
            requested = f"{plan.protocol}, which does not count rows; use prediction_service"
        else:
            requested = f"predictions for {terms.rows_a_day} rows in 24 hours; plan fewer"
        yield "max_rows_per_day", f"= {max_rows} does not allow {requested}"

    if not _is_within(terms.timeout, policy.max_deadline):
        requested = f"a deadline of {_or_unlimited(terms.timeout)} seconds; shorten it"
        yield "max_deadline", f"= {policy.max_deadline:g} does not allow {requested}"

    # A service follows new rows and outlasts max_run_time, to which only a person can consent.
    if terms.period and policy.approval != "manual":
        yield "approval", "is not manual, so it does not allow a service for a period; set protocol.days = 0"


def _check_point_scale(plan: PlanSummary) -> Iterator[Obstacle]:
    """Check that a scorecard's whole points hide a host's bands. No policy lifts this, since a finer scale gains nothing."""
    pdo = plan.safeguards.pdo
    if pdo is not None and pdo > _MAX_PDO:
        yield (
            f"a scorecard with pdo = {pdo:g} has such fine points that a host's total can give away a person's bands; "
            f"set scorecard.pdo to at most {_MAX_PDO}"
        )


def _check_reason_codes(policy: Policy, plan: PlanSummary, party: str) -> Violations:
    """Check that the plan asks for this party's reason codes only if its owner has chosen to share them."""
    hosts = plan.safeguards.share_reasons
    is_asked = party in hosts if party else bool(hosts)
    if is_asked and not policy.share_reasons:
        remedy = "remove this node from the plan's share_reasons, or ask its owner"
        yield "share_reasons", f"= false does not allow reason codes that name this node's features; {remedy}"


def _is_within(value: float | None, limit: float) -> bool:
    """Return whether a value is at most a limit. None, which means unlimited, and NaN are not."""
    return value is not None and value <= limit


def _or_unlimited(value: float | None) -> str:
    return "an unlimited number of" if value is None else f"{value:g}"
