"""The trainings by which a horizontal protocol values its clients.

A coalition trains as the plan would with only its members on the roster. Its model is then scored on the same rows as
every other: the server's test set, or else the test rows of all clients. The empty coalition has the model of round 0.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, final

from hansa.aggregation.attribution import Attribution
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.patterns.nested_party import NestedParty
from hansa.core.pipeline import Pipeline
from hansa.core.protocol import Aggregation, Role
from hansa.horizontal.engine.early_stopping import Best, EarlyStopping
from hansa.horizontal.engine.evaluation import EvaluateTask, Evaluation, report
from hansa.horizontal.engine.valuation import ADD_VALUATION, MakeRoles, restrict_to_coalition, vary
from hansa.incentives.retraining import Game, Retraining
from hansa.learners.metrics import own_metrics


def _add_valuation(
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
            protocol, aggregation = restrict_to_coalition(self.protocol, self.aggregation, size, min_size)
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


ADD_VALUATION.provide(_add_valuation)
