"""The DP claims of a plan, derived from its noise stages, its learner and its protocol.

A *claim* is one (epsilon, delta) guarantee as data, with its unit, assumptions and exclusions. Noise stages give
client-level claims, DP-SGD gives an example-level one, and a protocol may declare its own.

A plan with a ``[privacy]`` budget has an *allowance*. If ``allowance.release`` is set, the budget is client-level and
that is the event of one round. Otherwise it is example-level, and each party calibrates its own DP-SGD noise to it.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import lru_cache
from typing import Final

from msgspec import structs

from hansa.core.capabilities import get_learner_facts
from hansa.core.learner import Learner, SupportsDP, example_release, uses_dp_sgd
from hansa.core.pipeline import Pipeline, stages
from hansa.core.privacy import events
from hansa.core.privacy.claim import DPClaim, GaussianReleases, NoiseSource
from hansa.core.protocol import get_protocol_facts
from hansa.core.terms import Terms
from hansa.errors import MissingExtra
from hansa.plan import Plan
from hansa.privacy.accountant import account, account_replacement, reduce_to_gaussian
from hansa.privacy.budget import accounting_terms
from hansa.privacy.dp_sgd import DPSGDConfig
from hansa.privacy.evaluation_budget import describe_evaluation
from hansa.privacy.event_conversion import remove_sampling
from hansa.privacy.opacus_config import TrainsWithOpacus
from hansa.privacy.replacement_claims import add_replacement
from hansa.privacy.setup.budget import describe_setup
from hansa.privacy.shared_noise import restate_for_shared_noise

_DEFAULT_DELTA: Final = 1e-5
_REAL_PEERS: Final = (
    "the other clients in each sum are real and stay within the collusion threshold of secure aggregation; a client"
    " that the hub invents, or that colludes with the server, adds no secret noise"
)
_FLEET_ASSUMPTIONS: Final = (
    (
        "the helper adds the noise and keeps it secret, and each device's SDK keeps the participation limit; a client is one"
        " installation of the app"
    ),
    (
        "taking part is no secret; a gateway sees each upload, so removing a client means replacing its reports by zeros"
        " (zero-out adjacency)"
    ),
)
_PUBLIC_SIZES: Final = (
    "each party's number of training examples is public; it sets the sampling rate and the steps, so removing an example"
    " means zeroing its gradient (zero-out adjacency)"
)
_OWN_LOOP_ASSUMPTIONS: Final = (
    (
        "the training code uses its examples only through the loader and the optimizer of make_private, and no example's loss"
        " depends on another; Hansa cannot enforce that, so this claim relies on the approved code"
    ),
    (
        "each party's number of training examples is public; it sets the divisor of a step, so removing an example means"
        " zeroing its gradient (zero-out adjacency)"
    ),
)
_BUNDLED_MODEL: Final = (
    "the bundle's code, which can read every example, uses each only to compute that example's gradient; Hansa cannot"
    " enforce that, so this claim relies on the approved code"
)
_EXPERIMENTER_METRICS: Final = (
    "test metrics, and the best round or early stop that they select: a simulation computes them exactly from the"
    " clients' held-out rows, as the experimenter's view; nodes report none, and a hub uses its own"
    " test set"
)
_SIMULATED_METRICS: Final = (
    "test metrics other than the noised evaluation, and the best round or early stop that they select: a simulation"
    " computes them exactly from the clients' held-out rows, as the experimenter's view, and a hub from its own test set"
)
_CLIENT_METRICS: Final = (
    "the clients' test rows, and the training rows behind any personal or baseline model: clients report exact metrics"
    " and counts, also from nodes"
)
_INFERRED_NAMES: Final = "class and category names, unless classes= or a codebook declares them"
_COLUMN_TYPES: Final = "the columns' names, and their types and units, which the majority of a site's rows decides"


def list_claims(plan: Plan, population: int | None = None, sizes: Collection[int] = ()) -> tuple[DPClaim, ...]:
    """Return the DP guarantees of ``plan``; each holds by itself.

    >>> import hansa as hs
    >>> aggregation = hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(5.0)
    >>> plan = hs.Plan(hs.FedAvg(rounds=20, cohort=10), hs.learners.Softmax(), aggregation)
    >>> (claim,) = list_claims(plan, population=10)
    >>> claim.headline, claim.rows()[1]
    ('(ε = 3.85, δ = 1e-05)', ('mechanism', 'central Gaussian, noise multiplier 5, L2 clip 1, 20 rounds'))

    Args:
        plan: the plan.
        population: the number of parties that own data, if known.
        sizes: each party's number of training examples, if known.
    """
    plan = plan.for_parties(population)
    terms = accounting_terms(plan.protocol.terms(), plan.aggregation)
    claims = (
        *plan.protocol.dp_claims,
        *_list_client_claims(plan, terms, population),
        *_list_example_claims(plan, terms, sizes),
    )
    if terms.has_devices:
        claims = tuple(_restate_for_devices(claim, terms) for claim in claims)
    if not plan.dp_unit:
        return tuple(add_replacement(claim, plan, terms, sizes) for claim in claims)

    if get_protocol_facts(plan.protocol).noised_evaluation is not None:
        claims = tuple(_add_evaluation(claim, plan) for claim in claims)

    setup = plan.private_setup
    if setup is not None:
        notes = ["; ".join(filter(None, (claim.note, describe_setup(setup)))) for claim in claims]
        claims = tuple(structs.replace(claim, note=note) for claim, note in zip(claims, notes, strict=True))

    claims = tuple(add_replacement(claim, plan, terms, sizes) for claim in claims)
    metric_exclusions = _list_metric_exclusions(plan)
    exclusions = (*metric_exclusions, _INFERRED_NAMES if setup is None else _COLUMN_TYPES)
    return tuple(
        structs.replace(claim, exclusions=(*claim.exclusions, *exclusions), metric_exclusions=metric_exclusions)
        for claim in claims
    )


def _add_evaluation(claim: DPClaim, plan: Plan) -> DPClaim:
    """Return a claim that says whether it covers the noised evaluation. Only the claim that the budget sets does."""
    if claim.budget is None and claim not in plan.protocol.dp_claims:
        return structs.replace(claim, exclusions=(*claim.exclusions, "the noised evaluation of the final model"))

    notes = [note for note in (claim.note, describe_evaluation(plan)) if note]
    return structs.replace(claim, note="; ".join(notes))


def _restate_for_devices(claim: DPClaim, terms: Terms) -> DPClaim:
    """Return a claim with the participation limit that a fleet's devices keep, and with what it assumes of them."""
    separation = terms.separation(population=1)
    sampling = f"any devices, each at most once in {separation} rounds" if separation > 1 else "any devices"
    return structs.replace(claim, sampling=sampling, assumptions=(*claim.assumptions, *_FLEET_ASSUMPTIONS))


def needs_client_metrics(plan: Plan) -> bool:
    """Return whether the plan asks for its clients' test metrics, so that nodes report them even under DP.

    The default evaluation after the last round does not count, because the server can evaluate on its own test set. A
    protocol without :class:`~hansa.horizontal.Evaluation` settings may have no other source of metrics.
    """
    if plan.protocol.driver:  # under DP, the parties refuse a driver's evaluations
        return False

    evaluation = get_protocol_facts(plan.protocol).evaluation
    if evaluation is None:
        return plan.protocol.allowance is None
    return evaluation.needs_party_metrics


def _list_metric_exclusions(plan: Plan) -> tuple[str, ...]:
    """Return what the guarantees of a training plan do not cover because test metrics are computed without noise."""
    if "learner" not in plan.protocol.uses:
        return ()
    if get_protocol_facts(plan.protocol).noised_evaluation is not None:
        return (_SIMULATED_METRICS,)
    if not needs_client_metrics(plan):
        return (_EXPERIMENTER_METRICS,)

    has_settings = get_protocol_facts(plan.protocol).evaluation is not None
    if has_settings:
        remedy = "remove evaluation.parties_every, held_out_clients and compare"
    else:
        remedy = "give the clients no test rows"
    return (f"{_CLIENT_METRICS}; to prevent this, {remedy}",)


def _list_client_claims(plan: Plan, terms: Terms, population: int | None) -> list[DPClaim]:
    """Return the client-level claim of the plan's budget or, without a budget, one for each noise stage."""
    parts = stages(plan.aggregation) if "aggregation" in plan.protocol.uses else []
    releases = [stage.guarantee() for stage in parts if isinstance(stage, events.Mechanism)]
    if not releases:
        return []

    clip_norm = Pipeline(tuple(parts)).bound
    allowance = plan.protocol.allowance
    if allowance is not None and allowance.release is not None:
        planned_rounds = plan.protocol.within(None).terms().rounds  # those of the protocol without its budget
        rounds = terms.rounds or 1
        claim = _account_clients(allowance.after(rounds), allowance.delta, clip_norm, rounds, allowance.further)

        note = claim.note
        if not note and rounds != planned_rounds:
            note = f"the budget ends the run after {rounds} of {planned_rounds} rounds"
        return [structs.replace(claim, budget=allowance.epsilon, note=note)]

    # Without the population, account as if every party took part in every round: an upper bound.
    claims = [
        _account_clients(terms.event(release, population or 1), _DEFAULT_DELTA, clip_norm, terms.rounds)
        for release in releases
    ]
    if population is None and terms.cohort is not None:
        note = "an upper bound without amplification by sampling, because the number of parties is unknown"
        return [structs.replace(claim, note=claim.note or note) for claim in claims]
    return claims


@lru_cache(maxsize=256)
def _account_clients(
    event: events.Event, delta: float, clip_norm: float | None, rounds: int | None, further: float | None = None
) -> DPClaim:
    """Return the client-level claim of a whole run's event, and of a release with the noise multiplier ``further``."""
    release, sampling = _split_sampling(event, rounds)

    # The bounds for sampling without replacement and for local DP hold only under replace-one adjacency.
    round_event = event.event if isinstance(event, events.SelfComposed) else event
    is_local = isinstance(release, events.LocalDPEvent | events.PureDPEvent)
    uses_replace_one = is_local or isinstance(round_event, events.SampledWithoutReplacement)

    is_distributed = isinstance(release, events.SkellamEvent | events.DiscreteGaussianEvent)
    noise = release.event if isinstance(release, events.LocalDPEvent) else release
    claim = DPClaim(
        unit="client",
        adjacency="replace-one" if uses_replace_one else "add/remove",
        mechanism=_name_mechanism(release),
        noise_source="sender" if is_local else "shares" if is_distributed else "aggregator",
        epsilon=None,
        delta=delta,
        noise_multiplier=getattr(noise, "multiplier", None),
        clip_norm=clip_norm,
        rounds=rounds,
        sampling=sampling,
        assumptions=(_REAL_PEERS,) if is_distributed else (),
    )

    # Without the accountant, the claim still describes the mechanism.
    try:
        epsilon = account(event, delta, further=further).epsilon
    except MissingExtra as missing:
        return structs.replace(claim, note=missing.reason)

    if not uses_replace_one:
        claim = structs.replace(claim, replace_epsilon=account_replacement(event, delta, further=further).epsilon)

    is_amplified = remove_sampling(event) != event
    if is_amplified:
        claim = structs.replace(claim, assumptions=(_describe_secret_cohorts(claim, release, further),))

    if not rounds:
        return structs.replace(claim, epsilon=epsilon, note="per round; the run has no round limit", is_per_round=True)
    return structs.replace(claim, epsilon=epsilon, releases=_merge_releases(reduce_to_gaussian(event), further))


def _merge_releases(releases: GaussianReleases | None, further: float | None) -> GaussianReleases | None:
    """Return a run's rounds and its further release as one Gaussian mechanism; None if the rounds are sampled."""
    if releases is None or further is None:
        return releases
    if releases.probability < 1:
        return None

    mu_squared = releases.count / releases.multiplier**2 + 1 / further**2
    return structs.replace(releases, multiplier=mu_squared**-0.5, count=1)


def _split_sampling(event: events.Event, rounds: int | None) -> tuple[events.Event, str]:
    """Return a run's mechanism without composition and sampling, and a description of the sampling, if there is any."""
    release = event
    sampling = ""
    if isinstance(release, events.SelfComposed):
        if rounds is not None and release.times < rounds:
            sampling = f"round-robin, each client in at most {release.times} of the rounds"
        release = release.event

    if isinstance(release, events.PoissonSampled):
        return release.event, f"Poisson, rate {release.probability:g}"
    if isinstance(release, events.SampledWithoutReplacement):
        return release.event, f"{release.cohort} of {release.population} clients, without replacement"
    if isinstance(release, events.Correlated) and release.separation > 1:
        return release, f"round-robin, minimum separation {release.separation}"
    return release, sampling


def _describe_secret_cohorts(claim: DPClaim, release: events.Event, further: float | None) -> str:
    """Describe what amplification by sampling assumes, with the epsilon that is left if the assumption fails."""
    accountant = account if claim.adjacency == "add/remove" else account_replacement
    once = accountant(events.SelfComposed(release, 1), claim.delta, further=further).epsilon
    always = accountant(events.SelfComposed(release, claim.rounds or 1), claim.delta, further=further).epsilon

    return (
        "the cohorts stay secret, but the network and the hub can see who is sampled; against them there is no"
        f" amplification, and epsilon is {once:.3g} for a client sampled once and {always:.3g} for one sampled in every"
        " round, at the same delta and adjacency"
    )


def find_noise_source(claim: DPClaim) -> NoiseSource:
    """Return who adds a claim's noise. If the claim does not say, as a plugin's may not, its mechanism's name decides."""
    if claim.noise_source is not None:
        return claim.noise_source
    if claim.mechanism.startswith(("central", "DP-FTRL")):
        return "aggregator"
    if claim.mechanism.startswith("distributed"):
        return "shares"
    return "learner" if claim.mechanism == "DP-SGD" else "sender"


def list_exclusions(claim: DPClaim, *, reports_metrics: bool) -> tuple[str, ...]:
    """Return what a claim does not cover at a party. Test metrics are no gap for one that reports none."""
    irrelevant = () if reports_metrics else claim.metric_exclusions
    return tuple(text for text in claim.exclusions if text not in irrelevant)


def has_central_noise(claim: DPClaim) -> bool:
    """Return whether a claim's noise is added by the aggregator, which is then trusted with the updates."""
    return find_noise_source(claim) == "aggregator"


def has_distributed_noise(claim: DPClaim) -> bool:
    """Return whether each party adds only a share of a claim's noise, and so relies on the others' shares."""
    return find_noise_source(claim) == "shares"


def _name_mechanism(release: events.Event) -> str:
    """Return a claim's ``mechanism``."""
    match release:
        case events.LocalDPEvent(events.PureDPEvent(epsilon)) | events.PureDPEvent(epsilon):
            return f"local randomizer with ε = {epsilon:g} per round"
        case events.LocalDPEvent(event):
            return f"local {_name_noise(event)}"
        case events.SkellamEvent():
            return "distributed Skellam"
        case events.DiscreteGaussianEvent():
            return "distributed discrete Gaussian"
        case events.Correlated(correlation=correlation):
            return f"DP-FTRL with {correlation}"
        case _:
            return f"central {_name_noise(release)}"


def _name_noise(event: events.Event) -> str:
    """Return "Gaussian" or "Laplace"."""
    return type(event).__name__.removesuffix("Event")


def _list_example_claims(plan: Plan, terms: Terms, sizes: Collection[int]) -> list[DPClaim]:
    """Return the claim of DP-SGD, for the party with the largest epsilon."""
    learner = plan.learner
    allowance = plan.protocol.allowance
    if "learner" not in plan.protocol.uses or not uses_dp_sgd(learner):
        return []

    claim = DPClaim(
        unit="example",
        adjacency="add/remove",
        mechanism="DP-SGD",
        noise_source="learner",
        epsilon=None,
        delta=_DEFAULT_DELTA,
        rounds=terms.rounds,
        sampling="Poisson batches",
        assumptions=(_PUBLIC_SIZES,),
    )
    if isinstance(learner, SupportsDP) and isinstance(learner.private, DPSGDConfig):
        multiplier = None if learner.private.budget else learner.private.noise_multiplier
        claim = structs.replace(claim, noise_multiplier=multiplier, clip_norm=learner.private.max_grad_norm)

    if get_learner_facts(learner).bundled_table is not None:
        claim = structs.replace(claim, assumptions=(_BUNDLED_MODEL, _PUBLIC_SIZES))

    # With Opacus, the plan fixes the sampling rate and the steps, so a party's size does not affect its epsilon.
    has_fixed_rate = isinstance(learner, TrainsWithOpacus)
    if has_fixed_rate:
        claim = structs.replace(claim, assumptions=_OWN_LOOP_ASSUMPTIONS)
        sizes = [1] * max(len(sizes), 1)

    if allowance is not None and allowance.release is None:
        note = "" if has_fixed_rate else "each party calibrates its noise to its number of examples"
        epsilon = allowance.epsilon
        claim = structs.replace(claim, epsilon=epsilon, delta=allowance.delta, budget=epsilon, note=note)
        return [restate_for_shared_noise(claim, plan) if allowance.shares_noise else claim]

    releases = list_example_events(learner, sizes)
    if not releases:
        return [structs.replace(claim, note="ε depends on each party's number of examples")]

    worst_size = max(releases, key=lambda size: estimate_exposure(releases[size]))
    try:
        epsilon = account(terms.event(releases[worst_size], len(sizes))).epsilon
    except MissingExtra as missing:
        return [structs.replace(claim, note=missing.reason)]

    note = f"for the least protected party, which has {worst_size} examples, if it trains in every round"
    if has_fixed_rate:
        note = "for a party that trains in every round"
    return [structs.replace(claim, epsilon=epsilon, note=note)]


def list_example_events(learner: Learner, sizes: Collection[int]) -> dict[int, events.DPSGDEvent]:
    """Return the event of one local training with DP-SGD for each number of examples, in ascending order."""
    by_size = {}
    for size in sorted(set(sizes) - {0}):
        event = example_release(learner, size)
        if event:
            by_size[size] = event
    return by_size


def estimate_exposure(event: events.DPSGDEvent) -> float:
    """Return q sqrt(steps) for the sampling rate q, a cheap proxy with which epsilon grows.

    It is not monotone in the dataset size, since the number of steps is an integer.
    """
    return event.probability * event.steps**0.5
