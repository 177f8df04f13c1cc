"""The server of synchronous FL: the common settings, and the loop over rounds with evaluation and checkpoints.

All round-based algorithms share this program and the client's in :mod:`hansa.horizontal.engine.client`. Each adds an
:class:`Algorithm`, a few pure functions in a module of its own.

The file has two parts. :class:`Synchronous` is the base class of protocols such as FedAvg. It holds the settings,
rejects those that do not fit together, and builds the two roles in :meth:`Synchronous.roles`. :func:`serve` is the
server's program, and the place to start reading. It:

1. builds the initial model and reports it as round 0, or continues from its checkpoint;
2. in each round, samples a cohort, aggregates its updates and takes the server step (:func:`_train_round`, with the
   messages in :mod:`hansa.horizontal.engine.round`);
3. then evaluates the model, reports the round and saves a checkpoint (:func:`_finish_round`).

The checkpoint is a :class:`~hansa.horizontal.engine.round.RoundState`. The client's module explains ``slots``,
``memory``, ``told``, ``allowance`` and *attempt*. A protocol's *terms* are what it requires of its parties, such as the
rounds, the cohort and the quorum. The *downlink* is the model's way from the server to the clients, which ``broadcast``
compresses. *Attribution* is contribution valuation, which may retrain the model for *coalitions*, subsets of the sites.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from msgspec.structs import replace as replaced

from hansa.aggregation.attribution import Attribution
from hansa.aggregation.compression.downlink import Broadcast
from hansa.aggregation.robust import Rule
from hansa.aggregation.statistics.agreed_scaling import ScalingAgreement
from hansa.config.schema import ASIDE
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import (
    TRAINING_OPTIONS,
    ClientWeights,
    Feature,
    Requirements,
    check_components,
    get_learner_facts,
    get_stage_facts,
    list_run_notes,
    require_features,
)
from hansa.core.encoded_tensors import omit_buffers
from hansa.core.frozen_tensors import FrozenTensors
from hansa.core.learner import Learner, get_full_model, uses_dp_sgd
from hansa.core.learner.optional import keeps_statistics
from hansa.core.learner.script_reports import RunsScripts
from hansa.core.params import Layout, Params
from hansa.core.party import Party, require_fits
from hansa.core.patterns.skipped_rounds import MISSED_QUORUM
from hansa.core.pipeline import Codec, get_stage_state, needs_secret_cohorts, stages
from hansa.core.pipeline_typing import is_verified
from hansa.core.privacy.allowance import Allowance
from hansa.core.privacy.events import Correlated, Mechanism
from hansa.core.privacy.threat_model import SiteOutput, ThreatModel, ThreatStatement
from hansa.core.protocol import (
    Aggregation,
    LocalStep,
    Protocol,
    ProtocolFacts,
    Role,
    StageState,
    Withdraw,
    sent_by,
)
from hansa.core.protocol.role import UPDATES
from hansa.core.rng import Key
from hansa.core.round_notes import CodedText, RoundSkipped, Topic
from hansa.core.terms import Drawing, PartyShare, Quorum, Terms, share_of
from hansa.errors import ConfigError, QuorumNotReached, RunError
from hansa.horizontal.engine import roster_change
from hansa.horizontal.engine.algorithm import Algorithm, unwrap_mean
from hansa.horizontal.engine.client import (
    compute_stateless_update,
    make_client_role,
    needs_confirmation,
)
from hansa.horizontal.engine.early_stopping import Best, EarlyStopping
from hansa.horizontal.engine.emulation import guard_emulated_model
from hansa.horizontal.engine.equal_steps import note_unequal_steps
from hansa.horizontal.engine.evaluation import Evaluation, check_stop, make_best_model_getter, report
from hansa.horizontal.engine.extra_tensors import check_extras, list_contribution_kinds, size_extras
from hansa.horizontal.engine.hook_guards import guard_hooks, guard_work
from hansa.horizontal.engine.layer_names import declare_groups, list_stage_groups, select_head
from hansa.horizontal.engine.local_settings import select_restated
from hansa.horizontal.engine.local_training import add_local_tensors
from hansa.horizontal.engine.model_consistency import make_origin
from hansa.horizontal.engine.noised_evaluation import SKIPPED_LAST_ROUND, NoisedEvaluator
from hansa.horizontal.engine.output_model import switch_to_iterate, switch_to_output
from hansa.horizontal.engine.refit import DIFFERENCING, add_refit, add_refit_rounds, explain_no_refit
from hansa.horizontal.engine.round import RoundState, apply_step, gather
from hansa.horizontal.engine.sampling import Fixed, Sampling, Uniform, Weighted
from hansa.horizontal.engine.secure_scores import list_score_summands
from hansa.horizontal.engine.valuation import ValuesClients, add_trainings, add_valuation, choose_coalitions
from hansa.learners.evaluation.site_evaluation import SiteEvaluation
from hansa.privacy import spent
from hansa.privacy.noise_to_signal import describe_excess_noise

if TYPE_CHECKING:
    from hansa.horizontal.engine.shared_steps import SharedSteps

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties. The server sees what the plan's aggregation reveals and the metrics of each evaluated client."
    " For an AUC, it also sees histograms of the test scores.",
    statements=(
        ThreatStatement(
            "Without secure aggregation, it sees every client's update.", when=lambda run: not run.is_secure
        ),
        ThreatStatement("A client sees the models that it receives."),
        ThreatStatement("Examples never leave their client.", when=lambda run: not run.runs_submitted_code),
        ThreatStatement("Only the aggregation can detect a Byzantine update."),
    ),
    reveals=(SiteOutput("model updates"),),
)

_WEAKENED_SAMPLING: Mapping[Drawing, Drawing] = {"uniform": "other", "turns": "other", "poisson": "any"}
"""What can still be said of a sampling scheme if the cohort is not simply its sample of all clients."""


@dataclass(frozen=True, kw_only=True)
class Synchronous(ValuesClients):
    """The settings common to all synchronous, round-based algorithms.

    Args:
        rounds: the maximum number of rounds.
        cohort: the number of clients per round; all of them by default.
        sampling: the client sampling scheme.
        over_selection: invite this multiple of ``cohort`` and aggregate the first ``cohort`` that answer; at least 1.
        deadline: the round timeout in seconds, after which the server proceeds with the contributions that have
            arrived. All inner timeouts derive from it.
        quorum: the minimum fraction of the cohort that must contribute, in (0, 1]; or a ``PartyShare`` of it. In a plan
            that samples no cohort, the default is 1. Otherwise FedAvg and its closest relatives take two thirds, because a
            node refuses a round whose result could come from one site.
        missed_quorum: ``"stop"`` ends the run; ``"skip"`` keeps the model and continues with the next round. If the
            privacy accounting relies on secret cohorts, ``"skip"`` still steps with the available contributions and
            noise.
        evaluation: when and on which data the model is evaluated.
        stop: the early stopping rule.
        broadcast: a downlink codec such as :func:`~hansa.aggregation.quantize`, which compresses the model's changes
            for clients that hold an earlier model; None sends the full model.
        init_seed: a public seed from which each client rebuilds the initial model, rejecting any other in round 1. With
            clipping, a mean, FedAvg's step and no ``broadcast``, clients also reject a later model that is farther from
            the initial one than the rounds allow; otherwise later models are unchecked. With None clients trust the
            server, as they must if the plan's inputs include a model.
        retrain: after each round the server trains the model until it has memorized the server's own examples, such as
            a :class:`~hansa.export.protection.TriggerSet`.
        attribution: the contribution valuation method, which gives each client a credit; None disables it. For a
            per-round diagnostic, the server holds all of a round's updates in memory.
        allowance: the privacy budget. It is set from the plan's budget and never appears here in a plan file.
    """

    rounds: int = 30
    cohort: int = field(default_factory=PartyShare)
    sampling: Sampling = field(default_factory=Uniform)
    over_selection: float = 1.0
    deadline: float = 600.0
    quorum: Quorum = 0.5
    missed_quorum: Literal["stop", "skip"] = "stop"
    evaluation: Evaluation = field(default_factory=Evaluation)
    stop: EarlyStopping = field(default_factory=EarlyStopping)
    broadcast: Codec[Any, Any] | None = None
    init_seed: int | None = None
    retrain: bool = False
    attribution: Attribution | None = None
    allowance: Allowance | None = field(default=None, repr=False, metadata={ASIDE: True})

    def shared_requirements(self) -> Sequence[Requirements]:
        data_options = [*TRAINING_OPTIONS, "test", "inputs.history"]
        if self.retrain:
            data_options.append("server")
        return [
            Requirements(
                data_options=data_options,
                restated=select_restated(self),
                allows_local_tensors=True,
                weights=ClientWeights("examples"),
            ),
            self.evaluation.requirements(),
        ]

    @abstractmethod
    def algorithm(self, learner: Learner) -> Algorithm:
        """Return the algorithm's hooks for the round. The learner meets the algorithm's ``requirements``."""

    def __post_init__(self) -> None:
        coerce_fields(self)
        self._share_attribution()
        name = type(self).__name__
        for setting in ("rounds", "cohort"):
            value = getattr(self, setting)
            if value < 1:
                raise ConfigError(f"{name}: {setting} must be at least 1, not {value}")

        if not 1 <= self.over_selection < math.inf:
            raise ConfigError(f"{name}: over_selection must be at least 1, not {self.over_selection}")
        if not isinstance(self.quorum, PartyShare) and not 0 < self.quorum <= 1:
            raise ConfigError(f"{name}: quorum must be a fraction of the cohort in (0, 1], not {self.quorum}")
        if not 0 < self.deadline < math.inf:
            raise ConfigError(f"{name}: deadline must be a positive number of seconds, not {self.deadline}")

        if self.evaluation.n_held_out and isinstance(self.sampling, Fixed | Weighted):
            kind = type(self.sampling).__name__
            raise ConfigError(
                f"{name}: {kind} sampling names or weights every site, so none can be held out;"
                " remove evaluation.held_out_clients or held_out_site"
            )

        if not isinstance(self.broadcast, Codec | None):
            raise ConfigError(
                f"{name}: broadcast must be a codec such as quantize, not {type(self.broadcast).__name__}"
            )
        if self.missed_quorum not in ("stop", "skip"):
            raise ConfigError(f"{name}: missed_quorum must be 'stop' or 'skip', not {self.missed_quorum!r}")

    @property
    def most_rounds(self) -> int:
        """The maximum number of rounds, capped by the privacy budget."""
        if self.allowance is None:
            return self.rounds
        return min(self.rounds, self.allowance.rounds)

    def invited(self, key: Key, clients: Sequence[str], round: int) -> list[str]:
        """Sample the clients to invite to a round, using ``key``."""
        if round == 1 and self.attribution is not None and self.attribution.invites_all:
            self.attribution.check_parties(len(clients))
            return list(clients)
        return self.sampling.draw(key, clients, share_of(self.cohort, self.over_selection), round)

    def list_personal_layers(self, learner: Learner, layout: Layout) -> frozenset[str]:
        return frozenset(add_local_tensors(self.algorithm(learner), learner).personal_layers(layout))

    def make_local_step(self, learner: Learner) -> LocalStep:
        algorithm = add_local_tensors(self.algorithm(learner), learner)
        return partial(compute_stateless_update, algorithm, learner)

    @property
    def agrees_on_scaling(self) -> bool:
        return self.init_seed is None  # with it, clients accept nothing that they cannot rebuild

    @property
    def privacy_warnings(self) -> tuple[str, ...]:
        return (DIFFERENCING,) if self.refit else ()

    def terms(self) -> Terms:
        terms = self._make_training_terms()
        return add_refit_rounds(terms) if self.refit else add_trainings(terms, self.attribution)

    @property
    def _shares_noise(self) -> bool:
        return self.allowance is not None and self.allowance.shares_noise

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(
            lowest_quorum=self.quorum,
            cohort=self.cohort,
            over_selection=self.over_selection,
            evaluation=self.evaluation.facts(),
            stopping_metric=self.stop.metric if self.stop.ends else "",
            can_evaluate_privately=self._can_evaluate_privately,
            noised_evaluation=None if self.allowance is None else self.allowance.evaluation,
            explain_no_refit=partial(explain_no_refit, self),
            refits=self.refit,
            explain_no_shared_noise=self._explain_no_shared_noise,
            waits_for="all" if self._shares_noise else "quorum",
        )

    def can_sum_securely(self, learner: Learner) -> bool:
        if self.attribution is not None:  # a valuation isolates the clients' contributions anyway
            return False

        try:
            algorithm = self.algorithm(learner)
        except ConfigError:  # the plan reports this when it builds the roles
            return False

        has_compressed_extras = any(extra.codec is not None for extra in algorithm.extras.values())
        return not (algorithm.has_single_client_coordinates or has_compressed_extras)

    def _explain_no_shared_noise(self, learner: Learner) -> str:
        """Return why the sites cannot take each step of one model's training together, with the remedy; empty if they can."""
        algorithm = add_local_tensors(self.algorithm(learner), learner)
        has_own_roles = type(self).roles is not Synchronous.roles
        if has_own_roles or not algorithm.trains_plainly or algorithm.may_personalize:
            return "all sites take the same steps on one model, but here each has steps, tensors or a state of its own; use FedAvg without local tensors"
        if self.refit or self.attribution is not None:
            return "all sites train the model once; remove refit and attribution"
        if self.over_selection > 1 or self.sampling.drawing not in ("uniform", "turns"):
            return "every site takes part in every step; remove sampling and over_selection"
        return ""

    def _can_evaluate_privately(self, learner: Learner) -> bool:
        """Return whether the run trains one global model, and knows in advance which round is its last."""
        if not get_learner_facts(learner).predicts_rows_apart or self.attribution is not None or self.stop.ends:
            return False

        try:
            algorithm = add_local_tensors(self.algorithm(learner), learner)
        except ConfigError:  # the plan reports this when it builds the roles
            return False

        is_personal = algorithm.may_personalize or algorithm.tune is not None or algorithm.has_single_client_coordinates
        return algorithm.sends_model and not is_personal

    def _make_training_terms(self) -> Terms:
        """Return the terms of one training."""
        skips = self.missed_quorum == "skip"
        allowance = self.allowance
        rounds = self.most_rounds
        if isinstance(self.sampling, Fixed):
            return Terms(rounds, self.deadline, None, self.quorum, named=self.sampling.names, skips=skips)

        drawing = self.sampling.drawing

        # Over-selection keeps the fastest clients and unseen clients shrink the population, so the sample is no longer
        # uniform, Poisson or round-robin over all clients.
        if self.over_selection > 1 or self.evaluation.n_held_out:
            drawing = _WEAKENED_SAMPLING.get(drawing, drawing)

        # The run needs this many parties to start. ``setting`` names the setting behind that number, if one alone is.
        min_parties = self.cohort + self.evaluation.n_held_out
        setting = "" if self.evaluation.n_held_out else "cohort"
        if allowance is not None and allowance.population > min_parties:
            min_parties = allowance.population
            setting = ""

        return Terms(
            rounds=rounds,
            timeout=self.deadline,
            cohort=self.cohort,
            quorum=self.quorum,
            sampling=drawing,
            skips=skips,
            min_parties=min_parties,
            setting=setting,
        )

    def within(self, allowance: Allowance | None) -> Synchronous:
        """Return a copy that enforces this privacy budget."""
        if allowance is None:
            return replace(self, allowance=None)
        if self.evaluation.parties_every or self.evaluation.n_held_out:
            raise ConfigError(
                "privacy: the DP guarantee does not cover the metrics that clients report on their test rows;"
                " remove evaluation.parties_every and evaluation.held_out_clients"
            )
        if self.attribution is not None and not self.attribution.retrains:
            raise ConfigError(
                "privacy: the DP guarantee does not cover the clients' credits of each round; remove the attribution, or"
                ' set its method to "retraining"'
            )
        if self.attribution is not None and allowance.rounds < self.rounds * self.attribution.count_trainings():
            raise ConfigError(
                "privacy: the budget does not cover the trainings of all coalitions at this noise level; remove the noise"
                " stage to have it calibrated, or lower rounds or attribution.seeds"
            )
        return replace(self, allowance=allowance, evaluation=replace(self.evaluation, parties=0))

    def adapt_to(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Protocol:
        if self.attribution is None or not self.attribution.retrains:
            return self

        self._check_retraining(learner)
        return replace(self, attribution=choose_coalitions(self, aggregation))

    def _check_retraining(self, learner: Learner) -> None:
        """Reject the settings under which a coalition cannot train one model that all parties can score."""
        if isinstance(self.sampling, Fixed | Weighted):
            raise ConfigError(
                f"attribution: retraining chooses the sites itself; remove {type(self.sampling).__name__} sampling"
            )

        check_components(self, learner)
        algorithm = add_local_tensors(self.algorithm(learner), learner)
        if algorithm.may_personalize or not algorithm.sends_model or keeps_statistics(learner):
            raise ConfigError(
                "attribution: retraining scores one global model, but here each site has its own; use FedAvg, and no local tensors"
            )

    def check_inputs(self, names: Collection[str]) -> None:
        """Reject an input model together with ``init_seed``."""
        if self.init_seed is not None and {"model", "layers"} & set(names):
            raise ConfigError(
                "with init_seed each site builds the initial model itself and rejects any other;"
                " remove init_seed or the input"
            )

    def check(self, learner: Learner, metrics: Collection[str], tested: Callable[[], bool]) -> None:
        check_stop(self, learner, metrics, tested)

    def _check_combination(self, algorithm: Algorithm, learner: Learner, aggregation: Aggregation[Any, Any]) -> None:
        """Reject an algorithm that cannot work with this learner, aggregation or contribution valuation."""
        if algorithm.extras:
            check_extras(type(self).__name__, algorithm, learner, aggregation)
        if not algorithm.sends_model:
            self._reject_global_model_settings()
        if algorithm.models_to_score is not None:
            require_features(learner, {Feature.TRAINING_LOSS}, type(self).__name__)

        robust = any(isinstance(stage, Rule) for stage in stages(aggregation)) or aggregation.group_size is not None
        if algorithm.scalars and robust:
            raise ConfigError(
                f"{type(self).__name__} divides by the mean of a client scalar, which a robust rule does not return;"
                " end with 'mean' or 'secure_sum'"
            )
        if algorithm.scalars and is_verified(aggregation):
            raise ConfigError(
                f"{type(self).__name__} divides by the mean of a client scalar, which no proof covers,"
                " so one client could move the model arbitrarily; end with 'secure_sum', or use FedAvg"
            )
        if algorithm.has_single_client_coordinates and aggregation.is_secure:
            raise ConfigError(
                f"{type(self).__name__}: secure aggregation would reveal the update of a client that is alone in its"
                " cluster; end with 'mean', whose aggregator sees all updates, or use Ditto"
            )
        if algorithm.scalars and any(isinstance(stage, Mechanism) for stage in stages(aggregation)):
            raise ConfigError(
                f"{type(self).__name__} needs the mean of a client scalar, which DP stages do not release;"
                " remove the noise, or use FedAvg"
            )

        if self.attribution is not None:
            self._check_attribution(self.attribution, algorithm, aggregation)

    def _check_attribution(
        self, attribution: Attribution, algorithm: Algorithm, aggregation: Aggregation[Any, Any]
    ) -> None:
        """Reject a contribution valuation that cannot work with these settings, this algorithm or this aggregation."""
        attribution.check(aggregation, self.cohort)
        if attribution.invites_all and (self.over_selection > 1 or self.missed_quorum == "skip"):
            raise ConfigError(
                f"{type(self).__name__}: {attribution.method!r} needs all sites in the first round;"
                " remove over_selection and missed_quorum"
            )
        if algorithm.scalars or algorithm.has_single_client_coordinates:
            raise ConfigError(
                f"attribution: {type(self).__name__} cannot step on the mean of a subset of updates;"
                " use FedAvg, or remove the attribution"
            )

    def _reject_global_model_settings(self) -> None:
        """Reject the settings that act on a trained global model, for an algorithm that has none."""
        for setting in ("broadcast", "retrain", "attribution"):
            if getattr(self, setting):
                raise ConfigError(f"{type(self).__name__} trains no global model, which {setting} needs; remove it")

    def _reject_single_model_settings(self) -> None:
        """Reject the settings that act on the global model alone, in a run whose clients train one for each penalty."""
        attribution = self.attribution
        values_single_rounds = attribution is not None and not attribution.retrains
        is_set = {
            "broadcast": self.broadcast is not None,
            "init_seed": self.init_seed is not None,
            "retrain": self.retrain,
            "an attribution of single rounds": values_single_rounds,
        }
        for setting, is_used in is_set.items():
            if is_used:
                raise ConfigError(
                    f"{type(self).__name__}: {setting} cannot be combined with several values of l2; set l2 to one number"
                )

    def _prepare_algorithm(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Algorithm:
        """Return the hooks that both roles run, adapted to the learner and checked against the other components."""
        check_components(self, learner)  # a protocol that wraps this one may not pass its requirements on
        algorithm = add_local_tensors(self.algorithm(learner), learner)
        if get_learner_facts(learner).penalties:
            from hansa.horizontal.engine.penalty_choice import add_penalty_choice  # most runs have one penalty

            self._reject_single_model_settings()
            algorithm = add_penalty_choice(algorithm, learner, aggregation)

        self._check_combination(algorithm, learner, aggregation)
        if not type(self).__module__.startswith("hansa."):  # tests verify the declarations of Hansa's own algorithms
            algorithm = guard_work(guard_hooks(algorithm), learner)
        return guard_emulated_model(algorithm, self, learner)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        # These two settings train several times, so they wrap the roles of a single training.
        if self.refit:
            return add_refit(self, learner, aggregation, Synchronous.roles)
        if self.coalitions is not None:
            return add_valuation(self, learner, aggregation, Synchronous.roles)

        algorithm = self._prepare_algorithm(learner, aggregation)
        scores = (SiteEvaluation,) if self.allowance is None else ()  # under a privacy budget, clients send no metrics
        noise_warning = describe_excess_noise(stages(aggregation), self.cohort)

        async def server(me: Party) -> Params:
            notes = list_run_notes(self, learner, stages(aggregation)) | note_unequal_steps(aggregation, learner)
            if noise_warning:
                notes[Topic.NOISE] = noise_warning
            return await serve(
                protocol=self,
                algorithm=algorithm,
                learner=learner,
                aggregation=aggregation,
                me=me,
                clients=me.roster["client"],
                notes=notes,
            )

        agreement = ScalingAgreement(self, learner, aggregation)
        evaluator = NoisedEvaluator.of(self, learner, aggregation)
        shared_steps = _find_shared_steps(self, learner, aggregation)
        roles: Mapping[str, Role] = {
            "server": Role(
                server,
                sent_by("client", kinds=(*list_contribution_kinds(algorithm, aggregation), Withdraw, *scores)),
                starts=True,
                saves=RoundState,
                result=Params,
                saves_model=True,
                best=make_best_model_getter(self, learner),
                summands={"client": (UPDATES, *(list_score_summands(aggregation) if scores else ()))},
            ),
            "client": make_client_role(
                algorithm,
                learner,
                aggregation,
                self.allowance,
                self.broadcast,
                comparison=self.evaluation.compare,
                pools_scores=self.evaluation.pool_scores,
                expects_sum=True,
                origin=make_origin(
                    self.init_seed, self.rounds, algorithm, aggregation, free=self.broadcast is not None or self.retrain
                ),
                agreement=agreement,
                evaluator=evaluator,
                shared_steps=shared_steps,
            ),
        }

        # Each further exchange adds its messages to the roles, and the aggregation may add roles of its own.
        if shared_steps is not None:
            roles = shared_steps.extend_roles(roles)
        if evaluator is not None:
            roles = evaluator.extend_roles(roles)
        return aggregation.roles(agreement.extend_roles(roles), "client", "server")


def _find_shared_steps(
    protocol: Synchronous, learner: Learner, aggregation: Aggregation[Any, Any]
) -> SharedSteps | None:
    """Return the steps of DP-SGD, if the plan's budget has the sites share their noise."""
    if protocol.allowance is None or not protocol.allowance.shares_noise:
        return None

    from hansa.aggregation.dp.shared_sum import SharedSum  # both import cryptography
    from hansa.horizontal.engine.shared_steps import SharedSteps

    return SharedSteps(learner, SharedSum(aggregation, protocol.terms()))


async def serve(
    protocol: Synchronous,
    algorithm: Algorithm,
    learner: Learner,
    aggregation: Aggregation[Any, Any],
    me: Party,
    clients: Sequence[str],
    *,
    noisy: bool = False,
    notes: Mapping[str, str] | None = None,
    client_aggregation: Aggregation[Any, Any] | None = None,
    agreement: ScalingAgreement | None = None,
) -> Params:
    """Run the server's program, sampling cohorts from ``clients``, and return the final model.

    Args:
        protocol, algorithm, learner, aggregation, me, clients: the components of the run.
        noisy: whether the clients' updates already contain DP noise, as those of edge servers do.
        notes: notes for the record of round 0, by topic.
        client_aggregation: in a hierarchy, where ``clients`` are edge servers, the aggregation of the sites below them,
            which evaluate the model.
        agreement: in a hierarchy, the sum by which those sites agree on the features' scaling.
    """
    allowance = protocol.allowance
    client_aggregation = client_aggregation or aggregation
    roster = clients
    clients, _ = protocol.evaluation.divided(me, roster)  # the held-out clients only evaluate
    if isinstance(me.saved, RoundState) and not noisy:
        protocol = _fit_cohort(protocol, aggregation, len(clients))

    if shared_steps := _find_shared_steps(protocol, learner, aggregation):
        shared_steps.sums.check_roster(me)

    terms = protocol.terms()
    _check_population(protocol, terms, trainers=len(clients), parties=len(roster))

    aggregation.admit(clients)

    # Privacy amplification by sampling holds only if nobody learns who was sampled.
    is_cohort_secret = needs_secret_cohorts(terms, aggregation, len(clients))

    # In a hierarchy the edges protect the frozen tensors, because the schedule counts their rounds.
    frozen = FrozenTensors() if algorithm.nested else FrozenTensors.of(learner, algorithm.derived_layers)

    # A run begins with round 0, which only evaluates. A restarted server continues from its checkpoint.
    state = me.saved
    if not isinstance(state, RoundState):
        state, setup_notes = await _set_up_run(protocol, algorithm, learner, aggregation, me, clients, agreement)
        notes = {**(notes or {}), **setup_notes}
        state = await _finish_round(
            protocol, algorithm, learner, me, state, {}, notes, last=False, aggregation=client_aggregation
        )
    elif state.agreement != me.agreement:  # an earlier attempt at the run saved the checkpoint
        state = await _begin_attempt(protocol, algorithm, learner, aggregation, me, clients, state, noisy=noisy)

    scores_received_model = isinstance(learner, RunsScripts) and not algorithm.nested
    while state.round < protocol.most_rounds and not protocol.stop.reached(state.best):
        round = state.round + 1

        # If the current model is the best so far, it is stored before the round replaces it.
        state = replaced(state, best=protocol.evaluation.holding(state.best, state.params))

        # An algorithm may evaluate and return an *output model* that differs from the *iterate*, from which the clients
        # train. Between rounds, ``state`` then holds the output model.
        previous_iterate = None
        if algorithm.output_model is not None:
            state = switch_to_iterate(state)
            previous_iterate = state.params

        if protocol.broadcast is not None:
            state = _advance_downlink(protocol.broadcast, algorithm, me, state, frozen)

        # Scripts score the model that they receive, so it may turn out to be the best one.
        received = state.params if scores_received_model else None

        told = aggregation.get_broadcast_settings(state.memory)
        state, metrics, round_notes, client_results = await _train_round(
            protocol, algorithm, learner, aggregation, me, clients, state, is_cohort_secret, frozen
        )
        if previous_iterate is not None:
            state = switch_to_output(algorithm, previous_iterate, state)

        if is_cohort_secret and round_notes:
            # Any note, whether it names sites or counts them, could reveal the secret cohort.
            round_notes = {"cohort": "not all answered"}
        round_notes |= _note_clip_norm(aggregation, told, state.memory)

        last = round == protocol.most_rounds
        if allowance is not None:
            metrics |= await _report_epsilon(protocol, allowance, me, round)
            if last and round < protocol.rounds:
                round_notes[Topic.PRIVACY] = f"the budget ends the run after {round} of {protocol.rounds} rounds"

        state = await _finish_round(
            protocol,
            algorithm,
            learner,
            me,
            state,
            metrics,
            round_notes,
            last,
            received=received,
            aggregation=client_aggregation,
            **client_results,
        )

    return get_full_model(learner, state.params, me.data.test)


async def _set_up_run(
    protocol: Synchronous,
    algorithm: Algorithm,
    learner: Learner,
    aggregation: Aggregation[Any, Any],
    me: Party,
    clients: Sequence[str],
    agreement: ScalingAgreement | None,
) -> tuple[RoundState, dict[str, str]]:
    """Build the initial model; return the state of round 0 and its notes. See :func:`serve` for the arguments."""
    # With ``init_seed``, the model must come from the public key with which the clients rebuild it.
    origin = make_origin(protocol.init_seed, protocol.rounds, algorithm, aggregation)
    key = me.rng("init") if origin is None else origin.key

    # The model may include the features' scaling, on which the sites then agree first.
    sites = clients if agreement is None else me.roster["client"]
    agreement = agreement or ScalingAgreement(protocol, learner, aggregation)
    params, scaling_notes = await agreement.make_model(me, sites, key)

    state = _init_state(protocol, algorithm, learner, aggregation, me, params)
    if _depends_on_clients(algorithm, state, protocol.allowance):
        state = replaced(state, counted=roster_change.record_clients(state.counted, clients))

    return state, {**scaling_notes, **_name_head(algorithm, state.params.layout)}


async def _begin_attempt(
    protocol: Synchronous,
    algorithm: Algorithm,
    learner: Learner,
    aggregation: Aggregation[Any, Any],
    me: Party,
    clients: Sequence[str],
    state: RoundState,
    *,
    noisy: bool,
) -> RoundState:
    """Adapt an earlier attempt's checkpoint to this attempt, and save it. See :func:`serve` for the arguments."""
    allowance = protocol.allowance
    was_unfinished = state.round < protocol.most_rounds
    if me.has_lost_messages_since(state.agreement) and _depends_on_clients(algorithm, state, allowance):
        state = _adapt_to_clients(algorithm, state, allowance, clients)

    private = noisy or allowance is not None or uses_dp_sgd(learner)
    state = _resume(state, aggregation, private, me.agreement)

    # Under DP, resuming skips a round. If that was the last one, its noised evaluation is still due.
    skips_last_round = was_unfinished and state.round >= protocol.most_rounds
    if skips_last_round and allowance is not None and allowance.evaluation is not None:
        state = replaced(state, round=protocol.most_rounds)
        metrics = await _report_epsilon(protocol, allowance, me, state.round)
        return await _finish_round(
            protocol, algorithm, learner, me, state, metrics, SKIPPED_LAST_ROUND, last=True, aggregation=aggregation
        )

    await me.save(state)  # otherwise a further attempt would repeat this one's first round
    return state


async def _report_epsilon(protocol: Synchronous, allowance: Allowance, me: Party, round: int) -> dict[str, float]:
    """Return the metrics that say how much of the privacy budget is spent after a round."""
    earlier_rounds = protocol.rounds * (protocol.n_trainings - 1)
    epsilon = await me.compute(spent, allowance, earlier_rounds + round)
    return {"epsilon": epsilon, "epsilon_limit": allowance.epsilon}


def _note_clip_norm(aggregation: Aggregation[Any, Any], told: StageState, memory: StageState) -> dict[str, str]:
    """Return a note on the clip norm, if the round that broadcast the settings ``told`` has finished estimating it."""
    if not told and not memory:  # no stage keeps an estimate
        return {}

    for index, stage in enumerate(stages(aggregation)):
        note_estimate = get_stage_facts(stage).note_estimate
        if note_estimate is not None:
            return dict(note_estimate(get_stage_state(told, index), get_stage_state(memory, index)))
    return {}


def _fit_cohort(protocol: Synchronous, aggregation: Aggregation[Any, Any], n_clients: int) -> Synchronous:
    """Return the settings for a run that resumes with fewer clients than its cohort, but enough for its quorum.

    The missing clients count as dropouts, so a round needs as many contributions as before. With DP noise or a privacy
    budget nothing changes, because they are calibrated to the cohort.
    """
    quorum = share_of(protocol.cohort, protocol.quorum)
    is_calibrated = protocol.allowance is not None or any(isinstance(stage, Mechanism) for stage in stages(aggregation))
    if is_calibrated or protocol.terms().setting != "cohort":  # something other than the cohort needs the parties
        return protocol
    if not quorum <= n_clients < protocol.cohort:
        return protocol
    return replace(protocol, cohort=n_clients, quorum=quorum / n_clients)


def _depends_on_clients(algorithm: Algorithm, state: RoundState, allowance: Allowance | None) -> bool:
    """Return whether a checkpoint needs :func:`_adapt_to_clients` before other clients can continue from it."""
    return roster_change.has_coupled_state(algorithm, state.params) or roster_change.count_rounds_to_skip(allowance) > 0


def _adapt_to_clients(
    algorithm: Algorithm, state: RoundState, allowance: Allowance | None, clients: Sequence[str]
) -> RoundState:
    """Return the checkpoint from which these clients continue; see :mod:`~hansa.horizontal.engine.roster_change`."""
    if roster_change.have_clients_changed(state.counted, clients):
        state = replaced(state, round=state.round + roster_change.count_rounds_to_skip(allowance))
        if roster_change.has_coupled_state(algorithm, state.params):
            # A client that learns that none of its contributions is counted discards its own state.
            state = switch_to_iterate(state)
            state = replaced(state, slots=roster_change.init_slots(algorithm, state.params), counted={})

    return replaced(state, counted=roster_change.record_clients(state.counted, clients))


def _check_population(protocol: Synchronous, terms: Terms, trainers: int, parties: int) -> None:
    """Check that enough clients train to fill a cohort, and that enough parties take part for the privacy budget."""
    if protocol.cohort > trainers and terms.named is None:
        raise ConfigError(
            f"{type(protocol).__name__}: {protocol.cohort} clients per round cannot be drawn from {trainers} sites;"
            f" lower cohort to {trainers} or less"
        )
    if terms.min_parties > parties:
        raise ConfigError(f"privacy: the budget counts on {terms.min_parties} sites with data, and {parties} take part")


def _advance_downlink(
    codec: Codec[Any, Any], algorithm: Algorithm, me: Party, state: RoundState, frozen: FrozenTensors
) -> RoundState:
    """Return ``state`` with the compressed change of the model that the next round broadcasts."""
    round = state.round + 1
    layout = state.params.layout

    # The change carries the previous round's step, so it leaves out the tensors that were frozen in that round.
    unchanged = frozen.list_names(layout, max(round - 1, 1)) | algorithm.frozen_layers(layout)

    downlink = state.broadcast or Broadcast(state.params)
    return replaced(state, broadcast=downlink.advance(codec, me, state.params, round, frozen=unchanged))


class _RoundOutcome(NamedTuple):
    """The new state after a round's training, and what to report of it; see :func:`report` for the last three."""

    state: RoundState
    metrics: dict[str, float]
    notes: dict[str, str]
    client_results: dict[str, Any]


async def _train_round(
    protocol: Synchronous,
    algorithm: Algorithm,
    learner: Learner,
    aggregation: Aggregation[Any, Any],
    me: Party,
    clients: Sequence[str],
    state: RoundState,
    is_cohort_secret: bool,
    frozen: FrozenTensors,
) -> _RoundOutcome:
    """Gather the next round's updates and take the server step. Without enough updates, the model stays as it is.

    The aggregate has the model's size. It lives only in this function, so it is freed before evaluation begins.

    Raises:
        QuorumNotReached: too few clients contributed, and the plan does not skip such a round.
    """
    round = state.round + 1
    shared_steps = _find_shared_steps(protocol, learner, aggregation)
    try:
        gathered = await gather(
            protocol,
            algorithm,
            learner,
            aggregation,
            me,
            clients,
            state,
            round,
            is_cohort_secret,
            shared_steps=shared_steps,
        )
    except QuorumNotReached as missed:
        if protocol.missed_quorum == "stop":
            raise
        # Clients may have withdrawn because they lost their copies of the model.
        skipped = _reset_downlink(replaced(state, round=round))
        return _RoundOutcome(skipped, {}, {MISSED_QUORUM: missed.what}, {})

    if gathered is None:
        text = CodedText("no site was drawn, the model stays", RoundSkipped())
        return _RoundOutcome(replaced(state, round=round), {}, {"cohort": text}, {})

    collected, notes, outcomes = gathered
    confirmed = needs_confirmation(algorithm, aggregation)
    state = apply_step(
        algorithm, confirmed, state, collected, round, population=len(clients), server=me.name, frozen=frozen
    )
    if protocol.retrain:  # the server embeds its watermark again after each step
        from hansa.horizontal.engine.waffle import embed_watermark

        retrained = await embed_watermark(algorithm, learner, me, state.params, round)
        state = replaced(state, params=frozen.restore(retrained, state.params, round))

    mean = unwrap_mean(collected)
    metrics = {f"train_{name}": value for name, value in sorted(mean.scalars.items())}
    metrics |= algorithm.metrics({name: tensor.array for name, tensor in state.slots.items()})
    if is_cohort_secret:  # the count and the names would reveal the cohort
        return _RoundOutcome(state, metrics, notes, {})

    metrics["contributors"] = mean.count
    client_results = {
        "verdicts": collected.verdicts,
        "verdict_codes": collected.verdict_codes,
        "credits": collected.credits,
        "invited": outcomes,
    }
    return _RoundOutcome(state, metrics, notes, client_results)


def _name_head(algorithm: Algorithm, layout: Layout) -> dict[str, str]:
    """Return a note that lists the head's tensors, if the plan leaves their choice to the learner."""
    if "head" in algorithm.groups:
        return {"head": ", ".join(sorted(select_head(layout, ())))}
    return {}


def _resume(state: RoundState, aggregation: Aggregation[Any, Any], private: bool, agreement: bytes) -> RoundState:
    """Return the state from which a new attempt resumes an interrupted run.

    Args:
        state: the last checkpoint.
        aggregation: its noise, if any, is sampled afresh.
        private: whether the run has a DP guarantee from another source than the aggregation's noise.
        agreement: identifies the new attempt.

    Raises:
        RunError: the noise is correlated across rounds.
    """
    releases = [stage.guarantee() for stage in stages(aggregation) if isinstance(stage, Mechanism)]
    if any(isinstance(release, Correlated) for release in releases):
        raise RunError(
            "cannot resume an interrupted run whose noise is correlated between rounds",
            remedy="submit the plan again",
        )

    if private or releases:
        # Skip a round: the interrupted attempt may have released its sum, and epsilon covers one release per round.
        state = replaced(state, round=state.round + 1)

    # Clients may be ahead of the checkpoint, or may have lost their copies of the model.
    return _reset_downlink(replaced(state, agreement=agreement))


def _reset_downlink(state: RoundState) -> RoundState:
    """Return ``state`` with the downlink history cleared, so that every client next receives the full model."""
    if state.broadcast is None:
        return state
    return replaced(state, broadcast=replaced(state.broadcast, held={}))


def _require_masked_update_fits(me: Party, params: Params, aggregation: Aggregation[Any, Any]) -> None:
    """Check the message limit for a secure sum with the weights of the mean, in which each parameter takes 8 bytes.

    The hub would otherwise refuse every update, and the first round would wait for its deadline.
    """
    *client_stages, last_stage = stages(aggregation)
    may_compress = len(client_stages) > 1
    if may_compress or not get_stage_facts(last_stage).follows_algorithm:
        return

    size = 8 * params.size
    limit = me.max_message_bytes
    if limit and size > limit:
        raise ConfigError(
            f"message too large: an update takes {size:,} bytes in the secure sum, but [limits] max_message_size of"
            f" {me.name!r} is {limit:,}; ask the machine's owner to raise it, or train fewer parameters"
        )


def _init_state(
    protocol: Synchronous,
    algorithm: Algorithm,
    learner: Learner,
    aggregation: Aggregation[Any, Any],
    me: Party,
    params: Params,
) -> RoundState:
    """Return the state before the first round, given the initial model."""
    if algorithm.has_single_client_coordinates:  # an update has no room for the buffers of several models
        params = omit_buffers(params, params.layout.encoded)

    params = declare_groups(learner, params, me.data.test, [*algorithm.groups, *list_stage_groups(aggregation)])
    algorithm.frozen_layers(params.layout)  # a selection that does not fit the model fails here, not at every client
    size_extras(algorithm, params.layout)  # and so does an invalid shape
    slots = roster_change.init_slots(algorithm, params)
    if protocol.evaluation.stores_best(protocol.rounds, len(me.data.test) > 0):
        require_fits(me, params, 2, "set evaluation.keep_best = false")
    _require_masked_update_fits(me, params, aggregation)

    # A model that never changes is sent to each client once, so the server records who holds it.
    downlink = None if algorithm.sends_model else Broadcast(params)
    return RoundState(0, params, slots, Best(), agreement=me.agreement, broadcast=downlink)


async def _finish_round(
    protocol: Synchronous,
    algorithm: Algorithm,
    learner: Learner,
    me: Party,
    state: RoundState,
    metrics: Mapping[str, float],
    notes: Mapping[str, str],
    last: bool,
    *,
    aggregation: Aggregation[Any, Any],
    **client_results: Any,
) -> RoundState:
    """Evaluate the model after a round, report it with the per-client results, and save the checkpoint."""
    # A client that has not taken part yet first trains its personal model, for which it needs the broadcast state.
    shared = {}
    if algorithm.personalizes(state.params.layout):
        shared = {name: state.slots[name] for name in algorithm.broadcast_state}

    assess_privately = None
    if last and (evaluator := NoisedEvaluator.of(protocol, learner, aggregation)):
        assess_privately = partial(evaluator.assess, me, me.roster["client"], state.params)

    best = await report(
        protocol,
        learner,
        me,
        state.round,
        state.params,
        state.best,
        metrics,
        notes,
        last,
        partial=bool(algorithm.personal_layers(state.params.layout)),
        shared=shared,
        aggregation=aggregation,
        assess_privately=assess_privately,
        has_budget=protocol.allowance is not None,
        **client_results,
    )
    return await _checkpoint(me, replaced(state, best=best))


async def _checkpoint(me: Party, state: RoundState) -> RoundState:
    """Save ``state`` and return the stored copy, which may be backed by a file instead of memory."""
    await me.save(state)
    return me.saved if isinstance(me.saved, RoundState) else state
