"""The round of federated distillation: clients train and compute logits on a public dataset; the server averages them.

The logits go through the plan's aggregation as one vector, so secure aggregation, robust aggregators and DP noise apply
to them as they do to model updates. Each algorithm has its own module, which defines a :class:`Method`.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any, Final

import numpy as np
from msgspec.structs import replace as replaced

from hansa.aggregation.compression.soteria import Soteria
from hansa.aggregation.robust import FedMGDA, FoolsGold
from hansa.aggregation.statistics.agreed_scaling import ScalingAgreement
from hansa.aggregation.statistics.exact_sum import is_noisy
from hansa.aggregation.statistics.moments import describe_hidden
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import TRAINING_OPTIONS, Feature, Requirements, check_components
from hansa.core.encoded_tensors import omit_buffers
from hansa.core.frozen_tensors import FrozenTensors
from hansa.core.introspection import implements
from hansa.core.learner import Learner, get_full_model, uses_dp_sgd
from hansa.core.learner.optional import SupportsScaling
from hansa.core.message import Message
from hansa.core.model.bends import add_bends
from hansa.core.params import Params
from hansa.core.party import Party, broadcast
from hansa.core.patterns.phase import at_least, gather
from hansa.core.patterns.progress import add_notes, attach_codes
from hansa.core.pipeline import stages
from hansa.core.privacy.threat_model import SiteOutput, ThreatModel
from hansa.core.protocol import (
    MAX_LISTED_PARTIES,
    OBSERVER,
    Aggregation,
    Collected,
    CollectRequest,
    Progress,
    Protocol,
    ProtocolFacts,
    Role,
    Withdraw,
    sent_by,
)
from hansa.core.round_notes import make_notes
from hansa.core.tensor import Array, Tensor, all_finite
from hansa.core.terms import Terms, share_of
from hansa.core.update import Mean, get_mean
from hansa.distillation.client import (
    SCALING,
    Lesson,
    Method,
    OwnModel,
    make_round_context,
    run_client,
    unpack_contribution,
)
from hansa.distillation.public_dataset import hash_dataset, load_public_dataset
from hansa.distillation.training import Distillation, apply_round_schedule, compute_logits, distil, have_same_privacy
from hansa.errors import ConfigError, NonFinite, RunError
from hansa.learners.evaluation.metric_checks import check_metrics, note_withheld
from hansa.learners.evaluation.site_evaluation import SiteEvaluation
from hansa.learners.evaluation.site_metrics import describe_site_facts, select_reports, summarize_sites
from hansa.learners.metrics import own_metrics, split_count, values

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties. The server sees as much of each client's logits as the plan's aggregation reveals; with the"
    " plain mean, all of them. Logits leak less than weights, but they still allow model extraction, reveal which"
    " classes a client has, and support membership inference about people who resemble a public example. Every client"
    " sees the average logits. The server cannot choose the query points, because each client loads the public dataset"
    " itself. A Byzantine client can poison what all others learn, unless the aggregator is robust, such as ``median``."
    " Each client's metrics on its local test set are sent unprotected.",
    reveals=(SiteOutput("predictions on public examples", "may be able to infer the presence of individual people"),),
)


class AverageScores(Message, frozen=True):
    """The server's checkpoint after a round.

    Args:
        round: the last completed round.
        classes: the number of classes.
        scores: the average logits on the public dataset, shape (n, classes); None before the first round.
        params: the server's model; empty if it has none.
        memory: the state of the aggregation stages.
        agreement: identifies the attempt at the run that saved it.
    """

    tag = "hansa.average-scores/1"
    discloses = "nothing: it stays with the server"

    round: int
    classes: int
    scores: Tensor | None
    params: Params
    memory: dict[str, Tensor] = {}
    agreement: bytes = b""


@dataclass(frozen=True, kw_only=True)
class Distilling(Protocol):
    """Base class of the protocols that exchange logits on a public dataset.

    Each machine supplies the public dataset as ``public``: in a simulation's settings, and in the data of a node and of
    the hub. Its labels, if any, are ignored.

    Args:
        distillation: the settings of distillation.
        synthetic_examples: the number of synthetic public examples to draw from a standard normal distribution, which suits
            standardized features; 0 if every party holds the same real dataset.
        deadline: the round timeout in seconds, after which the round continues with the logits received.
        quorum: the minimum fraction of clients that must contribute, in (0, 1].
    """

    distillation: Distillation = field(default_factory=Distillation)
    synthetic_examples: int = 0
    deadline: float = 600.0
    quorum: float = 0.5

    contributes = "scores for the public examples"
    contributes_scores = True

    @property
    @abstractmethod
    def method(self) -> Method:
        """The algorithm's options for the shared round."""

    def __post_init__(self) -> None:
        coerce_fields(self)
        name = type(self).__name__
        validation.count(f"{name}.synthetic_examples", self.synthetic_examples, least=0)
        validation.positive(f"{name}.deadline", self.deadline)
        validation.in_unit(f"{name}.quorum", self.quorum, zero=False)

    def shared_requirements(self) -> Sequence[Requirements]:
        method = self.method

        # Where only the server distils, the clients' own learners take no step outside their local training.
        all_learners_distil = self.distillation.epochs != 0 and (method.clients_distil or not method.learners)
        return [
            Requirements(
                features={Feature.SPLIT_TRAINING},
                rejects_layer_rates="distils with an optimizer of its own" if all_learners_distil else "",
                remedy="use Softmax, MLP, Torch or Jax",
                data_options=(*TRAINING_OPTIONS, "test", "public"),
                needs_arrays="computes logits of individual examples",
                further_learners={f"learners.{party}": learner for party, learner in method.learners.items()},
            )
        ]

    @property
    def agrees_on_scaling(self) -> bool:
        return all(implements(learner, SupportsScaling) for learner in self.method.learners.values())

    def can_sum_securely(self, learner: Learner) -> bool:
        return True

    def terms(self) -> Terms:
        return Terms(self.method.rounds, self.deadline, cohort=None, quorum=self.quorum)

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(lowest_quorum=self.quorum)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        method = self.method
        check_components(self, learner)  # a protocol that wraps this one may not pass its requirements on
        _check_learners(type(self).__name__, method, learner)
        _check_aggregation(type(self).__name__, aggregation)

        agreement = ScalingAgreement(self, learner, aggregation)

        async def server(me: Party) -> Any:
            return await _Server(protocol=self, method=method, learner=learner, aggregation=aggregation, me=me).run()

        async def client(me: Party) -> None:
            await run_client(method, agreement, me)

        roles = {
            "server": Role(
                server,
                sent_by("client", kinds=(*aggregation.messages, Withdraw, SiteEvaluation)),
                starts=True,
                saves=AverageScores,
                saves_model=method.server_distils,
                result=Params if method.server_distils else AverageScores,
            ),
            "client": Role(
                client,
                sent_by("server", kinds=(Lesson, *aggregation.answers)),
                invitations=(Lesson,),
                multi_party=True,
                owns_data=True,
                saves=OwnModel,
                row_dependence="none",
                verifies_signatures_of=("client",) if aggregation.signed else (),
                personal=None if method.has_global_model else _get_personal_model,
            ),
        }
        return aggregation.roles(agreement.extend_roles(roles), "client", "server")


def _check_learners(name: str, method: Method, learner: Learner) -> None:
    """Check that one privacy statement covers all learners of the protocol ``name``."""
    for candidate in (learner, *method.learners.values()):
        if not have_same_privacy(candidate, learner):
            raise ConfigError(
                f"{name}: the privacy statement has one epsilon for all parties; give all learners the same 'dp_sgd',"
                " batch_size and epochs"
            )


def _check_aggregation(name: str, aggregation: Aggregation[Any, Any]) -> None:
    """Reject the stages that make sense for model updates, but not for logits."""
    if any(isinstance(stage, FoolsGold) for stage in stages(aggregation)):
        raise ConfigError(
            f"{name}: 'foolsgold' downweights similar contributions, but honest logits on the same examples are "
            "similar; use 'median'"
        )
    if any(isinstance(stage, FedMGDA) for stage in stages(aggregation)):
        raise ConfigError(
            f"{name}: 'fed_mgda' finds a common descent direction, which is undefined for logits; use 'mean' or 'median'"
        )
    if any(isinstance(stage, Soteria) for stage in stages(aggregation)):
        raise ConfigError(f"{name}: 'soteria' prunes a model's layer, but the parties send logits; remove it")
    if aggregation.is_stateful:
        raise ConfigError(
            f"{name}: error feedback and momentum apply to model updates, not to logits; remove the stateful stage"
        )


def _describe_scaling(state: AverageScores) -> dict[str, Tensor]:
    """Return the entry of a task that gives the clients the scaling of the run's models, if they have one."""
    scaling = state.params.layout.scaling
    return {SCALING: Tensor(np.frombuffer(scaling, np.uint8))} if scaling else {}


def _get_personal_model(global_model: Any, state: Any) -> Params:
    return state.params


@dataclass(frozen=True)
class _Server:
    """The server's program.

    In each round, the server broadcasts a :class:`Lesson`, aggregates the clients' contributions, updates its own model
    if it has one, reports, and saves a checkpoint. After the last round, one more ``Lesson`` makes the clients distil
    from the final average and evaluate their models.

    In all methods, ``x`` holds the features of the public dataset, with one row per example.
    """

    protocol: Distilling
    method: Method
    learner: Learner
    aggregation: Aggregation[Any, Any]
    me: Party

    async def run(self) -> Params | AverageScores:
        """Run all rounds, and return the server's model, or the last average logits if it has none."""
        me = self.me
        parties = me.roster["client"]
        self.aggregation.admit(parties)
        unknown = [name for name in self.method.learners if name not in parties]
        if unknown and me.saved is None:  # a run may resume without a client
            raise ConfigError(f"{type(self.protocol).__name__}.learners: no party is named {unknown[0]!r}")

        state = await self._start_or_resume(load_public_dataset(me, self.method.generated))
        x = load_public_dataset(me, self.method.generated, state.params.layout.scaling)

        while state.round < self.method.rounds:
            task = self._make_task(state, x)
            await broadcast(me, parties, task)
            collected = await self._collect(task, len(x), state)
            state, mean = await self._apply_aggregate(task, state, collected, x)

            metrics = {f"train_{name}": value for name, value in sorted(mean.scalars.items())}
            metrics["contributors"] = mean.count
            await self._report(state, x, metrics, collected)
            await me.save(state)

        if self.method.server_distils:
            return get_full_model(self.learner, state.params, me.data.test)
        return state

    async def _start_or_resume(self, x: Array) -> AverageScores:
        """Return the state from which this attempt at the run continues, and save it if it is new."""
        state = self.me.saved
        if not isinstance(state, AverageScores):
            state = await self._init_state(x)
            await self.me.save(state)
        elif state.agreement != self.me.agreement:  # an earlier attempt saved it
            state = self._resume(state)
            await self.me.save(state)
        return state

    async def _init_state(self, x: Array) -> AverageScores:
        """Return the state before the first round."""
        me = self.me
        agreement = ScalingAgreement(self.protocol, self.learner, self.aggregation)
        if self.method.server_distils:
            params = agreement.init_model(me, me.rng("init"), me.data.test)
        else:  # needed only for the number of classes and the scaling; the clients load their own models
            params = self.learner.init(me.rng("init"), agreement.fill(me.data.test))
            params = add_bends(self.learner, params, me.data.bends)

        params, _ = await agreement.scale(me, me.roster["client"], params)

        if self.method.has_global_model:
            params = omit_buffers(params, params.layout.encoded)
        if self.method.has_global_model and params.layout.buffers:
            raise ConfigError(
                f"{type(self.protocol).__name__}: a model's running statistics cannot be sent along with logits; use layers without them, such as GroupNorm"
            )

        classes = compute_logits(self.learner, params, x[:1]).shape[1]
        server_params = params if self.method.server_distils else Params.of({}).with_scaling(params.layout.scaling)
        return AverageScores(round=0, classes=classes, scores=None, params=server_params, agreement=self.me.agreement)

    def _resume(self, state: AverageScores) -> AverageScores:
        """Return the state from which a new attempt at the run resumes.

        The interrupted attempt may already have revealed the next aggregate. If the aggregate is protected, that round
        is skipped, because two aggregates of the same round would leak more than one.

        Raises:
            RunError: the interrupted round was the last.
        """
        protected = self.aggregation.is_secure or is_noisy(self.aggregation) or uses_dp_sgd(self.learner)
        if protected and state.round + 1 == self.method.rounds:
            raise RunError(
                "the run was interrupted in its last round, which cannot be repeated: two aggregates would leak more than one",
                remedy="submit the plan again",
            )

        round = state.round + 1 if protected else state.round
        return replaced(state, round=round, agreement=self.me.agreement)

    def _make_task(self, state: AverageScores, x: Array) -> Lesson:
        """Return the task of the round that follows ``state``."""
        return Lesson(
            round=state.round + 1,
            classes=state.classes,
            public=hash_dataset(x),
            scores=state.scores if self.method.clients_distil else None,
            params=state.params if self.method.has_global_model else None,
            seconds=self.protocol.deadline,
            quorum=share_of(len(self.me.roster["client"]), self.protocol.quorum),
            told={**self.aggregation.get_broadcast_settings(state.memory), **_describe_scaling(state)},
        )

    async def _collect(self, task: Lesson, rows: int, state: AverageScores) -> Collected[Any]:
        """Aggregate the clients' answers to ``task``, for a public dataset of ``rows`` examples."""
        parties = self.me.roster["client"]
        context = make_round_context(self.me, self.learner, task, rows)
        request = CollectRequest(
            invited=dict.fromkeys(parties, task.round),
            deadline=self.me.now() + task.seconds,
            quorum=task.quorum,
            enough=len(parties),
            size=context.params.size,
            dtype=context.params.layout.dtype,
            occasion=context,
            cohort=len(parties),
        )
        return await self.aggregation.collect(self.me, request, state.memory)

    async def _apply_aggregate(
        self, task: Lesson, state: AverageScores, collected: Collected[Any], x: Array
    ) -> tuple[AverageScores, Mean[Any]]:
        """Apply a round's aggregate, and return the new state and the mean."""
        me = self.me
        params = state.params
        mean = get_mean(collected.value)
        delta, logits = unpack_contribution(mean.delta, len(x), state.classes)
        if self.method.has_global_model:
            params = FrozenTensors.of(self.learner).restore(params + delta, params, task.round)

        if self.method.server_distils:
            key = me.rng("distil", task.round)
            settings = apply_round_schedule(self.method.distillation, task.round)
            params = await me.compute(distil, settings, self.learner, params, x, logits, key)
            if not all_finite(params.flat):
                raise NonFinite(
                    "distillation diverged: the server's model contains NaN or infinity",
                    party=me.name,
                    round=task.round,
                    remedy="lower the learning rate",
                )

        new_state = replaced(
            state, round=task.round, scores=Tensor(logits), params=params, memory=dict(collected.memory)
        )
        return new_state, mean

    async def _report(
        self, state: AverageScores, x: Array, train_metrics: dict[str, float], collected: Collected[Any]
    ) -> None:
        """Run the evaluations that are due, and report the round's progress to the run's owner."""
        me = self.me
        metrics = dict(train_metrics)

        # The clients evaluate only once. Their final task asks for no contribution, so it needs no stage settings.
        evaluations: dict[str, SiteEvaluation] = {}
        if state.round == self.method.rounds:
            final_task = replaced(self._make_task(state, x), told=_describe_scaling(state))
            evaluations = await self._collect_evaluations(final_task)

        summary = summarize_sites(evaluations, len(me.roster["client"]), own_metrics(self.learner))
        metrics |= summary.metrics

        model_digest = ""
        if self.method.server_distils:
            if len(me.data.test):
                measured = await me.compute(self.learner.evaluate, state.params, me.data.test)
                central, count = split_count(measured, me.data.test)
                released, _ = check_metrics(
                    me.data.output_checker, central, me.data.test, count, declared=own_metrics(self.learner)
                )
                metrics |= {f"test_{name}": value for name, value in values(released).items()}
            model_digest = sha256(state.params.tensor.stored.data.cast("B")).hexdigest()

        remarks = {**collected.refused, **collected.notes, **describe_site_facts(evaluations.values())}
        if state.round == 1:
            remarks |= describe_hidden(state.params, me.data.features)
        progress = Progress(
            round=state.round,
            metrics=metrics,
            parties=summary.by_site,
            verdicts=dict(collected.verdicts),
            invited=self._explain_absences(collected),
            model=model_digest,
        )
        progress = add_notes(progress, make_notes(remarks))
        progress = summary.attach(note_withheld(progress, summary.covered_by_scores))
        progress = attach_codes(progress, collected.verdict_codes)
        await me.send(OBSERVER, progress)

    def _explain_absences(self, collected: Collected[Any]) -> dict[str, str]:
        """Return, for each client, why its logits are missing from the average, or "" if they are in it.

        The result is empty if there are too many clients to list.
        """
        parties = self.me.roster["client"]
        if len(parties) > MAX_LISTED_PARTIES:
            return {}

        contributors = set(collected.contributors)
        reasons = {}
        for name in parties:
            reasons[name] = "" if name in contributors else collected.refused.get(name, "no answer in time")
        return reasons

    async def _collect_evaluations(self, task: Lesson) -> dict[str, SiteEvaluation]:
        """Send the final task, and return the evaluation of each client that has measured anything."""
        me = self.me
        parties = self.me.roster["client"]
        answers: dict[str, SiteEvaluation] = {}

        def take(party: str, reply: SiteEvaluation) -> None:
            answers[party] = reply

        await broadcast(me, parties, task)
        deadline = me.now() + task.seconds
        await gather(me, SiteEvaluation, parties, round=task.round, until=deadline, take=take, has_quorum=at_least(0))
        return select_reports({name: answers[name] for name in parties if name in answers})
