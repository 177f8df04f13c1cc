"""Privacy budgets: how a plan is adapted to satisfy a target (epsilon, delta).

A plan with a budget and no noise stage gets the smallest noise multiplier that meets the budget. The calibrated stage
becomes part of the plan's text, so the plan digest commits every party to it. A plan that sets its own noise stops
before the round that would exceed the budget.

:meth:`PrivacyBudget.kept_by` returns the parts of the plan that change. The protocol is always one of them: it receives
an :class:`~hansa.core.privacy.allowance.Allowance`, the budget in the form that it enforces. ``protocol.within(None)``
removes an earlier allowance. The stages are looked up in the registry, by the names that they have in a plan.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from typing import Any, Final, Literal, final

from msgspec import structs

from hansa.config import registry, schema
from hansa.config.settings import coerce_fields
from hansa.core.learner import Learner, SupportsDP
from hansa.core.pipeline import Pipeline, stages
from hansa.core.pipeline_typing import compose
from hansa.core.privacy.allowance import Allowance
from hansa.core.privacy.events import Correlated, Event, Mechanism
from hansa.core.privacy.further_release import NoisedEvaluation, NoiseSource
from hansa.core.protocol import Aggregation, NoiseFacts, Protocol, get_protocol_facts
from hansa.core.stated_settings import RecordsSettings
from hansa.core.table.column_survey import PrivateSetup
from hansa.core.terms import PartyCount, PartyShare, Terms
from hansa.errors import ConfigError
from hansa.plan import Budget, Plan
from hansa.plan.preparation import get_stated_options
from hansa.plan.private_setup import explain_no_setup, lacks_entries
from hansa.privacy.accountant import account
from hansa.privacy.budget_clipping import add_clipping
from hansa.privacy.budget_shares import calibrate_share, check_share
from hansa.privacy.calibration import noise_multiplier
from hansa.privacy.dp_ftrl import BLT
from hansa.privacy.dp_sgd import DPSGDConfig, ExampleBudget, replace_dp_sgd
from hansa.privacy.evaluation_budget import plan_evaluation
from hansa.privacy.event_conversion import samples_without_replacement
from hansa.privacy.opacus_config import TrainsWithOpacus
from hansa.privacy.renyi_filter import classify_noise
from hansa.privacy.setup.budget import calibrate_setup
from hansa.privacy.shared_noise import MIN_SITES, check_shared_noise

_DIGITS: Final = 4
"""Significant digits of a calibrated multiplier, rounded up so that another machine's rounding stays in budget."""
_EPSILON_EVALUATIONS: Final = 10
"""How many times per run the spent epsilon is computed. Rounds in between report the next computed value."""


@final
@dataclass(frozen=True)
class PrivacyBudget(RecordsSettings, Budget):
    """The (epsilon, delta) budget of a run: the ``[privacy]`` table of a plan.

    =======================  ==========================================================================
    the plan's aggregation   effect of the budget
    =======================  ==========================================================================
    not set                  clipping, calibrated distributed noise and secure aggregation
    without a noise stage    adds calibrated noise, and clipping if there is none
    with a noise stage       unchanged; the run stops before the round that would exceed the budget
    =======================  ==========================================================================

    The clip norm that the budget adds is estimated by the run, within the same epsilon; see
    :func:`~hansa.aggregation.adaptive_clip`. It is 1 if a stage needs a fixed norm, or the cohort's size is unknown.

    Uniform client sampling is replaced by a scheme that needs less noise. With secure aggregation the parties take
    turns (:class:`~hansa.horizontal.RoundRobin`), and each enforces its own participation limit. Otherwise the server
    uses Poisson sampling (:class:`~hansa.horizontal.Poisson`), and the cohort must stay secret from the other parties.
    If the plan already takes turns, the server's noise is correlated across rounds (DP-FTRL).

    The parties report no exact metrics. With ``evaluation_share``, they release one noisy sum of the final model's scores.

    *Guarantees*: the epsilon of the whole run, as computed by :func:`~hansa.privacy.account`, is at most ``epsilon``
    for each party that owns data.

    >>> import hansa as hs
    >>> plan = hs.Plan(hs.FedAvg(rounds=20, cohort=50), hs.learners.Softmax(), privacy=PrivacyBudget(3, unit="client"))
    >>> [type(stage).__name__ for stage in hs.aggregation.stages(plan.aggregation)]
    ['AdaptiveClip', 'Skellam', 'SecureSum']

    Args:
        epsilon: the maximum epsilon of the whole run.
        delta: the target delta; choose it well below 1 / (number of parties).
        unit: the privacy unit. ``"client"`` protects a party with all its examples; ``"example"`` protects each
            example, by DP-SGD in the party's local training, or by noise on the sums of boosted trees. In a plan,
            the default is ``"example"``, unless the plan has 100 parties or more, a ``population``, a noise stage or a fleet.
        population: the minimum number of data-owning parties needed to start the run. A population larger than the
            cohort needs less noise. Defaults to the number of parties in ``[data]``, or else the cohort size.
            ``"all"``, the default in a plan, takes it from the run's roster if ``[data]`` has none.
        evaluation_share: the share of the budget, at most 0.5, with which the final model is evaluated on the parties'
            held-out rows; 0 for no evaluation. By default it is 0.2 for trees, linear models and MLPs, and
            under client-level DP only from 500 clients on.
        setup_share: the share of the budget with which the run learns the ranges, levels and classes that its codebook lacks.
            By default it is 0.15 for trees, linear models and MLPs on tables under example-level DP. Nothing
            is spent if the codebook lists the target and all of the plan's ``features``. Both shares add up to at most 0.5.
        noise: who adds the noise of DP-SGD. With ``"own"``, each site adds all of it, and trusts nobody. With ``"shared"``, each
            step is one secure sum over all sites, to which each adds only its share. The model is then nearly as good as a
            trusted curator's, but epsilon relies on the other sites, except for the colluders that the secure sum tolerates.

    Raises:
        ConfigError: a value is out of range.
    """

    epsilon: float
    delta: float = 1e-5
    unit: Literal["client", "example"] = "client"
    population: PartyCount | None = None
    evaluation_share: float | None = field(default=None, kw_only=True, repr=False)
    setup_share: float | None = field(default=None, kw_only=True, repr=False)
    noise: Literal["own", "shared"] = field(default="own", kw_only=True, repr=False)

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not 0 < self.epsilon < math.inf:
            raise ConfigError(f"privacy: epsilon must be a positive number, not {self.epsilon}")
        if not 0 < self.delta < 1:
            raise ConfigError(f"privacy: delta must lie between 0 and 1, not {self.delta}")
        if self.unit not in ("client", "example"):
            raise ConfigError(f"privacy: unit must be 'client' or 'example', not {self.unit!r}")
        if self.noise not in ("own", "shared"):
            raise ConfigError(f"privacy: noise must be 'own' or 'shared', not {self.noise!r}")
        if self.population is not None and self.population < 1:
            raise ConfigError(f"privacy: population must be at least 1, not {self.population}")
        check_share("privacy: evaluation_share", self.evaluation_share or 0.0)
        check_share("privacy: setup_share", self.setup_share or 0.0)
        check_share("privacy: the sum of setup_share and evaluation_share", self.reserved)

    @property
    def reserved(self) -> float:
        """The share of the budget that the training leaves to the setup and the evaluation."""
        return (self.setup_share or 0.0) + (self.evaluation_share or 0.0)

    def find_setup(self, plan: Plan) -> PrivateSetup | None:
        if not self.setup_share or not lacks_entries(vars(plan)):
            return None

        # Trees may state noise for less than the budget. That is then what the run claims and shares.
        noise = get_protocol_facts(plan.protocol).noise
        stated = None if noise is None else noise.budget
        if stated is not None and stated.epsilon <= self.epsilon and stated.delta <= self.delta:
            return calibrate_setup(stated.epsilon, stated.delta, self.setup_share)
        return calibrate_setup(self.epsilon, self.delta, self.setup_share)

    @property
    def awaits_roster(self) -> bool:
        return self.unit == "client" and isinstance(self.population, PartyShare)

    def with_population(self, parties: int) -> PrivacyBudget:
        assert isinstance(self.population, PartyShare)
        return replace(self, population=self.population.of(parties))

    def kept_by(self, plan: Plan) -> Mapping[str, Any]:
        """Return the fields of ``plan`` that must change for it to keep this budget, with their new values.

        An example-level budget changes the learner and the protocol. A client-level budget changes the protocol and the
        aggregation, and returns itself as ``privacy``, with the population of ``[data]`` if it had none.

        Raises:
            ConfigError: the plan cannot meet the budget.
        """
        if self.evaluation_share == 0:  # the plan's text then omits the setting
            unshared = replace(self, evaluation_share=None)
            return {"privacy": unshared, **unshared.kept_by(plan)}

        if self.setup_share is not None and self.find_setup(plan) is None:
            without_setup = replace(self, setup_share=None)
            return {"privacy": without_setup, **without_setup.kept_by(plan)}

        if self.setup_share and (obstacle := explain_no_setup(vars(plan))):
            raise ConfigError(f"privacy: this plan cannot have a setup_share, because {obstacle}")

        protocol = plan.protocol.within(None)
        if "aggregation" not in protocol.uses or protocol.terms().rounds is None:
            raise ConfigError(
                f"privacy: {type(protocol).__name__} does not support a privacy budget; use FedAvg or another round-based protocol"
            )

        if self.noise == "shared":
            if self.unit != "example":
                raise ConfigError(
                    'privacy: noise = "shared" is for DP-SGD; set unit = "example", or remove it. Under client-level DP, the'
                    " parties of a secure sum share the noise anyway"
                )
            check_shared_noise(plan)

        own_noise = get_protocol_facts(protocol).noise
        if own_noise is not None and own_noise.with_budget is not None:
            if self.unit != "example":
                raise ConfigError("privacy: trees protect single records, not a whole party; set unit = 'example'")
            return {"protocol": _adapt_own_noise(self, plan, own_noise)}
        if self.unit == "example" and own_noise is not None:  # a query, which has no learner
            raise ConfigError(
                "privacy: a query states its own budget; remove [privacy], and set"
                f" record_level_dp = {{ epsilon = {self.epsilon:g} }} in [protocol]"
            )
        if self.unit == "example":
            return {
                "learner": _enable_dp_sgd(self, plan),
                "protocol": protocol.within(_make_example_allowance(self, plan, protocol.terms())),
            }

        parties = None if plan.data is None else plan.data.population
        budget = self
        if parties is not None and self.population is None:
            budget = replace(self, population=parties)
        elif parties is not None and self.awaits_roster:
            budget = self.with_population(parties)
        return _adapt_to_client_budget(budget, plan, protocol)


def _adapt_own_noise(budget: PrivacyBudget, plan: Plan, noise: NoiseFacts) -> object:
    """Return the plan's protocol with its own record-level noise calibrated to the budget."""
    if noise.with_setup_share is not None:
        sharing: Any = noise.with_setup_share(budget.setup_share or 0.0)
        noise = get_protocol_facts(sharing).noise or noise
    elif budget.setup_share:
        raise ConfigError("privacy: the protocol states its own ranges, so it needs no setup_share; remove one of them")

    assert noise.with_budget is not None
    target = plan.target or get_stated_options(plan).get("target", "")
    protocol: Any = noise.with_budget(budget.epsilon, budget.delta, plan.codebook, target)
    if not budget.evaluation_share:
        return protocol

    # The plan may state noise for a smaller epsilon than the budget's. That is then what the run claims and shares.
    adapted = get_protocol_facts(protocol).noise or noise
    if adapted.budget is None or adapted.count_answers is None or adapted.with_evaluation is None:
        raise ConfigError(f"privacy: {type(protocol).__name__} has no noised evaluation; set evaluation_share = 0")

    last_round = adapted.count_answers(plan.learner)
    return adapted.with_evaluation(plan_evaluation(plan, adapted.budget, budget.evaluation_share, "local", last_round))


def _adapt_to_client_budget(budget: PrivacyBudget, plan: Plan, protocol: Protocol) -> Mapping[str, Any]:
    """Return the parts of ``plan`` that change under a client-level budget. ``protocol`` has no allowance yet.

    The order matters: the sampling depends on whether the aggregation is secure, and the noise depends on both.
    """
    aggregation = plan.aggregation
    has_noise = bool(_list_noise_events(aggregation))
    if not has_noise:
        aggregation = _choose_aggregation(aggregation, protocol.terms())

    # A plan with correlated noise keeps its sampling.
    is_correlated = any(isinstance(event, Correlated) for event in _list_noise_events(aggregation))
    if not is_correlated:
        protocol = _choose_sampling(protocol, aggregation, _get_population(budget, protocol.terms()))

    if not has_noise:
        aggregation = _add_calibrated_noise(budget, aggregation, protocol, plan.published_constructions_only)

    allowance = _make_client_allowance(budget, aggregation, protocol.terms())
    allowance = replace(allowance, evaluation=_plan_client_evaluation(budget, plan, allowance))
    allowance = _fit_rounds(budget, allowance)
    return {"privacy": budget, "protocol": protocol.within(allowance), "aggregation": aggregation}


def _plan_client_evaluation(budget: PrivacyBudget, plan: Plan, allowance: Allowance) -> NoisedEvaluation | None:
    """Return the evaluation under a client-level budget, whose noise comes from the same parties as the training's."""
    assert allowance.release is not None
    source = classify_noise(allowance.release)
    if budget.evaluation_share and (source == "local" or samples_without_replacement(allowance.release)):
        raise ConfigError(
            "privacy: the noised evaluation needs central or distributed noise with add/remove adjacency;"
            " set evaluation_share = 0"
        )
    return plan_evaluation(plan, budget, budget.evaluation_share, source, allowance.rounds)


def _make_example_allowance(budget: PrivacyBudget, plan: Plan, terms: Terms) -> Allowance:
    """Return the allowance for example-level DP, where each party calibrates its own noise.

    The event of a round depends on the parties' sizes, so there is no ``release``. With its own noise, a party's guarantee
    holds however few others take part, so the minimum ``population`` is 1.
    """
    rounds = terms.rounds or 1
    is_shared = budget.noise == "shared"
    source: NoiseSource = "distributed" if is_shared else "local"
    evaluation = plan_evaluation(plan, budget, budget.evaluation_share, source, rounds, shares_noise=is_shared)
    return Allowance(
        budget.epsilon,
        budget.delta,
        release=None,
        rounds=rounds,
        population=MIN_SITES if is_shared else 1,
        evaluation=evaluation,
        shares_noise=is_shared,
    )


def _enable_dp_sgd(budget: PrivacyBudget, plan: Plan) -> Learner:
    """Return the plan's learner with DP-SGD calibrated to the budget.

    Raises:
        ConfigError: the learner does not support DP-SGD, or the aggregation also adds noise.
    """
    learner = plan.learner
    if not isinstance(learner, SupportsDP):
        raise ConfigError(
            f"privacy: {type(learner).__name__} does not support example-level DP (DP-SGD); use Softmax, MLP, Linear, Torch, TorchLoop or Script, or unit = 'client'"
        )
    if _list_noise_events(plan.aggregation):
        raise ConfigError("privacy: with unit 'example' the learner adds the noise; remove the noise stage")

    trainings = plan.protocol.terms().rounds or 1
    setup = budget.find_setup(plan)
    delta = budget.delta if setup is None else budget.delta - setup.threshold_delta
    example_budget = ExampleBudget(budget.epsilon, delta, trainings, reserved=budget.reserved)
    if isinstance(learner, TrainsWithOpacus):
        return learner.with_example_budget(example_budget)

    config = learner.private if isinstance(learner.private, DPSGDConfig) else DPSGDConfig()
    return replace_dp_sgd(learner, replace(config, budget=example_budget))


def accounting_terms(terms: Terms, aggregation: Aggregation[Any, Any]) -> Terms:
    """Return the terms to account with.

    Secure aggregation reveals the cohort to its members, which rules out amplification by sampling.
    """
    cohort_is_revealed = aggregation.is_secure and terms.sampling in ("uniform", "poisson")
    return structs.replace(terms, sampling="other") if cohort_is_revealed else terms


def spent(allowance: Allowance, rounds: int) -> float:
    """Return an upper bound on the epsilon spent after ``rounds``.

    Accounting is slow, so ``rounds`` is first rounded up to a multiple of a tenth of the allowed rounds, and the result is
    the epsilon at that later round. Under example-level DP the bound is the whole budget. An evaluation counts from the start.

    >>> from hansa.privacy import GaussianEvent
    >>> allowance = Allowance(3.0, 1e-5, GaussianEvent(10.0), rounds=40, population=50)
    >>> round(spent(allowance, 1), 2), round(spent(allowance, 4), 2), round(spent(allowance, 40), 2)
    (0.73, 0.73, 2.59)
    """
    is_example_level = allowance.release is None
    if is_example_level:
        return allowance.epsilon

    step = max(1, allowance.rounds // _EPSILON_EVALUATIONS)
    next_step = math.ceil(rounds / step) * step
    accounted_rounds = min(next_step, max(rounds, allowance.rounds))
    return _compute_epsilon(allowance.after(accounted_rounds), allowance.delta, allowance.further)


@lru_cache(maxsize=4096)
def _compute_epsilon(event: Event, delta: float, further: float | None = None) -> float:
    return account(event, delta, further=further).epsilon


def _list_noise_events(aggregation: Aggregation[Any, Any]) -> list[Event]:
    """Return the per-round event of each noise stage."""
    return [stage.guarantee() for stage in stages(aggregation) if isinstance(stage, Mechanism)]


def _fit_rounds(budget: PrivacyBudget, allowance: Allowance) -> Allowance:
    """Return the allowance with as many rounds as the budget permits at the plan's noise level.

    Raises:
        ConfigError: a single round exceeds the budget.
    """

    def fits_budget(count: int) -> bool:
        return _compute_epsilon(allowance.after(count), budget.delta, allowance.further) <= budget.epsilon

    if fits_budget(allowance.rounds):
        return allowance

    # Bisect between a number of rounds that fits the budget and one that does not.
    low = 0
    high = allowance.rounds
    while high - low > 1:
        middle = (low + high) // 2
        if fits_budget(middle):
            low = middle
        else:
            high = middle

    if low == 0:
        first = account(allowance.after(1), budget.delta, further=allowance.further)
        raise ConfigError(
            f"privacy: a single round spends {first.format()}, which exceeds the budget of {budget.epsilon:g}; remove the"
            " noise stage to have the noise calibrated to the budget"
        )

    return replace(allowance, rounds=low)


def _make_client_allowance(budget: PrivacyBudget, aggregation: Aggregation[Any, Any], terms: Terms) -> Allowance:
    """Return the allowance for all planned rounds, whether or not they fit the budget."""
    # The allowance needs the event of a single round. `Terms.event` composes it over the rounds unless they are None.
    round_terms = structs.replace(accounting_terms(terms, aggregation), rounds=None)
    population = _get_population(budget, terms)
    rounds = terms.rounds or 1
    allowances = [
        Allowance(
            epsilon=budget.epsilon,
            delta=budget.delta,
            release=round_terms.event(noise, population),
            rounds=rounds,
            population=population,
            separation=round_terms.separation(population),
        )
        for noise in _list_noise_events(aggregation)
    ]
    if len(allowances) == 1:
        return allowances[0]

    # Each mechanism gives DP by itself, whatever the others add, so the smallest epsilon applies.
    return min(allowances, key=lambda candidate: _compute_epsilon(candidate.after(rounds), candidate.delta))


def _get_population(budget: PrivacyBudget, terms: Terms) -> int:
    """Return the number of parties to account with. If it is not stated, only one cohort is assumed to exist."""
    stated = None if budget.awaits_roster else budget.population
    return stated or terms.cohort or len(terms.named or ()) or 1


def _choose_aggregation(aggregation: Aggregation[Any, Any], terms: Terms) -> Aggregation[Any, Any]:
    """Replace the default plain mean by secure aggregation if the terms permit it. Keep any other aggregation."""
    plain = registry.find("stages", "mean")()
    if aggregation != plain:
        return aggregation

    secure: Aggregation[Any, Any] = registry.find("stages", "secure_sum")()
    try:
        # The multiplier is a placeholder: only the presence of distributed noise matters for this check.
        secure.check(terms, before=[registry.find("stages", "skellam")(1.0)])
    except ConfigError:  # the cohort is too small or too large for secure aggregation
        return aggregation

    return secure


def _choose_sampling(protocol: Protocol, aggregation: Aggregation[Any, Any], population: int) -> Protocol:
    """Replace uniform sampling by the scheme that needs the least noise, if the cohort is known to be a proper subset."""
    terms = protocol.terms()
    if terms.sampling != "uniform" or not terms.cohort:
        return protocol
    if terms.cohort >= population:  # every party takes part in every round
        return protocol

    sampling = registry.find("samplings", "round_robin" if aggregation.is_secure else "poisson")()
    return replace(protocol, sampling=sampling)  # type: ignore[type-var]


def _add_calibrated_noise(
    budget: PrivacyBudget, aggregation: Aggregation[Any, Any], protocol: Protocol, published_only: bool
) -> Aggregation[Any, Any]:
    """Return the aggregation with clipping, uniform weights and noise calibrated to the budget.

    Raises:
        ConfigError: calibration fails, or the stages are incompatible with noise.
    """
    # Weights by examples would let a large party exceed the sensitivity for which the noise is calibrated.
    make_mean = registry.find("stages", "mean")
    parts = [make_mean("uniform") if part == make_mean() else part for part in stages(aggregation)]

    terms = protocol.terms()
    population = _get_population(budget, terms)
    make_noise = _choose_noise(aggregation, terms, population, published_only)
    accounted = accounting_terms(terms, aggregation)
    multiplier = _calibrate(budget.epsilon, make_noise, accounted, population, budget.delta, budget.evaluation_share)

    aggregator_index = next(index for index, part in enumerate(parts) if isinstance(part, Aggregation))
    noise_index = aggregator_index if _needs_distributed_noise(aggregation, terms) else aggregator_index + 1
    parts.insert(noise_index, make_noise(_round_up(multiplier)))
    has_clipping = Pipeline(tuple(parts)).bound is not None
    if not has_clipping:
        parts = add_clipping(parts, protocol, population)

    try:
        return compose(parts, [schema.display_name(type(part)) for part in parts])
    except ConfigError as error:
        raise ConfigError(f"privacy: cannot add noise to this aggregation: {error}") from None


def _needs_distributed_noise(aggregation: Aggregation[Any, Any], terms: Terms) -> bool:
    """Return whether each client adds a share of the noise before the sum. Otherwise one party adds all of it afterwards.

    Anyone can fabricate anonymous devices that add no noise, so a fleet's helper adds it.
    """
    return aggregation.is_secure and not terms.has_devices


def _choose_noise(
    aggregation: Aggregation[Any, Any], terms: Terms, population: int, published_only: bool
) -> Callable[[float], Mechanism]:
    """Return the factory, from noise multiplier to stage, of the noise that suits the aggregation."""
    noise: Callable[[float], Mechanism]
    if _needs_distributed_noise(aggregation, terms):
        noise = _make_rdp_skellam if published_only else registry.find("stages", "skellam")
    else:
        # If a party's turns are several rounds apart, noise that is correlated across rounds (DP-FTRL) needs less.
        separation = terms.separation(population)
        noise = _make_blt_factory(separation) if separation > 1 else registry.find("stages", "gaussian")
    return noise


def _make_rdp_skellam(multiplier: float) -> Mechanism:
    """Return a Skellam stage that is accounted with the published RDP bound."""
    stage: Mechanism = registry.find("stages", "skellam")(multiplier, rdp_only=True)
    return stage


@lru_cache(maxsize=256)
def _make_blt_factory(separation: int) -> Callable[[float], Mechanism]:
    """Return a factory, from noise multiplier to stage, of BLT-correlated noise for this minimum separation.

    It is cached so that it stays the same object, which is a key of the cache of :func:`_calibrate`.
    """
    return partial(registry.find("stages", "dp_ftrl"), correlation=BLT(separation))


@lru_cache(maxsize=256)
def _calibrate(
    epsilon: float,
    noise: Callable[[float], Mechanism],
    terms: Terms,
    population: int,
    delta: float,
    reserved: float | None,
) -> float:
    """Return the smallest multiplier for the factory ``noise`` with which the whole run meets (epsilon, delta)."""
    further = calibrate_share(epsilon, delta, reserved) if reserved else None
    return noise_multiplier(
        epsilon, lambda multiplier: noise(multiplier).guarantee(), terms, population, delta, further=further
    )


def _round_up(value: float) -> float:
    """Round ``value`` up to ``_DIGITS`` significant digits.

    >>> _round_up(1.23401), _round_up(1.234), _round_up(0.0123499)
    (1.235, 1.234, 0.01235)
    """
    unit = 10.0 ** (math.floor(math.log10(value)) + 1 - _DIGITS)
    nearest = float(f"{value:.{_DIGITS}g}")
    return nearest if nearest >= value else float(f"{nearest + unit:.{_DIGITS}g}")
