"""The client's side of a synchronous round: train the global model, and contribute the update.

:mod:`hansa.horizontal.engine.server` has the server's side and the threat model. Its protocol calls
:func:`make_client_role` to declare the client. A request to evaluate a model is passed on to
:mod:`hansa.horizontal.engine.client_evaluation`.

A client has no loop over rounds. The runtime starts its program again for each *invitation*, a task from the server, so
whatever it must remember is in its saved :class:`~hansa.horizontal.engine.party_state.PartyState`. Start reading at
:func:`_run_client`, which answers one invitation. For a round of training, it:

1. ignores a stale or repeated task, and checks the privacy budget and the received model;
2. undoes its last round, if the server has not counted it and the client's state must agree with the server's;
3. calls :func:`_train_and_contribute`, which trains (:mod:`hansa.horizontal.engine.local_training`), saves the new
   state and hands the update to the aggregation. Its stages may clip, compress, add noise to and mask the update.

Two shortcuts give the same results faster, and a first reading can skip them. :func:`_contribute_plain_update` omits
the hooks that FedAvg does not use, and :meth:`_Client.vectorize` lets a simulator run a whole cohort at once.

Some fields have names of their own. ``slots`` is the algorithm's state, such as a control variate, and
``shared`` the part of the server's state that it broadcasts. ``memory`` is the state of the aggregation's stages, and
``told`` the settings that they broadcast. The ``allowance`` is the privacy budget. An *attempt* lasts from the start or
resumption of a run to its interruption, and ``me.agreement`` is the digest that identifies it.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache, partial
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final, final

import numpy as np
from msgspec.structs import replace as replaced

from hansa.aggregation.buffers import needs_bounded_buffers, require_constant_buffers, zero_buffers
from hansa.aggregation.clipping import Clip, clip_update
from hansa.aggregation.compression.downlink import Change, apply_changes
from hansa.aggregation.contributions import Contribution, make_contribution
from hansa.aggregation.dp.failures import conceal_failure
from hansa.aggregation.robust.rule import Rule
from hansa.aggregation.robust.unequal_work import read_agreed_steps
from hansa.aggregation.statistics.agreed_scaling import MomentsTask, ScalingAgreement
from hansa.aggregation.statistics.exact_sum import is_noisy
from hansa.aggregation.weighted_mean import WeightedMean
from hansa.core.capabilities import get_learner_facts, get_stage_facts
from hansa.core.examples import Examples
from hansa.core.extra_tensors import Payload, SentExtra, WithExtras
from hansa.core.learner import Learner, LocalWork, has_local_statistics, uses_dp_sgd
from hansa.core.learner.optional import keeps_statistics
from hansa.core.learner.script_reports import FROZEN_SCALARS, RunsScripts, runs_scripts
from hansa.core.message import Message
from hansa.core.model.roles import has_local_tensors
from hansa.core.model.scaling import Scaling
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.patterns.cohort import Cohort, CohortProgram, CohortStep, CohortTraining
from hansa.core.patterns.reduced_round import get_whole_model
from hansa.core.pipeline import Codec, Pipeline, stages
from hansa.core.privacy.allowance import Allowance
from hansa.core.protocol import (
    Aggregation,
    Role,
    RoundContext,
    StageState,
    Withdraw,
    sent_by,
)
from hansa.core.rng import Key
from hansa.core.tensor import HALF_DTYPES, Tensor
from hansa.core.update import Update, reclip_half, sanitize_update
from hansa.errors import PlanError
from hansa.horizontal.engine.algorithm import Algorithm, ClientRound, Slots, count_update_elements
from hansa.horizontal.engine.client_evaluation import evaluate, finish_script
from hansa.horizontal.engine.commit import prepare_contribution
from hansa.horizontal.engine.emulation import needs_emulation
from hansa.horizontal.engine.encoded_buffers import extract_carried, insert_carried
from hansa.horizontal.engine.equal_steps import can_set_steps, needs_equal_steps, with_local_steps
from hansa.horizontal.engine.evaluation import EvaluateTask
from hansa.horizontal.engine.finishing import is_finish_task
from hansa.horizontal.engine.local_baselines import PersonalizationBaselines, list_baselines
from hansa.horizontal.engine.local_tensors import omit_local_tensors, omit_model, reduce_update
from hansa.horizontal.engine.local_training import (
    assemble_model,
    fine_tune,
    list_cohort_works,
    make_client_round,
    train,
    train_with_extras,
)
from hansa.horizontal.engine.model_consistency import Origin
from hansa.horizontal.engine.noised_evaluation import NoisedEvaluator, NoisedScoresTask
from hansa.horizontal.engine.party_state import (
    EMPTY_STATE,
    PartyState,
    check_budget,
    has_answered,
    load_initial_state,
    make_attempt,
    roll_back,
    to_arrays,
)
from hansa.horizontal.engine.roster_change import discard_coupled_state, has_coupled_state
from hansa.horizontal.engine.single_client import can_send_model, is_model_requested, send_model
from hansa.learners.evaluation.metric_checks import check_training_metrics

if TYPE_CHECKING:
    from hansa.horizontal.engine.shared_steps import SharedSteps


class TrainTask(Message, frozen=True):
    """The invitation to a round: the global model and the algorithm's broadcast state.

    Args:
        round: the round number.
        params: the global model.
        shared: the algorithm's broadcast state.
        counted: the last round whose aggregate included the receiver's contribution, or 0. It is set only for
            algorithms with :attr:`Algorithm.commit_on_ack` and for stateful aggregations.
        seconds: the time left in the round.
        quorum: the minimum number of contributions.
        told: the hints from the aggregator's stages.
    """

    tag = "hansa.train-task/2"
    discloses = "the current model and the algorithm's broadcast state, to every party of the cohort"
    plain_contents = ("the current model",)

    round: int
    params: Params
    shared: dict[str, Tensor] = {}
    counted: int = 0
    seconds: float = 0.0
    quorum: int = 1
    told: dict[str, Tensor] = {}


class ChangeTask(Message, frozen=True):
    """The invitation to a round under downlink compression, for a client that holds an earlier model.

    ``task`` carries no parameters. The client applies ``changes`` to its copy and checks the result against ``digest``. If
    the algorithm sends no model updates, the model stays the same and ``changes`` is empty.
    """

    tag = "hansa.change-task/1"
    discloses = (
        "the compressed change in the global model and the algorithm's broadcast state,"
        " to every party of the cohort that has an earlier model"
    )
    plain_contents = ("the current model",)

    task: TrainTask
    changes: list[Change]
    digest: bytes


_INVITATIONS: Final[Any] = (TrainTask, ChangeTask, EvaluateTask, MomentsTask, NoisedScoresTask)
_SHARED_PREFIX: Final = "shared/"
"""The prefix of the algorithm's broadcast state among the hints of a :class:`RoundContext`."""


def make_client_role(
    algorithm: Algorithm,
    learner: Learner,
    aggregation: Aggregation[Any, Any],
    allowance: Allowance | None = None,
    broadcast: Codec[Any, Any] | None = None,
    comparison: PersonalizationBaselines | None = None,
    origin: Origin | None = None,
    *,
    agreement: ScalingAgreement | None = None,
    evaluator: NoisedEvaluator | None = None,
    pools_scores: bool = False,
    expects_sum: bool = False,
    shared_steps: SharedSteps | None = None,
) -> Role:
    """Return the client role, which trains and evaluates on request.

    Args:
        algorithm, learner, aggregation: how the client trains and how its update is aggregated.
        allowance: the run's privacy budget. With one, the client sends no metrics, answers each round at most once, and
            answers no more rounds than the budget covers.
        broadcast: the downlink codec; None sends the full model.
        comparison: the baseline models that the client also evaluates, if any.
        origin: the consistency check for received models, if any.
        agreement: the sum by which the sites agree on the features' scaling before round 1, if any.
        evaluator: the noised evaluation that the budget covers, if any.
        pools_scores: whether the client offers its score totals, whichever metrics the learner has.
        expects_sum: whether the server adds up the metrics securely, so that the client refuses to send its own.
        shared_steps: the steps of DP-SGD, if the sites share their noise.

    Raises:
        PlanError: the client would release something about its training data that DP-SGD does not cover.
    """
    if uses_dp_sgd(learner):
        _check_dp_sgd_coverage(algorithm, None if allowance else comparison)

    invitations: tuple[type[Message], ...] = (TrainTask,)
    if broadcast is not None or not algorithm.sends_model:
        invitations += (ChangeTask,)
    if allowance is None or isinstance(learner, RunsScripts):  # the task also brings a script the final model
        invitations += (EvaluateTask,)

    def personal(server_state: Any, state: Any) -> Params | None:
        """Return a client's personalized model from the two saved states; None if it is just the global model."""
        if server_state is None:
            return None

        shared = {name: server_state.slots[name] for name in algorithm.broadcast_state if name in server_state.slots}
        local = ClientRound(state.round, server_state.params, to_arrays(shared), to_arrays(state.slots))
        model = assemble_model(algorithm, learner, local)
        return None if model is server_state.params else model

    def fine_tune_global(server_state: Any, examples: Examples, rng: Key) -> Params:
        local = ClientRound(server_state.round, server_state.params, {}, {}, data=examples)
        return fine_tune(algorithm, learner, local, rng)

    program = _Client(
        algorithm=algorithm,
        learner=learner,
        aggregation=aggregation,
        allowance=allowance,
        broadcast=broadcast,
        comparison=comparison,
        origin=origin,
        scaling_agreement=agreement,
        evaluator=evaluator,
        pools_scores=pools_scores,
        expects_sum=expects_sum,
        shared_steps=shared_steps,
    )
    has_personal_model = algorithm.may_personalize or keeps_statistics(learner)
    return Role(
        program,
        sent_by("server", kinds=(*invitations, *aggregation.answers)),
        invitations=invitations,
        multi_party=True,
        owns_data=True,
        verifies_signatures_of=("client",) if aggregation.signed else (),
        saves=PartyState,
        row_dependence=algorithm.row_dependence,
        personal=personal if has_personal_model else None,
        tuned=None if algorithm.tune is None else fine_tune_global,
        payload=Payload(algorithm.extras, algorithm.sends_model) if algorithm.extras else None,
    )


def _check_dp_sgd_coverage(algorithm: Algorithm, comparison: PersonalizationBaselines | None) -> None:
    """Check that a client's training data influences its messages only through DP-SGD."""
    problem = ""
    if algorithm.models_to_score is not None:
        problem = "this algorithm uses the loss on the parties' training examples without noise; use FedAvg"
    elif "prior" in list_baselines(comparison):
        problem = "PersonalizationBaselines: 'prior' counts the parties' labels without noise; remove it from models"
    elif "knn_per" in list_baselines(comparison):
        problem = "PersonalizationBaselines: 'knn_per' uses the parties' examples without noise; remove it from models"

    if problem:
        raise PlanError([f"{problem}, or remove 'dp_sgd'"])


def make_round_context(
    me: Party,
    algorithm: Algorithm,
    learner: Learner,
    task: TrainTask,
    *,
    aggregation: Aggregation[Any, Any] | None = None,
) -> RoundContext:
    """Return the context of the round that ``task`` opens.

    Secure aggregation sums the algorithm's scalars and the loss. A learner with DP-SGD reports no loss.

    The context includes the algorithm's broadcast state, because an aggregator that sent clients different values could
    separate their updates in the sum.

    Raises:
        ConfigError: ``aggregation`` needs every coordinate bounded, and the model has running statistics.
    """
    hints = task.told
    if task.shared:
        hints = {**hints, **{f"{_SHARED_PREFIX}{name}": tensor for name, tensor in task.shared.items()}}

    scalars = _list_scalars(algorithm, learner)

    # Statistics are frozen if they stay on the clients. An aggregation that cannot bound them needs them constant.
    layout = task.params.layout
    statistics_frozen = False
    if layout.buffers:
        statistics_frozen = _keeps_statistics(algorithm, learner, task.params)
        if not statistics_frozen and aggregation is not None and needs_bounded_buffers(aggregation):
            require_constant_buffers(me, learner, task.params, algorithm.personal_layers(layout))
            statistics_frozen = True

    context = RoundContext(
        task.round, me.agreement, task.params, task.seconds, task.quorum, scalars, hints, statistics_frozen
    )
    if not algorithm.sends_model:
        return omit_model(context)
    return omit_local_tensors(context, learner)


def _list_scalars(algorithm: Algorithm, learner: Learner) -> tuple[str, ...]:
    if uses_dp_sgd(learner):
        return (*algorithm.scalars,)
    if runs_scripts(type(learner)):
        return (*algorithm.scalars, "loss", *FROZEN_SCALARS)
    return (*algorithm.scalars, "loss")


def _keeps_statistics(algorithm: Algorithm, learner: Learner, params: Params) -> bool:
    """Return whether all of the model's running statistics stay on the clients."""
    return has_local_statistics(learner, params) or params.layout.buffers <= algorithm.personal_layers(params.layout)


def extract_shared_state(context: RoundContext) -> Slots:
    """Extract the algorithm's broadcast state from a round context."""
    hints = context.told.items()
    return {
        name.removeprefix(_SHARED_PREFIX): tensor.array for name, tensor in hints if name.startswith(_SHARED_PREFIX)
    }


async def compute_stateless_update(algorithm: Algorithm, learner: Learner, me: Party, context: RoundContext) -> Update:
    """Return the update of a client that has no state from earlier rounds."""
    local = make_client_round(me, context.round, get_whole_model(context), extract_shared_state(context), {})
    update, _ = await train(algorithm, learner, me, local)
    return reduce_update(update, context)


def needs_confirmation(algorithm: Algorithm, aggregation: Aggregation[Any, Any]) -> bool:
    """Return whether a client keeps its new state only if the server confirms that it aggregated the contribution."""
    return algorithm.commit_on_ack or aggregation.is_stateful


def answers_once(learner: Learner, aggregation: Aggregation[Any, Any]) -> bool:
    """Return whether a party must ignore a repeated invitation to a round.

    A second answer would have fresh secrets. Its DP noise would be a release that no epsilon counts, and its keys for
    secure aggregation would wait for a roster until the deadline, so that the party misses the next round.
    """
    return aggregation.is_secure or is_noisy(aggregation) or uses_dp_sgd(learner)


@final
@dataclass(frozen=True, eq=False)
class _Client(CohortProgram):
    """The client's program, with what is constant for a run. See :func:`make_client_role` for the arguments.

    Calling it runs :func:`_run_client`. The methods from :meth:`can_predict_training` on are only for a simulator: they
    describe what that coroutine would do at every client of a cohort, so that all can be trained in one batch.

    This *vectorized form* covers one plain training pass without client state, whose update is at most clipped, and
    then sent as it is or to a secure sum that the simulator emulates directly.
    """

    algorithm: Algorithm
    learner: Learner
    aggregation: Aggregation[Any, Any]
    allowance: Allowance | None
    broadcast: Codec[Any, Any] | None
    comparison: PersonalizationBaselines | None
    origin: Origin | None
    scaling_agreement: ScalingAgreement | None = None
    evaluator: NoisedEvaluator | None = None
    pools_scores: bool = False
    expects_sum: bool = False
    shared_steps: SharedSteps | None = None

    def __call__(self, me: Party) -> Coroutine[Any, Any, None]:
        return _run_client(self, me)

    @cached_property
    def once(self) -> bool:
        """Whether the client answers each round at most once; see :func:`answers_once`."""
        return answers_once(self.learner, self.aggregation)

    @cached_property
    def confirmed(self) -> bool:
        """Whether a round's new state counts only once the server confirms it; see :func:`needs_confirmation`."""
        return needs_confirmation(self.algorithm, self.aggregation)

    @cached_property
    def chooses_penalty(self) -> bool:
        """Whether the run chooses among the learner's penalties, for which the client holds out validation rows."""
        return bool(get_learner_facts(self.learner).penalties)

    @cached_property
    def keeps_model(self) -> bool:
        """Whether the client stores the global model, because later invitations carry only its changes."""
        return self.broadcast is not None or not self.algorithm.sends_model

    @cached_property
    def always_saves(self) -> bool:
        """Whether the client must remember each round that it answers, even if the algorithm has no client state."""
        return self.once or self.allowance is not None or self.keeps_model

    @cached_property
    def bounds_buffers(self) -> bool:
        """Whether the aggregation needs every coordinate bounded, which running statistics are not."""
        return needs_bounded_buffers(self.aggregation)

    @cached_property
    def fits_once(self) -> bool:
        """Whether the plan's local training is one call to ``fit`` with a public key, whose whole result is the update."""
        learner = self.learner
        return self.algorithm.trains_plainly and not (uses_dp_sgd(learner) or has_local_tensors(learner))

    @cached_property
    def can_skip_hooks(self) -> bool:
        """Whether the plan allows :func:`_contribute_plain_update`."""
        algorithm = self.algorithm
        return self.fits_once and algorithm.has_default_work and algorithm.sends_model and not self.always_saves

    @cached_property
    def scalars(self) -> tuple[str, ...]:
        """The names of the scalars that are averaged with the update."""
        return _list_scalars(self.algorithm, self.learner)

    @cached_property
    def _accepts_steps(self) -> bool:
        """Whether the plan lets the server choose the number of local steps."""
        return needs_equal_steps(self.aggregation) and can_set_steps(self.learner)

    def get_algorithm(self, task: TrainTask) -> Algorithm:
        """Return the algorithm, with the number of local steps that the task asks for, if it does."""
        steps = read_agreed_steps(task.told) if self._accepts_steps else None
        return self.algorithm if steps is None else with_local_steps(self.algorithm, steps)

    @cached_property
    def _is_noisy(self) -> bool:
        return is_noisy(self.aggregation)

    @cached_property
    def _clips(self) -> list[Clip]:
        """The clipping stages with which the aggregation begins."""
        return list(takewhile(lambda stage: type(stage) is Clip, stages(self.aggregation)))

    @cached_property
    def _make_plaintext_input(self) -> Callable[..., Message] | None:
        """The emulation of the secure sum that directly follows the clipping; None if there is none."""
        stage = stages(self.aggregation)[len(self._clips)]
        return get_stage_facts(stage).make_plaintext_input if self._clips else None

    @cached_property
    def _allows_vectorization(self) -> bool:
        """Whether the plan allows the vectorized form."""
        # The mean and the robust rules send an update unchanged, and so does any stage that inherits their method.
        first_other_stage = stages(self.aggregation)[len(self._clips)]
        contribute = type(first_other_stage).contribute if isinstance(first_other_stage, Aggregation) else None
        sends_update_as_is = contribute in (WeightedMean.contribute, Rule.contribute)
        if self.aggregation.is_secure:
            sends_update_as_is = self._make_plaintext_input is not None

        return sends_update_as_is and len(self._clips) <= 1 and not self.confirmed and self.origin is None

    def can_predict_training(self, invitation: Message) -> bool:
        if not (self.fits_once and self.broadcast is None and isinstance(invitation, TrainTask)):
            return False
        return not (is_model_requested(invitation.told) or has_local_statistics(self.learner, invitation.params))

    def predict_training(self, invitation: Message, cohort: Cohort) -> CohortTraining | None:
        assert isinstance(invitation, TrainTask)
        task = invitation
        algorithm = self.get_algorithm(task)

        # A client with algorithm state may train differently. The first test is a fast way out if none has saved
        # anything.
        if any(cohort.saved) and any(isinstance(state, PartyState) and state.slots for state in cohort.saved):
            return None

        works = list_cohort_works(algorithm, cohort, task.round, task.params, to_arrays(task.shared))
        if works is None:
            return None
        if not algorithm.has_default_work and needs_emulation(self.learner, works):
            return None
        return CohortTraining(self.learner, task.params, works, cohort.derive_keys("fit", task.round))

    def can_vectorize(self, invitation: Message) -> bool:
        if not (self._allows_vectorization and self.can_predict_training(invitation)):
            return False

        assert isinstance(invitation, TrainTask)
        must_zero_buffers = invitation.params.layout.buffers and self.bounds_buffers
        return not must_zero_buffers

    def vectorize(self, invitation: Message, cohort: Cohort) -> CohortStep | None:
        assert isinstance(invitation, TrainTask)
        task = invitation
        if self.aggregation.is_secure and not self._joins_plaintext_sum(task, cohort):
            return None

        # A client that has state, or has already seen this round, needs its own program.
        allowance = self.allowance
        if allowance is not None or any(cohort.saved):
            for state in cohort.saved:
                saved = state if isinstance(state, PartyState) else EMPTY_STATE
                if saved.round >= task.round or saved.slots or saved.memory:
                    return None
                if allowance is not None:
                    check_budget(saved, task.round, allowance)

        training = self.predict_training(task, cohort)
        if training is None:
            return None

        make_state = None
        if self.once or allowance is not None:
            attempt = make_attempt(cohort.agreement) if self.once else {}
            make_state = partial(PartyState, task.round, {}, memory_before=attempt)

        return CohortStep(training, partial(self._make_replies, task, cohort), make_state)

    def _joins_plaintext_sum(self, task: TrainTask, cohort: Cohort) -> bool:
        """Return whether the secure sum is emulated directly, with a quorum that the clients accept."""
        if cohort.secure_sum_emulation != "direct":
            return False
        terms = self.aggregation.terms if isinstance(self.aggregation, Pipeline) else None
        return terms is None or task.quorum >= terms.min_contributions(cohort.population)

    def _make_replies(
        self, task: TrainTask, cohort: Cohort, start: int, updates: Sequence[Update]
    ) -> Sequence[Message]:
        """Return the messages that the aggregation's ``contribute`` would send.

        ``updates`` are those of the cohort's clients from the position ``start`` on.
        """
        round = task.round
        layout = task.params.layout
        scalars = self.scalars

        checker = cohort.output_checker
        if checker is not None:
            updates = [
                check_training_metrics(checker, update, cohort.train[position], update.weight, self.algorithm.scalars)
                for position, update in enumerate(updates, start)
            ]

        if self._is_noisy:
            updates = [sanitize_update(update, scalars) for update in updates]

        if self._clips:
            (clip,) = self._clips
            n_statistics = layout.size - layout.trained
            reported = self.aggregation.reported_scalars if isinstance(self.aggregation, Pipeline) else ()
            clipped = [clip_update(update, clip.clip_norm, n_statistics, reports=bool(reported)) for update in updates]
            if self._make_plaintext_input is None:
                return [make_contribution(round, layout, value) for value in clipped]

            # An emulated secure sum takes one unmasked message from each client.
            scalars = (*scalars, *reported)
            context = RoundContext(round, cohort.agreement, task.params, task.seconds, task.quorum, scalars)
            make_input = self._make_plaintext_input
            return [
                make_input(context, reclip_half(value, n_statistics), partial(cohort.derive_secret, position))
                for position, value in enumerate(clipped, start)
            ]

        if layout.dtype in HALF_DTYPES:
            return [make_contribution(round, layout, update) for update in updates]
        return [Contribution(round, update.delta, update.weight, update.scalars) for update in updates]


async def _run_client(client: _Client, me: Party) -> None:
    """Answer one invitation: evaluate a model, or train it and contribute the update."""
    server, invitation = await me.recv(_INVITATIONS, within=None)
    if isinstance(invitation, EvaluateTask):
        await _answer_evaluate_task(client, me, server, invitation)
        return

    # Two tasks are not rounds: the features' moments before the training, and the noised evaluation after it.
    saved = me.saved if isinstance(me.saved, PartyState) else load_initial_state(me)
    if type(invitation) is MomentsTask:
        await _answer_moments_task(client, me, server, saved)
        return
    if type(invitation) is NoisedScoresTask and client.evaluator is not None:
        is_first = saved.round < client.evaluator.round
        answered = replaced(saved, round=client.evaluator.round) if is_first else None
        await client.evaluator.answer(me, server, invitation, answered)
        return

    task = invitation.task if isinstance(invitation, ChangeTask) else invitation

    # The task is stale if the server has already invited this client to a later round.
    if task.round < saved.round:
        return

    # A repeated invitation is ignored, except under a privacy budget, where check_budget rejects it.
    if client.once and client.allowance is None and has_answered(saved, task.round, me.agreement):
        return

    try:
        if client.allowance is not None:
            check_budget(saved, task.round, client.allowance)

        # Rebuild the model if only its changes were sent, and check it.
        if client.keeps_model and isinstance(invitation, ChangeTask):
            model = apply_changes(client.broadcast, saved.model, saved.round, invitation.changes, invitation.digest)
            task = replaced(task, params=model)
        if task.params.layout.scaling:
            me.compare_with_pooled(Scaling.of(task.params))  # a node warns its owner if its data is unlike the others'
        if client.origin is not None:
            client.origin.check(client.learner, me.data.train, task.round, task.params)

        # If the server did not aggregate the last contribution, the client returns to its state before that.
        if client.confirmed and task.counted < saved.round:
            saved = roll_back(saved)
            if task.counted == 0 and has_coupled_state(client.algorithm, task.params):  # the clients may have changed
                saved = discard_coupled_state(saved)

        if _is_plain_round(client, me, task, saved):
            await _contribute_plain_update(client, me, server, task, saved)
        else:
            await _train_and_contribute(client, me, server, task, saved)
    except Exception as error:
        # Withdraw so that the server stops waiting. The runtime keeps the traceback for the client's owner.
        await me.send(server, Withdraw(task.round, type(error).__name__))
        raise


async def _answer_evaluate_task(client: _Client, me: Party, server: str, task: EvaluateTask) -> None:
    """Evaluate the task's model, or hand it to the client's script as the final one."""
    # A privacy budget covers neither exact metrics nor how a script ends, which may depend on its data.
    has_budget = client.allowance is not None
    if is_finish_task(task) or has_budget:
        await finish_script(
            client.algorithm, client.learner, me, server, task, reports=not has_budget, has_budget=has_budget
        )
        return

    await evaluate(
        client.algorithm,
        client.learner,
        client.comparison,
        me,
        server,
        task,
        client.aggregation,
        pools_scores=client.pools_scores,
        expects_sum=client.expects_sum,
    )


async def _answer_moments_task(client: _Client, me: Party, server: str, saved: PartyState) -> None:
    """Contribute to the secure sum with which the sites agree on the features' scaling.

    Repeating that sum over other parties would reveal the difference between the two sums.
    """
    if client.scaling_agreement is None or saved.round or has_answered(saved, 0, me.agreement):
        return

    if client.once:
        await me.save(replaced(saved, memory_before=make_attempt(me.agreement)))
    await client.scaling_agreement.contribute(me, server)


def _is_plain_round(client: _Client, me: Party, task: TrainTask, previous: PartyState) -> bool:
    """Return whether the client only trains the task's model as FedAvg does, and contributes the result."""
    if not client.can_skip_hooks or task.shared or previous.slots or me.data.output_checker is not None:
        return False
    if task.told and (is_model_requested(task.told) or client.get_algorithm(task) is not client.algorithm):
        return False

    # Running statistics need further steps if they must be zeroed, or stay on the client.
    params = task.params
    if not params.layout.buffers:
        return True
    return not (client.bounds_buffers or has_local_statistics(client.learner, params))


async def _contribute_plain_update(
    client: _Client, me: Party, server: str, task: TrainTask, previous: PartyState
) -> None:
    """Train and contribute as :func:`_train_and_contribute` does, but skip the hooks that a plain round does not use.

    With a small model, those steps take a simulation as long as the training itself.
    """
    round = task.round
    update = await me.compute(
        client.learner.fit, task.params, me.data.train, _get_default_work(round), me.rng("fit", round)
    )

    context = RoundContext(round, me.agreement, task.params, task.seconds, task.quorum, client.scalars, task.told)
    memory = await client.aggregation.contribute(me, server, context, update, previous.memory)
    if memory or previous.memory:
        await me.save(_make_next_state(client, me, task, previous, {}, memory))


@lru_cache(maxsize=1)
def _get_default_work(round: int) -> LocalWork:
    """Return the description of FedAvg's local training.

    All clients of a round share one object, so that a simulator need not compare their descriptions.
    """
    return LocalWork(round=round)


async def _train_and_contribute(client: _Client, me: Party, server: str, task: TrainTask, previous: PartyState) -> None:
    """Train the task's model, starting from the client state ``previous``; save the new state and send the update."""
    algorithm = client.get_algorithm(task)
    learner = client.learner
    aggregation = client.aggregation
    context = make_round_context(me, algorithm, learner, task, aggregation=aggregation)
    local = make_client_round(me, task.round, task.params, to_arrays(task.shared), to_arrays(previous.slots))

    # The only client of a run may send its trained model, which needs no aggregation.
    if is_model_requested(task.told) and can_send_model(algorithm, learner, aggregation, task.params):
        await send_model(algorithm, learner, me, server, local)
        return

    # If the aggregation cannot take the model's integer and boolean buffers, the client carries their changes along.
    local = insert_carried(local)
    if client.chooses_penalty:
        from hansa.horizontal.engine.penalty_choice import hold_out_validation  # most runs have one penalty

        local = hold_out_validation(me, local)

    # Train. With shared noise, the sites take each step of DP-SGD together, and the update is sent through the party
    # object that those steps return.
    sender = me
    extras: Sequence[SentExtra] = ()
    if client.shared_steps is not None:

        async def save(slots: Slots) -> None:
            await me.save(_make_next_state(client, me, task, previous, slots, previous.memory))

        trained = await client.shared_steps.train(me, server, local, algorithm.work(local), save)
        if trained is None:
            return
        update, slots, sender = trained
    elif client.once:
        update, slots, extras = await _train_or_zero(client, algorithm, me, local)
    else:
        update, slots, extras = await train_with_extras(algorithm, learner, me, local)

    # Frozen running statistics and local tensors must not reach the server.
    statistics_frozen = context.still
    if statistics_frozen and client.bounds_buffers:
        if task.params.layout.encoded and algorithm.sends_model:
            slots = {**slots, **extract_carried(task.params, local.params, update)}
        update = zero_buffers(update, task.params.layout, aggregation)
    update = reduce_update(update, context)

    value = WithExtras(update, extras) if extras else update

    # State that depends on the update as it is sent can be computed only after the aggregation's client stages.
    pending = None
    if algorithm.commit is not None:
        pending = prepare_contribution(
            algorithm,
            learner,
            aggregation,
            me,
            server,
            context,
            local,
            value,
            client_state=slots,
            stage_state=previous.memory,
        )
        slots = pending.client_state

    # Save before contributing, so that a restart cannot forget a round whose update has left the client.
    if slots or client.always_saves:
        await me.save(_make_next_state(client, me, task, previous, slots, previous.memory))

    if pending is None:
        memory = await aggregation.contribute(sender, server, context, value, previous.memory)
    else:
        memory = await pending.send()

    # The stages' new state, such as the residual of error feedback, is known only after sending.
    if memory or previous.memory:
        await me.save(_make_next_state(client, me, task, previous, slots, memory))


def _make_next_state(
    client: _Client, me: Party, task: TrainTask, previous: PartyState, slots: Slots, memory: StageState
) -> PartyState:
    """Return the client's state after the task's round, with the algorithm's ``slots`` and the stages' ``memory``."""
    # A client that answers only once must remember in which attempt it did. The released state has no field for that, so the
    # attempt is one more entry of ``memory_before``.
    attempt = make_attempt(me.agreement) if client.once else {}
    tensors = {name: Tensor(value) for name, value in slots.items()}
    state = PartyState(task.round, tensors, memory=dict(memory), memory_before=attempt)

    if client.confirmed:  # a later round may have to roll this one back
        state = replaced(state, before=dict(previous.slots), memory_before={**previous.memory, **attempt})
    if client.keeps_model:
        state = replaced(state, model=task.params)
    return state


async def _train_or_zero(
    client: _Client, algorithm: Algorithm, me: Party, local: ClientRound
) -> tuple[Update, Slots, Sequence[SentExtra]]:
    """Train; if that fails under client-level DP, return a zero update and the client's unchanged state."""
    with conceal_failure(client.aggregation, me):
        return await train_with_extras(algorithm, client.learner, me, local)

    # This is reached only if an error was suppressed. A withdrawal would tell the server something about the data.
    size = count_update_elements(algorithm, local.params.layout)
    zeros = np.zeros(size, local.params.flat.dtype)
    return Update(Tensor(zeros), 1.0, {}), local.client_state, ()
