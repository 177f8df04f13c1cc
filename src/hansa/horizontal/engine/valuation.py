"""Valuation by retraining for horizontal protocols; see :mod:`hansa.incentives.retraining`.

A coalition trains as the plan would with only its members on the roster. Its model is then scored on the same rows as
every other: the server's test set, or else the test rows of all clients. The empty coalition has the model of round 0.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Final, TypeVar, final

from msgspec import structs

from hansa.core.capabilities import get_stage_facts
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.patterns.nested_party import NestedParty
from hansa.core.pipeline import Pipeline, stages
from hansa.core.privacy.events import Correlated, Mechanism
from hansa.core.protocol import Aggregation, Protocol, Role, get_protocol_facts
from hansa.core.protocol.coalitions import Coalitions
from hansa.core.terms import Terms
from hansa.errors import ConfigError
from hansa.horizontal.engine.early_stopping import Best, EarlyStopping
from hansa.horizontal.engine.evaluation import EvaluateTask, Evaluation, report
from hansa.incentives.attribution import Attribution
from hansa.incentives.retraining import Game, Retraining
from hansa.learners.metrics import own_metrics
from hansa.plan.party_counts import allow_two_parties

P = TypeVar("P")
MakeRoles = Callable[[Any, Learner, Aggregation[Any, Any]], Mapping[str, Role]]
"""Returns a protocol's roles without the valuation."""

_MIN_SECURE_COALITION: Final = 2


def vary(protocol: P, **changes: Any) -> P:
    """Return a protocol with other settings. Unlike ``dataclasses.replace``, this keeps what its plan has attached."""
    varied = copy.copy(protocol)
    vars(varied).update(changes)
    return varied


class ValuesClients(Protocol):
    """The base class of the horizontal protocols that have the setting ``attribution``."""

    attribution: Attribution | None

    n_trainings = 1
    """In the protocol of a single training, the number of trainings that share a client's privacy budget."""

    def _share_attribution(self) -> None:
        """Make the attribution follow the number of the run's parties. Call this when the protocol is constructed."""
        if self.attribution is not None:
            object.__setattr__(self, "attribution", self.attribution.for_all_parties())

    @property
    def coalitions(self) -> Coalitions | None:
        return self.attribution.coalitions if self.attribution is not None and self.attribution.retrains else None

    @property
    def final_training(self) -> Protocol:
        if self.attribution is None or not self.attribution.retrains:
            return self
        return vary(self, attribution=None, n_trainings=self.attribution.count_trainings())


def add_trainings(terms: Terms, attribution: Attribution | None) -> Terms:
    """Return the terms of a whole run, given those of its final training.

    Policies and the privacy accountant then count every round in which a party may train. A small coalition samples its
    members more often than the plan's cohort would, so there is no amplification by sampling.
    """
    if attribution is None or not attribution.retrains or terms.rounds is None:
        return terms

    sampling = "other" if terms.sampling in ("uniform", "turns") else terms.sampling
    return structs.replace(
        terms,
        rounds=terms.rounds * attribution.count_trainings(),
        reports=terms.rounds,
        sampling="any" if sampling == "poisson" else sampling,
    )


def choose_coalitions(protocol: Any, aggregation: Aggregation[Any, Any]) -> Attribution:
    """Return a protocol's attribution with its smallest coalition, by default the smallest that the aggregation accepts.

    Raises:
        ConfigError: the plan cannot train on coalitions.
    """
    attribution: Attribution = replace(protocol.attribution, method="retraining")
    protocol = vary(protocol, attribution=attribution)
    if protocol.evaluation.n_held_out:
        raise ConfigError("attribution: retraining values every party, so none can be held out; remove one of the two")
    if any(isinstance(stage, Mechanism) and isinstance(stage.guarantee(), Correlated) for stage in stages(aggregation)):
        raise ConfigError("attribution: correlated noise is accounted for one training only; use another noise stage")

    n_parties = attribution.parties
    if n_parties < 2:
        return replace(attribution, min_coalition=1)

    if attribution.min_coalition is None:
        stage_minimum = max(get_stage_facts(stage).min_parties or 1 for stage in stages(aggregation))
        sizes = range(min(stage_minimum, n_parties - 1), n_parties)
    else:
        sizes = range(attribution.min_coalition, min(attribution.min_coalition + 1, n_parties))

    problem = f"it needs a coalition of fewer than all {n_parties} parties"
    for size in sizes:
        try:
            _check_size(protocol, aggregation, size)
        except ConfigError as error:
            problem = f"a coalition of {size} cannot train ({error})"
        else:
            return replace(attribution, min_coalition=size)
    raise ConfigError(f"attribution: {problem}; change min_coalition, or add parties")


def _check_size(protocol: Any, aggregation: Aggregation[Any, Any], size: int) -> None:
    """Raise ``ConfigError`` unless the aggregation accepts a coalition of this size."""
    if aggregation.is_secure and size < _MIN_SECURE_COALITION:
        raise ConfigError("its secure sum would be one party's update")

    restricted_protocol, restricted_aggregation = _restrict(protocol, aggregation, size, min_size=size)
    terms = restricted_protocol.terms()
    restricted_aggregation.check(structs.replace(terms, cohort=terms.cohort or size))


def _restrict(
    protocol: Any, aggregation: Aggregation[Any, Any], size: int, min_size: int
) -> tuple[Any, Aggregation[Any, Any]]:
    """Return the protocol and the aggregation with which a coalition trains. Dropouts never leave less than ``min_size``."""
    planned_cohort = get_protocol_facts(protocol).cohort
    cohort = size if planned_cohort is None else min(planned_cohort, size)
    changes = {"quorum": max(protocol.quorum, min(min_size / cohort, 1.0))}
    if not protocol.stop.ends:
        changes["evaluation"] = Evaluation(every=0, parties=0, keep_best=False)
    if planned_cohort is not None:
        # A compressed broadcast has no round number by which a client could tell its training.
        changes |= {"cohort": cohort, "broadcast": None}
    if protocol.allowance is not None:
        changes["allowance"] = replace(protocol.allowance, population=1)
    restricted = vary(protocol.final_training, **changes)

    if size == 2:
        aggregation = allow_two_parties(aggregation)
    if isinstance(aggregation, Pipeline):
        aggregation = replace(aggregation, terms=restricted.terms())
    return restricted, aggregation


def add_valuation(
    protocol: Any, learner: Learner, aggregation: Aggregation[Any, Any], make_roles: MakeRoles
) -> Mapping[str, Role]:
    """Return the roles of a protocol whose attribution retrains."""
    attribution: Attribution = protocol.attribution
    final_protocol = protocol.final_training
    if isinstance(aggregation, Pipeline):
        aggregation = replace(aggregation, terms=final_protocol.terms())

    roles = make_roles(final_protocol, learner, aggregation)
    game = _HorizontalGame(protocol, learner, aggregation, make_roles, roles)
    return Retraining(
        game=game,
        coalitions=attribution.coalitions,
        max_players=attribution.parties,
        metric=attribution.metric,
        known_metrics=own_metrics(learner),
        timeout=protocol.deadline,
        roles=roles,
    ).wrap_roles()


@final
@dataclass(frozen=True)
class _HorizontalGame(Game):
    """The game of a server and its clients. The trainings of one seed share the server's state of round 0."""

    judge: ClassVar[str] = "server"
    players: ClassVar[str] = "client"
    rounds_per_step: ClassVar[int] = 2**32

    protocol: Any
    learner: Learner
    aggregation: Aggregation[Any, Any]
    make_roles: MakeRoles
    final_roles: Mapping[str, Role]
    roles_by_size: dict[int, Mapping[str, Role]] = field(default_factory=dict)

    @property
    def shared_kind(self) -> type[Message]:
        kind = self.final_roles[self.judge].saves
        assert kind is not None
        return kind

    async def train(self, me: NestedParty, role: str, members: Sequence[str], shared: Any) -> None:
        if not members or (role == self.players and me.name not in members):
            return

        size = len(members)
        if size not in self.roles_by_size:
            min_size = self.protocol.attribution.coalitions.min_size
            protocol, aggregation = _restrict(self.protocol, self.aggregation, size, min_size)
            self.roles_by_size[size] = self.make_roles(protocol, self.learner, aggregation)

        # The members keep their order on the roster, which client sampling and summation follow.
        me.roster = {**me.roster, self.players: [name for name in me.roster[self.players] if name in members]}
        await self.roles_by_size[size][role].program(me)

    def extract_shared(self, state: Any) -> Message | None:
        return state if state.round == 0 else None

    async def score(self, me: NestedParty, role: str, state: Any) -> None:
        if role != self.judge:
            if me.is_invited_by(EvaluateTask):  # a party must not train more often than the plan has accounted for
                await self.final_roles[role].program(me)
            return

        asks_clients = self.protocol.evaluation.parties and not len(me.data.test)
        evaluation = Evaluation(parties=len(me.roster[self.players]) if asks_clients else 0, parties_every=1)
        await report(
            settings=vary(self.protocol, evaluation=evaluation, stop=EarlyStopping()),
            learner=self.learner,
            me=me,
            round=1,
            params=state.params,
            best=Best(),
            metrics={},
            notes={},
            last=False,
            aggregation=self.aggregation,
        )
