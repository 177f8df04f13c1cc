"""The interface of an aggregation, such as a mean, a robust rule or secure aggregation.

In each round every invited party calls :meth:`Aggregation.contribute`, and the aggregator calls :meth:`Aggregation.collect`. The
other members declare the aggregation's properties, so that a plan can be checked before it runs.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from hansa.core.capabilities import ClientWeights, Requirements, StageFacts, UpdateHandling
from hansa.core.codes import Code
from hansa.core.extra_tensors import SizedExtra
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.protocol.messages import (
    Verdict,
)
from hansa.core.protocol.role import Role
from hansa.core.protocol.round_context import (
    NOTHING,
    RoundContext,
    StageState,
)
from hansa.core.tensor import Tensor
from hansa.core.terms import Terms
from hansa.core.update import Credit, Seen
from hansa.errors import ConfigError


@dataclass(frozen=True)
class CollectRequest:
    """The aggregator's parameters for collecting one round's contributions.

    Args:
        invited: the parties that may contribute, each with the round it was invited to, in summation order.
        deadline: when collection ends, on the aggregator's clock.
        quorum: the minimum number of contributions; with fewer, collection raises.
        enough: the number of contributions that ends collection early.
        factor: maps a contribution's round to its staleness weight; 1 by default.
        size: the required length of every contributed vector.
        bound: the L2 bound on every contribution. The pipeline's clip stage sets it, never a received message.
        statistics: the number of trailing elements that are running statistics, which the bound does not cover.
        dtype: the required dtype of every contributed vector; None accepts float32 and float64.
        occasion: the round context, if all parties are invited to the same round.
        read: decodes an encoded contribution of a given round. The pipeline's codec sets it.
        before: the pipeline's stages before the aggregation.
        cohort: the number of contributions that the plan expects; 0 if unspecified.
        fixed: whether to divide the sum by ``cohort`` instead of the count, which fixes a DP mechanism's sensitivity.
        seen: a dict in which the aggregator records each vector that it sees; None if they need not be retained.
        accepts_model: whether the only invited party may send its trained model instead of an update.
        extras: the extra tensors that every contribution must have; see :attr:`Aggregation.carries_extras`.
    """

    invited: Mapping[str, int]
    deadline: float
    quorum: int
    enough: int
    size: int
    factor: Callable[[int], float] | None = None
    bound: float | None = None
    dtype: str | None = None
    occasion: RoundContext | None = None
    read: Callable[[Mapping[str, Tensor], int], Tensor] | None = None
    before: Sequence[Any] = ()
    statistics: int = 0
    cohort: int = 0
    fixed: bool = False
    seen: Seen | None = None
    accepts_model: bool = field(default=False, kw_only=True)
    extras: Sequence[SizedExtra] = field(default=(), kw_only=True)


@dataclass(frozen=True)
class Collected[Y]:
    """An aggregate and the parties that contributed to it.

    Args:
        value: the aggregate.
        contributors: the included parties, in order of arrival.
        refused: the reason for each party that withdrew or sent an unusable contribution.
        memory: the new state of the aggregator's stages.
        verdicts: the robust aggregator's verdict on each contributor.
        notes: remarks for the round's record, by topic.
        credits: each contributor's credit.
        valuation: the aggregator's private state for the next round's contribution valuation.
        verdict_codes: the code of a verdict's reason, for each contributor whose reason has one.
    """

    value: Y
    contributors: Sequence[str]
    refused: Mapping[str, str] = field(default_factory=dict)
    memory: StageState = field(default_factory=dict)
    verdicts: Mapping[str, Verdict] = field(default_factory=dict)
    notes: Mapping[str, str] = field(default_factory=dict)
    credits: Mapping[str, Credit] = field(default_factory=dict)
    valuation: object = None
    verdict_codes: Mapping[str, Code] = field(default_factory=dict, kw_only=True)


class Aggregation[X_in, Y_out](ABC):
    """A subprotocol in which n contributors each input an X and the aggregator outputs a Y.

    It composes with stages by ``|``; see ``hansa.core.pipeline``.
    """

    if not TYPE_CHECKING:  # hidden from type checkers, so that they reject this composition; at run time it raises

        def __or__(self, right: object) -> Any:
            if isinstance(right, Aggregation):
                raise ConfigError("a pipeline has one aggregation, such as mean() or secure_sum(): remove the second")
            return NotImplemented

    @property
    @abstractmethod
    def messages(self) -> tuple[type[Message], ...]:
        """The message classes sent from contributor to aggregator."""

    @property
    @abstractmethod
    def answers(self) -> tuple[type[Message], ...]:
        """The message classes sent from aggregator to contributor."""

    @property
    def coded(self) -> tuple[type[Message], ...]:
        """The message classes that contributors send after a codec; empty if codecs are not supported."""
        return ()

    @property
    def is_stateful(self) -> bool:
        """Whether contributors carry state between rounds. It is committed only if their contribution was included."""
        return False

    @property
    def is_secure(self) -> bool:
        """Whether this is secure aggregation: no party, not even the aggregator, sees an individual contribution."""
        return False

    @property
    def uniform(self) -> bool:
        """Whether all parties have equal weight, which bounds each one's influence on the aggregate."""
        return False

    @property
    def carries_extras(self) -> bool:
        """Whether it accepts a :class:`~hansa.core.extra_tensors.WithExtras` as input, and returns ``Mean.extras``."""
        return False

    @property
    def needs_synchronous_rounds(self) -> bool:
        """Whether all contributions must come from one round, which rules out asynchronous protocols."""
        return False

    def honest(self, contributions: int) -> int:
        """Return how many of at least ``contributions`` contributors are guaranteed not to collude with the aggregator."""
        return contributions

    def count_honest(self, context: RoundContext) -> int:
        """Return the minimum number of honest contributions in a round's aggregate; distributed noise is split among that many."""
        return self.honest(context.quorum)

    @property
    def group_size(self) -> int | None:
        """The minimum size of a group whose partial sum the aggregator sees; None if there are no groups."""
        return None

    @property
    def signed(self) -> bool:
        """Whether the contributors verify each other's signatures."""
        return False

    def requirements(self) -> Requirements:
        """Return what the aggregation needs of the learner, and what it does with the clients' weights and updates."""
        return Requirements(update_handling=UpdateHandling("unknown", reason="may not compute the mean of the updates"))

    def facts(self) -> StageFacts:
        """Return what others need to know about the aggregation. In a pipeline, each stage has its own record."""
        return StageFacts()

    def adapt_to_weights(self, weights: ClientWeights | None) -> Aggregation[X_in, Y_out]:
        """Return the aggregation as it runs for an algorithm with these weights. A plan calls this, and its digest is unaffected."""
        return self

    def check(self, terms: Terms, *, before: Sequence[Any] = ()) -> None:  # noqa: B027 - optional
        """Check that the aggregation supports a protocol's terms.

        Args:
            terms: the protocol's terms.
            before: the client stages that precede the aggregation.

        Raises:
            ConfigError: the terms are not supported.
        """

    def roles(self, protocol: Mapping[str, Role], contributor: str, collector: str) -> Mapping[str, Role]:
        """Return the protocol's roles plus any that this aggregation needs; by default it adds none.

        Args:
            protocol: the protocol's own roles.
            contributor, collector: the names of the roles that contribute and aggregate.
        """
        return protocol

    def admit(self, parties: Sequence[str]) -> None:  # noqa: B027 - optional
        """Check, before the first round, that the contributions of all these parties can be aggregated.

        Raises:
            ConfigError: the settings do not fit one of them.
        """

    def get_broadcast_settings(self, state: StageState) -> StageState:
        """Return the public settings to broadcast to the contributors this round, given the aggregator's state."""
        return NOTHING

    @abstractmethod
    async def contribute(self, me: Party, to: str, context: RoundContext, value: X_in, state: StageState) -> StageState:
        """Run the contributor's side, and return its state for the next round."""

    @abstractmethod
    async def collect(self, me: Party, request: CollectRequest, state: StageState) -> Collected[Y_out]:
        """Run the aggregator's side.

        Raises:
            QuorumNotReached: fewer contributions than the quorum arrived before the deadline.
        """
