"""The facts of a privacy statement on what is guaranteed and who sees single updates, and the sentences that say so."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final

from hansa.core.learner import uses_dp_sgd
from hansa.core.plurals import format_count
from hansa.core.privacy.allowance import Allowance
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.events import Event, Mechanism
from hansa.core.privacy.facts import Fact
from hansa.core.protocol import get_protocol_facts
from hansa.core.terms import Terms
from hansa.errors import MissingExtra
from hansa.plan import Plan
from hansa.privacy.accountant import account
from hansa.privacy.claims import estimate_exposure, has_central_noise, list_example_events
from hansa.privacy.noise_to_signal import describe_excess_noise

_TRAINS_COALITIONS: Final = "To value the parties, this plan also trains on coalitions"
_NO_NOISE: Final = "No noise is added, so no differential privacy holds"
_SEES_UPDATES: Final = "the aggregating party sees every update"
_SEES_NOISY_UPDATES: Final = f"{_SEES_UPDATES}, after its sender has added the noise"
_HIDES_UPDATES: Final = "no party sees a single update"
_HIDES_SUMS: Final = "secure aggregation hides each party's own sums"
_COALITIONS_DIFFER: Final = "the sums of two coalitions differ by one party's contribution"


def list_guarantee_facts(plan: Plan, stages: Sequence[Any]) -> Iterator[Fact]:
    """Yield whether anything protects a plan's messages, and whether it has no DP. Arguments are as below."""
    trains_learner = "learner" in plan.protocol.uses
    has_label_dp = not trains_learner and any(claim.unit == "label" for claim in plan.protocol.dp_claims)
    has_noise = any(isinstance(stage, Mechanism) for stage in stages) or (trains_learner and uses_dp_sgd(plan.learner))
    has_dp = bool(plan.protocol.promise) or has_noise or has_label_dp
    if not has_dp:
        yield "denies_dp"

    # A protocol without a learner sends only the messages that its threat model describes.
    if has_dp or not trains_learner or (stages and plan.aggregation.is_secure):
        yield "protects"


def list_visibility_facts(plan: Plan, stages: Sequence[Any], claims: Sequence[DPClaim]) -> Iterator[Fact]:
    """Yield what the aggregating party sees of single updates. A protocol that ``exposes`` more says so itself."""
    if not stages:
        return

    is_secure = plan.aggregation.is_secure
    if not plan.protocol.exposes:
        yield "hides_updates" if is_secure else "shows_updates"
    if _sees_only_noisy_updates(plan, claims):
        yield "senders_add_noise"
    if is_secure and plan.protocol.coalitions is not None:
        yield "coalitions_differ"


def describe_guarantee(
    plan: Plan,
    terms: Terms,
    stages: Sequence[Any],
    claims: Sequence[DPClaim],
    population: int | None,
    sizes: Collection[int],
) -> str:
    """Describe the combined guarantee of secure aggregation, the noise stages and the learner's DP-SGD.

    Args:
        plan: the plan.
        terms: the terms to account with.
        stages: the plan's aggregation stages; empty if its protocol does not aggregate.
        claims: the plan's DP claims.
        population: the number of parties that own data, if known.
        sizes: each party's number of training examples, if known.
    """
    example_dp = _describe_example_dp(plan, terms, sizes)
    if plan.protocol.promise:  # the protocol states its own guarantee
        return plan.protocol.promise

    noise_events = [stage.guarantee() for stage in stages if isinstance(stage, Mechanism)]
    if noise_events:
        client_dp = _describe_client_dp(plan, noise_events, terms, population)
        view = _describe_aggregator_view(plan, stages)
        if _sees_only_noisy_updates(plan, claims):
            view = _SEES_NOISY_UPDATES

        sentences = [view, f"Differential privacy by {client_dp}"]
        if example_dp:
            sentences.append(example_dp)

        noise_warning = describe_excess_noise(stages, terms.cohort, has_devices=terms.has_devices)
        if noise_warning:
            sentences.append(noise_warning[0].upper() + noise_warning[1:])
        return ". ".join(sentences)

    if "learner" not in plan.protocol.uses:
        return _describe_protocol_without_learner(plan)

    # No stage adds noise, so only DP-SGD and secure aggregation are left to protect anything.
    is_secure = bool(stages) and plan.aggregation.is_secure
    if example_dp:
        view = _describe_aggregator_view(plan, stages) if is_secure else _SEES_UPDATES
        return f"{view}. {example_dp}. There is no client-level guarantee"

    caveat = get_protocol_facts(plan.protocol).secure_sum_caveat
    if is_secure and caveat:
        return f"{_describe_aggregator_view(plan, stages, secure_view=_HIDES_SUMS)}. {caveat}. {_NO_NOISE}"
    if is_secure:
        return f"{_describe_aggregator_view(plan, stages)}. {_NO_NOISE}"

    trusted = "the aggregating party is trusted" if stages else "every receiver sees its messages unprotected"
    return f"none. {_NO_NOISE}; no secure aggregation, so {trusted}"


def qualify_claims(claims: Sequence[DPClaim]) -> Iterator[str]:
    """Yield the claims' replace-one epsilons, assumptions and exclusions, for readers of the prose alone."""
    for claim in claims:
        if claim.replace_epsilon is not None:
            yield (
                f"One record of a known member has epsilon {claim.replace_epsilon:.3g} at delta {claim.delta:g}, when"
                " one party has its data replaced"
            )
        if claim.example_replace_epsilon is not None:
            yield (
                "When one record is replaced, as for a person who is known to be in the data, epsilon is at most"
                f" {claim.example_replace_epsilon:.3g} at the same delta"
            )
        for assumption in claim.assumptions:
            yield f"This assumes that {assumption}"

    exclusions = dict.fromkeys(exclusion for claim in claims for exclusion in claim.exclusions)
    for exclusion in exclusions:
        yield f"The guarantee excludes {exclusion}"


def describe_visibility(plan: Plan, stages: Sequence[Any], claims: Sequence[DPClaim]) -> str:
    """Describe who sees individual updates, and whether the DP guarantees trust that party."""
    if not stages:
        return ""

    if _sees_only_noisy_updates(plan, claims):
        shares_noise = plan.protocol.allowance is not None and plan.protocol.allowance.shares_noise
        return (
            f"{_SEES_UPDATES}, which follows from the noisy sums of the steps" if shares_noise else _SEES_NOISY_UPDATES
        )

    view = _describe_aggregator_view(plan, stages)
    says_trusted = not (plan.aggregation.is_secure or plan.protocol.exposes)
    if any(map(has_central_noise, claims)) and not says_trusted:
        trusted = "the helper" if plan.protocol.terms().has_devices else "the aggregating party"
        return f"{view}; {trusted} is trusted to add the noise"
    return view


def _sees_only_noisy_updates(plan: Plan, claims: Sequence[DPClaim]) -> bool:
    """Return whether the aggregating party sees single updates, but needs no trust because their senders add the noise."""
    if plan.aggregation.is_secure or plan.protocol.exposes:
        return False
    return bool(claims) and not any(map(has_central_noise, claims))


def _describe_protocol_without_learner(plan: Plan) -> str:
    """Describe the guarantee of a protocol that trains no learner, with its label DP if it has any."""
    view = "each role sees only the messages listed for it, and can infer what the threat model describes"
    for claim in plan.protocol.dp_claims:
        if claim.unit == "label":
            return (
                f"{view}; label differential privacy by {claim.mechanism}: epsilon"
                f" {claim.epsilon:g} at delta {claim.delta:g}, when one label is replaced; {claim.note}"
            )

    return f"{view}. {_NO_NOISE}"


def describe_coalitions(plan: Plan) -> str:
    """Describe the trainings by which a plan values its parties, and what they reveal; empty if it has none."""
    coalitions = plan.protocol.coalitions
    if coalitions is None:
        return ""

    terms = plan.protocol.terms()
    published = "Each coalition's score and each party's value go into the run's record and the hub's log."
    if terms.common is not None:
        labels = (
            " All trainings use the same randomized labels, so epsilon stays the same."
            if plan.protocol.dp_claims
            else ""
        )
        return (
            f"{_TRAINS_COALITIONS} of the hosts, {format_count(coalitions.seeds, 'time')} each, and always on the"
            " same rows. Every training discloses what a run of its own would, and a host that is a coalition by itself"
            f" is not hidden among the others.{labels} {published}"
        )

    n_trainings = (terms.rounds or 1) // (terms.last or 1)
    sentences = [
        f"{_TRAINS_COALITIONS} of {coalitions.min_size} or more, with up to {n_trainings} trainings per party."
    ]
    if plan.aggregation.is_secure:
        extent = "up to the noise" if plan.dp_unit else "exactly"
        sentences.append(
            f"Secure aggregation hides each sum's terms, but {_COALITIONS_DIFFER}: the server can work out a party's"
            f" first update, or its column statistics and first histograms, {extent}."
        )
        sentences.append("Each coalition also scores its own test rows, so the server can estimate a party's metrics.")
        if coalitions.min_size == 2:
            sentences.append("In a coalition of two, each member can also work out the other's contribution.")
    if plan.dp_unit:
        sentences.append("The stated epsilon covers all these trainings together, so each gets only a part of it.")
    sentences.append(
        "Unless the server has test rows, every party receives each coalition's model, in order to score it."
    )
    return " ".join([*sentences, published])


def _describe_aggregator_view(plan: Plan, stages: Sequence[Any], *, secure_view: str = _HIDES_UPDATES) -> str:
    """Describe what the aggregating party sees of single updates. ``secure_view`` says what a secure sum hides."""
    if plan.protocol.exposes:  # the protocol reveals something about single parties, whatever the aggregation
        view = plan.protocol.exposes
    elif stages and plan.aggregation.is_secure:
        view = secure_view
    else:
        view = f"{_SEES_UPDATES} and is trusted"

    if stages and plan.aggregation.group_size is not None:
        group_size = plan.aggregation.group_size
        view += f", but the aggregating party sees the mean of each group of at least {group_size} parties"
    if plan.protocol.coalitions is not None and plan.aggregation.is_secure:
        view += f", but {_COALITIONS_DIFFER}"
    if plan.protocol.scaling_request.reads_rows:
        whose = "the pooled" if plan.aggregation.is_secure else "each party's"
        view += f"; it also learns {whose} count, mean and variance of a table's numeric columns"
    return view


def _describe_client_dp(plan: Plan, noise_events: Sequence[Event], terms: Terms, population: int | None) -> str:
    """Describe the client-level guarantee: that of the plan's budget, or else that of each noise stage."""
    if plan.protocol.allowance is not None:
        return _describe_budget(plan, plan.protocol.allowance)
    return "; ".join(_describe_mechanism(event, terms, population) for event in noise_events)


def _describe_budget(plan: Plan, allowance: Allowance) -> str:
    """Describe the mechanism and the epsilon of a budgeted run, and the round at which the budget stops it."""
    rounds = plan.protocol.terms().rounds or 1
    event = allowance.after(rounds)
    guarantee = account(event, allowance.delta, further=allowance.further)
    text = f"{event}: {guarantee}. The budget is epsilon {allowance.epsilon:g}"

    planned = plan.protocol.within(None).terms().rounds  # those of the protocol without its budget
    if rounds != planned:
        text += f"; the run ends there, after {rounds} of {planned} rounds"
    return text


def _describe_mechanism(release: Event, terms: Terms, population: int | None) -> str:
    """Describe one mechanism over a run, with its epsilon if the population is known and the accountant installed."""
    if population is None:
        return str(release)

    event = terms.event(release, population)
    try:
        return f"{event}: {account(event)}"
    except MissingExtra as missing:
        return f"{event}; {missing.reason}"


def _describe_example_dp(plan: Plan, terms: Terms, sizes: Collection[int]) -> str:
    """Describe the learner's example-level guarantee with its range of epsilon across parties; empty without DP-SGD."""
    if "learner" not in plan.protocol.uses or not uses_dp_sgd(plan.learner):
        return ""

    prefix = "Example-level differential privacy by DP-SGD at each party"
    allowance = plan.protocol.allowance
    if allowance is not None and allowance.shares_noise:
        prefix = (
            "Example-level differential privacy by DP-SGD, whose noise the parties share in a secure sum at each step"
        )
    if allowance is not None and allowance.release is None:  # an example-level budget
        return (
            f"{prefix}: epsilon {allowance.epsilon:g} at most for each party, at delta {allowance.delta:g}, when one"
            " example is added or removed; a party trains no more often than the budget allows"
        )

    events = list_example_events(plan.learner, sizes)
    if not events:
        return prefix

    ranked_sizes = sorted(events, key=lambda size: estimate_exposure(events[size]))
    best_size = ranked_sizes[0]
    worst_size = ranked_sizes[-1]
    try:
        guarantees = {size: account(terms.event(events[size], len(sizes))) for size in (best_size, worst_size)}
    except MissingExtra as missing:
        return f"{prefix}; {missing.reason}"

    lowest = f"{guarantees[best_size].epsilon:.3g}"
    highest = f"{guarantees[worst_size].epsilon:.3g}"
    if lowest == highest:
        epsilons = f"{lowest} for each party"
    else:
        epsilons = f"{lowest} for a party with {best_size} examples to {highest} for a party with {worst_size} examples"

    return (
        f"{prefix}: epsilon {epsilons}, at delta {guarantees[best_size].delta:g}, when one example is added or removed"
        " and the party trains in each round"
    )
