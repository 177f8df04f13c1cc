"""Cross-device training on a fleet: DP-FedAvg or DP-FTRL with a server optimizer, behind one-shot secure aggregation.

In round t, each of n devices trains the model w and reports its clipped update. With the helper's noise e_t, the server takes

    w <- ServerOptimizer(w, (sum_i clip(delta_i, C) + C e_t / sqrt(1 - q)) / n)

where q is the share of a report's squared norm that holds the loss and the accuracy.

Sources: Bonawitz et al., "Towards Federated Learning at Scale: System Design", MLSys 2019 (check-in, pace steering and
over-selection); Xu et al., "Federated Learning of Gboard Language Models with Differential Privacy", ACL 2023 (DP-FTRL with a
minimum separation that each device keeps).
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Literal, NamedTuple, final

import numpy as np
from msgspec.structs import replace

from hansa.config import validation
from hansa.core.capabilities import ClientWeights, Requirements, get_learner_facts, list_run_notes
from hansa.core.examples import Examples
from hansa.core.frozen_tensors import FrozenTensors
from hansa.core.learner import Learner, get_full_model
from hansa.core.params import Params
from hansa.core.party import Party, get_initial_model
from hansa.core.party.intake import DeviceScore, ReleaseDecision
from hansa.core.patterns.skipped_rounds import MISSED_QUORUM
from hansa.core.privacy.threat_model import Harm, Leak, ThreatModel
from hansa.core.protocol import OWNER, Aggregation, Collected, ProtocolFacts, Role
from hansa.core.round_notes import CodedText, RoundSkipped, Topic
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Mean
from hansa.device import statistics
from hansa.device.report import get_update_weight
from hansa.device.task import HELPER, Model, Work
from hansa.errors import ConfigError, QuorumNotReached, RunError
from hansa.fleet.protocols.estimates import estimate_statistics
from hansa.fleet.protocols.exported import Exported, ServerModel, inspect_model, prepare_model
from hansa.fleet.protocols.local_training import check_learner
from hansa.fleet.protocols.loss_bound import choose_max_loss
from hansa.fleet.protocols.messages import DEVICE
from hansa.fleet.protocols.offers import describe_model, estimate_score, offer_model, release_model, request_release
from hansa.fleet.protocols.overdue import list_declines
from hansa.fleet.protocols.roles import make_roles
from hansa.fleet.protocols.rounds import (
    ALERT,
    RoundSum,
    ServedModel,
    publish_final_model,
    run_round,
)
from hansa.fleet.protocols.settings import DEVICE_LIMITS, FleetProtocol, FleetTerms
from hansa.fleet.protocols.sum_check import estimate_noise_growth
from hansa.horizontal.engine.early_stopping import Best, EarlyStopping
from hansa.horizontal.engine.evaluation import Evaluation, make_best_model_getter, report
from hansa.horizontal.engine.round import RoundState, apply_step
from hansa.horizontal.optimization.fedopt import stepping
from hansa.learners.server_optimizers import ServerAdagrad, ServerAdam, ServerSGD, ServerYogi
from hansa.privacy.budget import spent

THREAT_MODEL: Final = ThreatModel(
    "Every device that the app admits can download each model, and a CDN may cache it, so **the models are public**,"
    " and every node of the federation can read the released ones. A"
    " device runs the server's ONNX graph on its examples, but clips and encrypts the result itself, and sends nothing else."
    " A gateway sees each request's address, token and timing, and which recent runs the device has joined. **ε does not"
    " cover timing**: the time that training takes shows how many examples a device has, and a graph written for that purpose"
    " can make it depend on their values. Whoever serves an app's code can replace its SDK, which no protocol prevents."
    + DEVICE_LIMITS,
    reveals=(
        Leak("a gateway sees each device's address and timing, which can reveal how much data it has", Harm.SITE),
        Leak("every device that the app admits can download the models", Harm.LIMITED),
    ),
)

# Other protocols keep each party's last round in ``RoundState.counted``. A fleet has no such parties, and keeps these two.
_LAST_HELPER_ROUND: Final = HELPER
"""The last round that the helper has finished."""
_LAST_RELEASE: Final = "last release"
"""The last round that had enough reports."""


class _Measurement(NamedTuple):
    """What devices measure of a model: its loss up to ``max_loss``, and a classifier's accuracy."""

    is_classifier: bool
    max_loss: float


@final
@dataclass(frozen=True, kw_only=True)
class Fleet(FleetProtocol):
    """Train or evaluate a model on anonymous devices, with secure aggregation and DP by default.

    A simulation takes each party of its data as one device. In a deployment, devices run an SDK and reach the federation
    through its gateways.

    *Differences from the paper*: as in DP-FedAvg, devices have equal weights. The sum is divided by the number of reports,
    which the gateways know anyway, and not by the expected one. Devices choose when to check in, so the accounting assumes no
    amplification by sampling.

    *Metrics*: each device measures the model that it receives, before it trains. The metrics are part of the same noised
    report as the update, so they cost no further budget, and they are left out if the noise dominates them. Their
    ``_standard_error`` covers that noise, but not the chance of which devices took part. A simulation also shows the median
    norm of the updates. That figure is exact and ε does not cover it, so a deployment does not report it.

    *Releases*: the hub holds the final model back if most devices could not run it, or if no round has changed it. It also
    does so if the model's accuracy, or a regression's loss, is worse than the served model's by more than two standard
    errors. That margin is at most 0.1 of accuracy, or half of the served loss. If no model is served yet, the run's initial
    model takes its place, and a comparison that the metrics do not allow only gives a warning. A released file has no such figure, so start
    the next run from the served model, which its first round then measures.

    The hub keeps each run's initial model and up to 256 MB of its others, and the last ten released runs of each population and interface. The
    run's ε covers all its rounds, so releasing a round's model spends no budget. A released file has only the privacy of
    its own training.

    *Faulty reports*: the hub discards a round whose sum is longer than valid reports and the noise could make it, and
    records ``sum_discarded``. That catches garbage, but not a report that is merely twenty times too long, for which you
    need ``verify_norms``. The devices of a skipped or discarded round have still spent their budget.

    >>> import hansa as hs
    >>> plan = hs.Plan(Fleet(population="keyboards", rounds=24, cohort=500, min_separation=12), hs.learners.Softmax())
    >>> [type(stage).__name__ for stage in hs.aggregation.stages(plan.aggregation)], plan.privacy.epsilon
    (['Clip', 'HelperSum', 'DPFTRL'], 8.0)

    Args:
        rounds: the number of rounds.
        min_separation: a device takes part at most once in this many rounds. A larger value needs less noise, and at least
            ``cohort * over_selection * min_separation`` devices. In a plan with DP, the default is ``rounds``, so
            that each device reports once.
        server_optimizer: applies the mean update; by default FedAdagrad with momentum, which takes long steps. A run that
            starts from ``[inputs]``, or whose DP noise must cover more than five reports of a device, gets the plain mean
            of FedAvg.
        train: with False, the devices only evaluate the initial model, such as that of ``[inputs] model``.
        metrics_share: the share of each report's squared norm that holds the loss and the accuracy of the model that the
            device has received. The noise on the update grows by 1 / sqrt(1 - ``metrics_share``). With 0, devices measure
            nothing.
        max_loss: a device's loss is clamped to at most this. The noise on the reported loss grows with it. ``"auto"``
            is 2 ln K for K classes but at least 2, and 3 for a regression.
        missed_quorum: with ``"stop"``, a round with too few reports at its deadline stops the run. With ``"skip"`` it stays
            open, and is skipped only if a gateway loses its reports, or in a simulation. It still counts against ``rounds``.
        evaluate_every: the interval, in rounds, at which the server evaluates the model on its own test set; 0 for never.
        release: when apps get the model. With ``"on_completion"``, the final model is released unless the devices' metrics
            speak against it. With ``"if_not_worse"``, it also waits for the operator if
            they allow no comparison with the served model. ``"every_round"`` releases each model unchecked, from the initial
            one on, and ``"manual"`` leaves all to ``hansa fleet release``. A run that only evaluates releases nothing.
        prefix: whether devices get the scaling of ``[data]`` and a frozen encoder as a forward-only graph. Apps then give
            raw values.

    The other arguments are those of :class:`~hansa.fleet.protocols.settings.FleetProtocol`.
    """

    rounds: int
    min_separation: int = 1
    server_optimizer: ServerSGD | ServerAdam | ServerYogi | ServerAdagrad = field(default_factory=ServerSGD)
    train: bool = True
    metrics_share: float = 0.1
    max_loss: float | Literal["auto"] = "auto"
    missed_quorum: Literal["skip", "stop"] = "skip"
    evaluate_every: int = 1
    release: Literal["on_completion", "if_not_worse", "every_round", "manual"] = "if_not_worse"
    prefix: bool = True

    def __post_init__(self) -> None:
        FleetProtocol.__post_init__(self)
        validation.count("Fleet.rounds", self.rounds)
        validation.count("Fleet.min_separation", self.min_separation)
        validation.in_unit("Fleet.metrics_share", self.metrics_share, one=False)
        if self.max_loss != "auto":
            validation.positive("Fleet.max_loss", self.max_loss)
        validation.not_negative("Fleet.evaluate_every", self.evaluate_every)
        validation.choice("Fleet.missed_quorum", self.missed_quorum, ("skip", "stop"))
        validation.choice("Fleet.release", self.release, ("on_completion", "if_not_worse", "every_round", "manual"))
        if not self.train and self.release == "every_round":
            raise ConfigError("Fleet: with train = false, no round changes the model; remove release")
        if not self.train and (self.server_optimizer != ServerSGD() or self.metrics_share != Fleet.metrics_share):
            raise ConfigError(
                "Fleet: with train = false, reports hold only metrics; remove server_optimizer and metrics_share"
            )

    @property
    def skips_rounds(self) -> bool:
        """Whether the run goes on after a round with too few reports."""
        return self.missed_quorum == "skip"

    @property
    def waits_for_quorum(self) -> bool:
        return self.skips_rounds

    @property
    def planned_rounds(self) -> int:
        return self.rounds

    @property
    def separation(self) -> int:
        return self.min_separation

    @property
    def evaluation(self) -> Evaluation:
        """The server's evaluation. Devices report their metrics only inside their noised reports."""
        return Evaluation(every=self.evaluate_every, parties=0)

    @property
    def stop(self) -> EarlyStopping:
        """The rule that selects the best model. It never ends the run."""
        return EarlyStopping()

    def allows_work(self, work: Work, clip_norm: float) -> bool:
        if work.model is None:
            return False

        # Only a simulation still has "auto" here. Whatever the bound is, a report has the same norm, and so the same privacy.
        max_loss = _read_max_loss(work) if self.max_loss == "auto" else self.max_loss
        kinds = [_Measurement(is_classifier, max_loss) for is_classifier in (False, True)]
        return work in [_describe_work(self, clip_norm, work.model, measurement) for measurement in kinds]

    def requirements(self) -> Requirements:
        return Requirements(
            data_options=("split_by", "test", "inputs.model", "inputs.layers"),
            weights=ClientWeights("uniform"),
        )

    def facts(self) -> ProtocolFacts:
        inherited = super().facts()
        fleet = dataclasses.replace(inherited.fleet, ships_preprocessing=self.prefix)
        return dataclasses.replace(inherited, evaluation=self.evaluation.facts(), fleet=fleet)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        check_learner(learner)
        terms = FleetTerms.of(self, aggregation)
        has_hub = isinstance(learner, Exported)
        if has_hub and self.max_loss == "auto":
            raise ConfigError('Fleet: only the export of a model can resolve max_loss = "auto"; give a number')

        server = Role(
            partial(_serve, self, terms, learner),
            receives={ReleaseDecision: (OWNER,)} if has_hub else {},
            starts=True,
            saves=RoundState,
            result=Params,
            saves_model=True,
            best=make_best_model_getter(self, learner),
        )
        return make_roles(terms, learner, server)


async def _serve(protocol: Fleet, terms: FleetTerms, plan_learner: Learner, me: Party) -> Params:
    """Run the server's program, and return the final model."""
    if DEVICE in me.roster:
        protocol.forecast(len(me.roster[DEVICE]))
    model = prepare_model(me, plan_learner)
    learner = model.learner

    state = me.saved if isinstance(me.saved, RoundState) else _init_state(protocol, learner, me)
    is_classifier = inspect_model(me, model, state.params)
    max_loss = protocol.max_loss
    if max_loss == "auto":
        max_loss = choose_max_loss(learner, state.params, me.data.test, is_classifier)
    measurement = _Measurement(is_classifier, max_loss)

    if me.saved is None:
        terms.check_size(state.params.layout.trained if protocol.train else 1)
        notes = list_run_notes(protocol, plan_learner, ()) | _note_spare_devices(protocol, me)
        state = await _finish_round(protocol, model, me, state, {}, notes)
    elif state.agreement != me.agreement:
        state = await _skip_interrupted_round(protocol, terms, model, me, state)

    while state.round < protocol.most_rounds:
        round = state.round + 1
        served = _describe_model(protocol, model, state)
        if protocol.release == "every_round":
            await release_model(me, served)

        work = _describe_work(protocol, terms.clip.clip_norm, served.model, measurement)
        previous_round = state.counted.get(_LAST_HELPER_ROUND, 0)
        last_release = state.counted.get(_LAST_RELEASE, 0)
        outcome = await run_round(terms, me, round, previous_round, work, served, last_release, state.memory)

        state = replace(state, best=protocol.evaluation.holding(state.best, state.params))
        state = _advance(protocol, learner, me, state, work, outcome)
        state = replace(state, memory=dict(outcome.noise_state))
        metrics = await _collect_metrics(terms, me, round, work, outcome, last_release)
        notes = _collect_notes(protocol, round, outcome)
        score = _score_round(terms, round, work, outcome, last_release)
        state = await _finish_round(protocol, model, me, state, metrics, notes, score)

    if _LAST_RELEASE not in state.counted:
        raise _make_quorum_error(protocol, me, state.round, "no round had", {})

    result = get_full_model(learner, state.params, me.data.test)
    await _offer_final_model(protocol, me, _describe_model(protocol, model, state))
    return result


async def _offer_final_model(protocol: Fleet, me: Party, served: ServedModel) -> None:
    """Offer the last model as the plan says, and wait for the gateways to serve it if it is released."""
    if not protocol.train or protocol.release == "manual":
        await offer_model(me, served, score=None)  # a run that resumes after its last round may not have offered it
    elif protocol.release == "every_round":
        await release_model(me, served)
        await publish_final_model(me, served)
    elif await request_release(me, served, needs_comparison=protocol.release == "if_not_worse"):
        await publish_final_model(me, served)


def _init_state(protocol: Fleet, learner: Learner, me: Party) -> RoundState:
    """Return the state before the first round."""
    params = get_initial_model(me, learner, me.rng("init"), me.data.test)
    slots = protocol.server_optimizer.init(params.size, params.flat.dtype.name)
    return RoundState(0, params, {name: Tensor(slot) for name, slot in slots.items()}, Best(), agreement=me.agreement)


async def _skip_interrupted_round(
    protocol: Fleet, terms: FleetTerms, model: ServerModel, me: Party, state: RoundState
) -> RoundState:
    """Return the state with which a new attempt begins.

    The interrupted attempt may have opened the next round, which the helper and the devices will not repeat. That round is
    therefore recorded as skipped.
    """
    state = replace(state, agreement=me.agreement)
    if state.round == protocol.most_rounds:
        await me.save(state)
        return state

    state = replace(state, round=state.round + 1, best=protocol.evaluation.holding(state.best, state.params))
    metrics = await _account(terms, me, state.round)
    text = "the run was interrupted in this round, which devices cannot repeat; the model stays"
    notes = {"resume": CodedText(text, RoundSkipped())}
    return await _finish_round(protocol, model, me, state, metrics, notes)


def _describe_model(protocol: Fleet, model: ServerModel, state: RoundState) -> ServedModel:
    """Return the current model as devices get it."""
    return describe_model(protocol.population, model.learner, model.graphs, state.params, state.round)


def _describe_work(protocol: Fleet, clip_norm: float, model: Model, measurement: _Measurement) -> Work:
    """Return what the devices compute with the model."""
    metrics = [statistics.Mean("loss", 0.0, measurement.max_loss, source="model")]
    if measurement.is_classifier:
        metrics.append(statistics.Mean("accuracy", 0.0, 1.0, source="model"))

    if not protocol.train:
        return Work(model, clip_norm=None, statistics=tuple(metrics), statistics_share=1.0)
    if protocol.metrics_share == 0:
        metrics = []
    return Work(model, clip_norm, tuple(metrics), protocol.metrics_share)


def _read_max_loss(work: Work) -> float:
    """Return the bound on the loss that a task states; 0 if it measures none."""
    bounds = [statistic.high for statistic in work.statistics if isinstance(statistic, statistics.Mean)]
    return bounds[0] if bounds else 0.0


def _advance(
    protocol: Fleet, learner: Learner, me: Party, state: RoundState, work: Work, outcome: RoundSum
) -> RoundState:
    """Return the state after a round. The model stays if the round had too few reports, or only evaluates.

    Raises:
        QuorumNotReached: it had too few, and the plan does not skip such a round.
    """
    round = state.round + 1
    counted = {**state.counted, _LAST_HELPER_ROUND: round}
    if outcome.total is None:
        if ALERT in outcome.notes and round == protocol.most_rounds and _LAST_RELEASE not in counted:
            raise RunError(f"no round had a usable sum: {outcome.notes[ALERT]}", party=me.name, round=round)
        if protocol.missed_quorum == "stop" and ALERT not in outcome.notes:
            raise _make_quorum_error(protocol, me, round, f"the round had {outcome.count} of", outcome.metrics)
        return replace(state, round=round, counted=counted)

    state = replace(state, counted={**counted, _LAST_RELEASE: round})
    if not protocol.train:
        return replace(state, round=round)

    delta = _extract_mean_update(state.params, work, outcome.total, outcome.count)
    mean: Mean[Any] = Mean(delta, weight=outcome.count, count=outcome.count, scalars={})
    return apply_step(
        stepping(protocol.server_optimizer),
        confirmed=False,
        state=state,
        collected=Collected(mean, contributors=()),
        round=round,
        population=outcome.count,
        server=me.name,
        frozen=FrozenTensors.of(learner),
    )


def _extract_mean_update(params: Params, work: Work, total: Array, count: int) -> Array:
    """Return the mean update in the sum of ``count`` reports, with zeros for the model's constant buffers."""
    delta = np.zeros(params.size, params.flat.dtype)
    delta[: work.update_size] = total[: work.update_size] / (get_update_weight(work) * count)
    return delta


def _make_quorum_error(
    protocol: Fleet, me: Party, round: int, subject: str, counters: Mapping[str, float]
) -> QuorumNotReached:
    shortfall = f"{subject} the {protocol.min_reports} reports that the helper needs"
    return QuorumNotReached(
        "; ".join([shortfall, *list_declines(counters)]),
        party=me.name,
        round=round,
        remedy=(
            f"check that devices of the population {protocol.population!r} reach a gateway and that their app's policy allows"
            " the plan; or lower cohort or min_separation, or raise deadline"
        ),
    )


async def _collect_metrics(
    terms: FleetTerms, me: Party, round: int, work: Work, outcome: RoundSum, last_release: int
) -> dict[str, float]:
    """Return a round's counters, the devices' metrics with the standard errors from DP noise, and the epsilon so far."""
    metrics = dict(outcome.metrics)
    if outcome.total is not None:
        metrics["contributors"] = outcome.count
        for estimate in estimate_statistics(work, outcome.total, terms.noise_multiplier):
            if estimate.value is not None:
                metrics[f"device_{estimate.name}"] = estimate.value
            if estimate.standard_error:
                growth = estimate_noise_growth(terms, round, last_release)
                metrics[f"device_{estimate.name}_standard_error"] = growth * estimate.standard_error

    return metrics | await _account(terms, me, round)


def _score_round(terms: FleetTerms, round: int, work: Work, outcome: RoundSum, last_release: int) -> DeviceScore | None:
    """Return what a round's devices have measured of the model that they received."""
    if outcome.total is None:
        return None

    noise = terms.noise_multiplier * estimate_noise_growth(terms, round, last_release)
    return estimate_score(work, outcome.total, outcome.count, noise)


async def _account(terms: FleetTerms, me: Party, round: int) -> dict[str, float]:
    """Return the epsilon after a round and its limit, as metrics; none without DP."""
    if terms.allowance is None:
        return {}
    return {"epsilon": await me.compute(spent, terms.allowance, round), "epsilon_limit": terms.allowance.epsilon}


def _note_spare_devices(protocol: Fleet, me: Party) -> dict[str, str]:
    """Return a note if a simulation adds more noise than its number of devices requires.

    That is the case if each device could report at most half as often as the noise is calibrated for.
    """
    n_devices = len(me.roster.get(DEVICE, ()))
    separation = min(n_devices // protocol.cohort, protocol.most_rounds)
    if not protocol.differential_privacy or separation < 2 * protocol.separation:
        return {}
    return {
        Topic.NOISE: f"{n_devices:,} devices allow min_separation = {separation}, which needs less noise for the same ε"
    }


def _collect_notes(protocol: Fleet, round: int, outcome: RoundSum) -> dict[str, str]:
    """Return what the run's owner should know about a round, by topic."""
    notes = dict(outcome.notes)
    if outcome.count < protocol.min_reports:
        notes[MISSED_QUORUM] = (
            f"{outcome.count} reports arrived, and the helper needs {protocol.min_reports}; the model stays"
        )
    if round == protocol.most_rounds < protocol.rounds:
        notes[Topic.PRIVACY] = f"the budget ends the run after {round} of {protocol.rounds} rounds"
    return notes


async def _finish_round(
    protocol: Fleet,
    model: ServerModel,
    me: Party,
    state: RoundState,
    metrics: Mapping[str, float],
    notes: Mapping[str, str],
    score: DeviceScore | None = None,
) -> RoundState:
    """Offer the model, evaluate it on the server's test set, report the round, and save the checkpoint."""
    await offer_model(me, _describe_model(protocol, model, state), score)

    is_last = state.round == protocol.most_rounds
    # The constant's score serves only a simulation's advice. On a node, it would leave without passing the output checker.
    if is_last and protocol.evaluate_every and me.data.output_checker is None:
        metrics = {**metrics, **_score_constant(model.learner, me.data.test)}
    best = await report(protocol, model.learner, me, state.round, state.params, state.best, metrics, notes, is_last)

    state = replace(state, best=best)
    await me.save(state)
    return state


def _score_constant(learner: Learner, test: Examples) -> dict[str, float]:
    """Return the score of the best constant prediction on a simulation's test set; nothing for other kinds of target."""
    if not len(test):
        return {}

    if get_learner_facts(learner).loss == "mse":
        return {"constant_mse": float(test.y.var(axis=0).mean())}
    if test.y.dtype.kind in "iu" and test.y.size == len(test):
        _, counts = np.unique(test.y, return_counts=True)
        return {"constant_accuracy": float(counts.max() / len(test))}
    return {}
