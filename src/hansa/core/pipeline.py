"""Aggregation pipelines: the stages between a party's update and the aggregate.

Three kinds of stages compose with ``|``. A :class:`ClientStage` transforms a party's value before it is sent, an
:class:`~hansa.core.protocol.Aggregation` sends and combines values, a :class:`ServerStage` transforms the aggregate::

    ClientStage[A, B]   | ClientStage[B, C]  -> ClientStage[A, C]
    ClientStage[A, B]   | Aggregation[B, C]  -> Aggregation[A, C]
    Aggregation[A, B]   | ServerStage[B, C]  -> Aggregation[A, C]

The type arguments are the classes of :mod:`hansa.core.update`, so a type checker rejects mismatched stages. For plan
files, :func:`hansa.core.pipeline_typing.compose` checks the same type arguments at run time.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic, TypeVar, final, overload

import numpy as np
from msgspec import structs

from hansa.core.message import Message
from hansa.core.params import Layout
from hansa.core.party import Party
from hansa.core.privacy.events import LocalDPEvent, PoissonSampled, SampledWithoutReplacement, is_mechanism
from hansa.core.protocol import (
    NOTHING,
    OWNER,
    Aggregation,
    Collected,
    CollectRequest,
    Role,
    RoundContext,
    StageState,
    sent_by,
)
from hansa.core.renames.classes import keep_former_names
from hansa.core.renames.table import STAGE
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms
from hansa.core.update import Bounded, Encoded, Noised, Randomized, Update, reclip_half, sanitize_update
from hansa.errors import ConfigError, MessageRefused

A = TypeVar("A", contravariant=True)
B = TypeVar("B", covariant=True)
C = TypeVar("C")
D = TypeVar("D")
E = TypeVar("E")
V = TypeVar("V", Update, Bounded)
W = TypeVar("W", Update, Bounded, Randomized)

_MAX_BYTES_PER_ELEMENT: Final = 16
"""The maximum size of an encoded update, in bytes per element."""
_OVERHEAD_ELEMENTS: Final = 4096
"""Extra elements allowed in that limit for an encoding's names and scales."""


@keep_former_names(STAGE)
class Stage(ABC):
    """The base class of all stages.

    Attributes:
        ordering_hint: why the stage requires its input type; it ends the error for an ill-typed pipeline.
        effect: the description for ``hansa explain``, with settings as ``{placeholders}``.
        effect_on_sums: replaces ``effect``, if set, for exact sums under secure aggregation.
    """

    ordering_hint: ClassVar[str]
    effect: ClassVar[str] = ""
    effect_on_sums: ClassVar[str] = ""


@final
@dataclass(frozen=True, slots=True)
class Draws:
    """Randomness that is unique to one stage, party and round. It is derived on demand, so unused keys cost nothing."""

    party: Party
    round: int
    stage: int

    @property
    def public(self) -> Key:
        """A key that any holder of the plan can compute."""
        return self.party.rng("stage", self.round, self.stage)

    @property
    def secret(self) -> bytes:
        """32 bytes that only this party's program can compute; see :meth:`hansa.core.party.Party.secret`."""
        return self.party.secret("stage", self.round, self.stage)


@final
@dataclass(frozen=True, slots=True)
class StageContext:
    """A stage's inputs other than its value and state.

    Args:
        occasion: the round context.
        draws: the stage's randomness for this party and round.
        told: the public settings that the aggregator's side of this stage broadcast.
        honest: the minimum number of non-colluding contributors to the aggregate.
    """

    occasion: RoundContext
    draws: Draws
    told: StageState = field(default_factory=dict)
    honest: int = 1


class ClientStage(Stage, Generic[A, B]):
    """A pure function of a party's value, applied before anything leaves the party.

    Attributes:
        orders: the message classes with which the aggregator's owner controls the stage.
    """

    orders: ClassVar[tuple[type[Message], ...]] = ()

    @property
    def is_stateful(self) -> bool:
        """Whether the stage carries state between rounds. It is committed only if the contribution was included."""
        return False

    def bound_after(self, before: float | None) -> float | None:
        """Return the L2 bound on the output, given the bound ``before`` on the input. The aggregator enforces it."""
        return None

    def admit(self, parties: Sequence[str]) -> None:
        """Check, before the first round, that the settings fit these parties.

        Raises:
            ConfigError: the settings do not fit one of them.
        """

    @abstractmethod
    def on_client(self, value: A, context: StageContext, state: StageState) -> tuple[B, StageState]:
        """Return the transformed value and this party's state for the next round."""

    @overload
    def __or__(self: ClientStage[C, D], right: ClientStage[D, E]) -> ClientStage[C, E]: ...
    @overload
    def __or__(self: ClientStage[C, D], right: Aggregation[D, E]) -> Aggregation[C, E]: ...
    def __or__(self, right: Any) -> Any:
        if isinstance(right, ClientStage | Aggregation):
            return _concatenate(self, right)
        return NotImplemented

    if not TYPE_CHECKING:  # hidden from type checkers, so that they reject this composition; at run time it raises

        def __ror__(self, left: Any) -> Any:
            if isinstance(left, Aggregation):
                raise ConfigError(
                    f"{_quote_name(self)} cannot follow {_quote_name(stages(left)[-1])}: {self.ordering_hint}"
                )
            return NotImplemented


@final
@dataclass(frozen=True, slots=True)
class Expected:
    """The vector that a codec must decode to. No field comes from a received message.

    Args:
        size: the vector's length.
        dtype: the name of the model's wire dtype.
        statistics: the number of trailing elements that are running statistics.
        round: the round of the contribution.
        layout: the model's layout, if all contributions come from one round.
    """

    size: int
    dtype: str = "float32"
    statistics: int = 0
    round: int = 1
    layout: Layout | None = None

    @property
    def trained(self) -> int:
        """The number of trainable elements, which precede the running statistics."""
        return self.size - self.statistics


class Codec(ClientStage[A, B]):
    """A client stage that encodes an update. The aggregator calls :meth:`decode` to read it.

    Attributes:
        shaped: whether it needs the model's tensor shapes, so that no projection may precede it.
    """

    shaped: ClassVar[bool] = False

    @abstractmethod
    def decode(self, parts: Mapping[str, Tensor], expected: Expected) -> Tensor:
        """Decode the untrusted ``parts`` into the expected vector.

        Raises:
            ValueError: ``parts`` are not a valid encoding of such a vector.
        """


class Packing(ClientStage[Encoded[W], Encoded[W]]):
    """A client stage that losslessly compresses an encoded update. The aggregator unpacks it before decoding."""

    def bound_after(self, before: float | None) -> float | None:
        return before

    @abstractmethod
    def unpack(self, parts: Mapping[str, Tensor], most: int) -> Mapping[str, Tensor]:
        """Decompress the untrusted ``parts`` into the codec's parts, of at most ``most`` bytes in total.

        Raises:
            ValueError: ``parts`` are invalid or exceed the limit.
        """


class Adaptive(ClientStage[A, B]):
    """A client stage whose setting adapts to earlier rounds, such as adaptive clipping.

    Each party appends one scalar to its trainable elements, which is bounded, aggregated and noised along with them.
    The aggregator reads its mean after all other stages, and broadcasts the new setting in the next round.
    """

    def get_broadcast_settings(self, state: StageState) -> StageState:
        """Return the setting to broadcast this round, given the aggregator's state. A subclass must override it."""
        raise NotImplementedError(f"{type(self).__name__} does not implement get_broadcast_settings")

    @abstractmethod
    def bound_told(self, told: StageState) -> float:
        """Return the L2 bound on the output under a broadcast setting.

        Raises:
            MessageError: ``told`` is not a valid setting.
        """

    @abstractmethod
    def learn(self, mean: float, told: StageState) -> StageState:
        """Return the aggregator's state for the next round, given the mean of the appended scalars."""


class Projection(ClientStage[V, V]):
    """A client stage that reduces an update's dimension by a linear map, shared by all parties in a round.

    By linearity the projected updates can be summed, also under secure aggregation, and the aggregator reconstructs
    only the aggregate. Running statistics are not projected, and remain the trailing elements.

    Attributes:
        linear: whether reconstruction is linear too, so that suitably scaled noise may follow it.
    """

    linear: ClassVar[bool] = True

    @abstractmethod
    def length(self, size: int) -> int:
        """Return the projected length of ``size`` trainable elements."""

    @abstractmethod
    def restore(self, short: Array, size: int, round: int, state: StageState) -> tuple[Array, StageState]:
        """Reconstruct ``size`` trainable elements from a projected aggregate; also return the aggregator's next state."""


class ServerStage(Stage, Generic[A, B]):
    """A pure function of the aggregate, applied by the aggregator."""

    def get_broadcast_settings(self, state: StageState) -> StageState:
        """Return the public settings to broadcast to the contributors' side of this stage this round."""
        return NOTHING

    def check(self, terms: Terms) -> None:
        """Check that the stage supports a protocol's terms.

        Raises:
            ConfigError: the terms are not supported.
        """

    @abstractmethod
    def on_server(self, value: A, context: StageContext, state: StageState) -> tuple[B, StageState]:
        """Return the transformed aggregate and the state for the next round."""

    def __ror__(self: ServerStage[D, E], left: Aggregation[C, D]) -> Aggregation[C, E]:
        if isinstance(left, ClientStage):
            raise ConfigError(
                f"{_quote_name(self)} cannot follow {_quote_name(stages(left)[-1])}: {self.ordering_hint}"
            )
        if not isinstance(left, Aggregation):
            return NotImplemented
        return _concatenate(left, self)


@final
@dataclass(frozen=True)
class _ClientStages(ClientStage[Any, Any]):
    parts: tuple[ClientStage[Any, Any], ...]

    def on_client(self, value: Any, context: StageContext, state: StageState) -> tuple[Any, StageState]:
        raise ConfigError("stages run inside a pipeline: end with 'mean' or another aggregation")


@final
@dataclass(frozen=True)
class Pipeline(Aggregation[Any, Any]):
    """A sequence of client stages, one aggregation and server stages, built by the associative operator ``|``.

    A stage's index namespaces its randomness and its state.

    Args:
        parts: the stages.
        terms: the protocol's terms, which parties enforce on the server under secure aggregation; None outside a plan.
    """

    parts: tuple[Any, ...]
    terms: Terms | None = field(default=None, compare=False, repr=False)

    def __post_init__(self) -> None:
        assert sum(isinstance(part, Aggregation) for part in self.parts) == 1

    @cached_property
    def place(self) -> int:
        """The index of the aggregation."""
        return next(index for index, part in enumerate(self.parts) if isinstance(part, Aggregation))

    @cached_property
    def core(self) -> Aggregation[Any, Any]:
        """The aggregation itself."""
        return self.parts[self.place]

    @property
    def bound(self) -> float | None:
        """The L2 bound that the client stages set on every contribution in the first round."""
        return self.bound_told(NOTHING)

    def bound_told(self, told: StageState) -> float | None:
        """Return the L2 bound on every contribution in a round with the broadcast settings ``told``."""
        bound: float | None = None
        for index, stage in enumerate(self.parts[: self.place]):
            if isinstance(stage, Adaptive):
                bound = stage.bound_told(get_stage_state(told, index))
            else:
                bound = stage.bound_after(bound)

        return bound

    @property
    def adaptive(self) -> int | None:
        """The index of the :class:`Adaptive` stage, or None."""
        return next((index for index, stage in enumerate(self.parts) if isinstance(stage, Adaptive)), None)

    @property
    def codec(self) -> Codec[Any, Any] | None:
        """The stage that encodes and decodes contributions, or None."""
        return next((stage for stage in self.parts[: self.place] if isinstance(stage, Codec)), None)

    @property
    def projections(self) -> tuple[Projection[Any], ...]:
        """The projection stages, in order."""
        return tuple(stage for stage in self.parts[: self.place] if isinstance(stage, Projection))

    @property
    def messages(self) -> tuple[type[Message], ...]:
        return self.core.messages if self.codec is None else self.core.coded

    @property
    def answers(self) -> tuple[type[Message], ...]:
        return self.core.answers

    @property
    def is_stateful(self) -> bool:
        return self.core.is_stateful or any(stage.is_stateful for stage in self.parts[: self.place])

    @property
    def is_secure(self) -> bool:
        return self.core.is_secure

    @property
    def uniform(self) -> bool:
        return self.core.uniform

    @property
    def needs_synchronous_rounds(self) -> bool:
        # Server stages, projections and adaptive stages all need contributions from a single round.
        per_round = bool(self.projections) or self.adaptive is not None
        return self.core.needs_synchronous_rounds or self.place < len(self.parts) - 1 or per_round

    @property
    def signed(self) -> bool:
        return self.core.signed

    @property
    def min_protocol(self) -> int:
        return self.core.min_protocol

    def honest(self, contributions: int) -> int:
        return self.core.honest(contributions)

    def count_honest(self, context: RoundContext) -> int:
        return self.core.count_honest(context)

    @property
    def group_size(self) -> int | None:
        return self.core.group_size

    def check(self, terms: Terms, *, before: Sequence[Any] = ()) -> None:
        self.core.check(terms, before=self.parts[: self.place])
        for stage in self.parts[self.place + 1 :]:
            stage.check(terms)

    def roles(self, protocol: Mapping[str, Role], contributor: str, collector: str) -> Mapping[str, Role]:
        roles = self.core.roles(protocol, contributor, collector)
        orders = tuple[type[Message], ...]()
        for stage in self.parts[: self.place]:
            orders += stage.orders

        if not orders:
            return roles

        role = roles[collector]
        return {**roles, collector: replace(role, receives={**role.receives, **sent_by(OWNER, kinds=orders)})}

    def admit(self, parties: Sequence[str]) -> None:
        for stage in self.parts[: self.place + 1]:
            stage.admit(parties)

    def get_broadcast_settings(self, state: StageState) -> StageState:
        broadcast: dict[str, Tensor] = {}
        for index, stage in enumerate(self.parts):
            if index >= self.place or isinstance(stage, Adaptive):
                broadcast |= prefix_stage_state(index, stage.get_broadcast_settings(get_stage_state(state, index)))
        return broadcast

    async def contribute(self, me: Party, to: str, context: RoundContext, value: Any, state: StageState) -> StageState:
        self._check_quorum(me, context)
        context = self._with_cohort(me, me.name, context)
        new_state = dict[str, Tensor]()
        statistics = context.params.layout.size - context.params.layout.trained
        if any(map(is_mechanism, self.parts)):
            value = sanitize_update(value, context.scalars)

        for index, stage in enumerate(self.parts[: self.place]):
            stage_context = _make_context(me, context, index, self.core.count_honest(context))
            if isinstance(value, Bounded) and is_mechanism(stage):
                value = reclip_half(value, statistics)
            value, substate = stage.on_client(value, stage_context, get_stage_state(state, index))
            new_state |= prefix_stage_state(index, substate)

        if isinstance(value, Bounded) and self.is_secure:
            value = reclip_half(value, statistics)

        substate = await self.core.contribute(me, to, context, value, get_stage_state(state, self.place))
        return new_state | prefix_stage_state(self.place, substate)

    def _with_cohort(self, me: Party, contributor: str, context: RoundContext) -> RoundContext:
        """Return ``context`` with the cohort size that the plan sets for the role of ``contributor``."""
        if self.terms is None or not self.is_secure:
            return context
        role = next(role for role in me.roster.values() if contributor in role)
        return structs.replace(context, cohort=self.terms.target_contributions(role))

    def _check_quorum(self, me: Party, context: RoundContext) -> None:
        """Check that the server's quorum for secure aggregation is at least the plan's.

        Raises:
            MessageRefused: it is lower, so the server could sum this update with only those of colluding parties.
        """
        if self.terms is None or not self.is_secure:
            return

        min_quorum = self.terms.min_contributions(next(role for role in me.roster.values() if me.name in role))
        if context.quorum < min_quorum:
            raise MessageRefused(
                f"the server asks for a sum of {context.quorum} parties or more, and the plan for {min_quorum}"
            )

    async def collect(self, me: Party, request: CollectRequest, state: StageState) -> Collected[Any]:
        if request.occasion is not None and request.invited:
            request = replace(request, occasion=self._with_cohort(me, next(iter(request.invited)), request.occasion))

        sizes = self._list_sizes(request)
        adaptive = self.adaptive
        size = sizes[-1] + (adaptive is not None)
        request = replace(
            request,
            size=size,
            bound=self.bound_told(NOTHING if request.occasion is None else request.occasion.told),
            read=self._make_decoder(size, request),
            before=self.parts[: self.place],
            # The noise covers one party's contribution to the sum, but not the number of contributors.
            fixed=adds_aggregate_noise(self) and request.cohort > 0,
        )
        collected = await self.core.collect(me, request, get_stage_state(state, self.place))
        new_state = prefix_stage_state(self.place, collected.memory)

        value, restored = self._unproject(collected.value, sizes, request, state)
        new_state = new_state | restored
        occasion = request.occasion
        for index, stage in enumerate(self.parts[self.place + 1 :], self.place + 1):
            if occasion is None:
                raise ConfigError(f"{_quote_name(stage)} works on rounds, and this protocol has none")
            value, substate = stage.on_server(value, _make_context(me, occasion, index), get_stage_state(state, index))
            new_state |= prefix_stage_state(index, substate)

        if adaptive is not None and occasion is not None:
            value, mean = _split_scalar(value, request.statistics)
            new_state |= prefix_stage_state(
                adaptive, self.parts[adaptive].learn(mean, get_stage_state(occasion.told, adaptive))
            )

        if occasion is not None and occasion.still:  # DP noise was added to the running statistics too
            delta = (value.mean if isinstance(value, Noised) else value).delta
            delta[delta.size - request.statistics :] = 0

        return replace(collected, value=value, memory=new_state)

    def _list_sizes(self, request: CollectRequest) -> list[int]:
        """Return the length of a party's vector before any projection, and after each."""
        buffers = request.statistics
        lengths = [stage.length for stage in self.projections]
        return list(accumulate(lengths, lambda size, length: length(size - buffers) + buffers, initial=request.size))

    def _make_decoder(self, size: int, request: CollectRequest) -> Callable[[Mapping[str, Tensor], int], Tensor] | None:
        """Return a function that decodes a contribution of a given round, or None without a codec."""
        if self.codec is None:
            return None

        dtype = request.dtype or "float32"
        buffers = request.statistics
        layout = None if request.occasion is None else request.occasion.params.layout
        return lambda parts, round: self.decoded(parts, Expected(size, dtype, buffers, round, layout))

    def decoded(self, parts: Mapping[str, Tensor], expected: Expected) -> Tensor:
        """Decode an encoded contribution. This needs only the plan, so any receiver can do it.

        Raises:
            ValueError: the parts are not a valid encoding of the expected vector.
        """
        codec = self.codec
        assert codec is not None
        for stage in reversed(self.parts[: self.place]):
            if isinstance(stage, Packing):
                parts = stage.unpack(parts, _MAX_BYTES_PER_ELEMENT * (expected.size + _OVERHEAD_ELEMENTS))

        return codec.decode(parts, expected)

    def _unproject(
        self, value: Any, sizes: Sequence[int], request: CollectRequest, memory: StageState
    ) -> tuple[Any, dict[str, Tensor]]:
        """Invert the projections, and return the full-length aggregate with those stages' new state."""
        state: dict[str, Tensor] = {}
        if not self.projections:
            return value, state

        (round,) = set(request.invited.values())
        delta = value.delta
        untouched = request.statistics + (self.adaptive is not None)
        indices = [index for index, stage in enumerate(self.parts) if isinstance(stage, Projection)]
        for index, size in zip(reversed(indices), reversed(sizes[:-1]), strict=True):
            trained = delta.size - untouched
            projected = delta[:trained]
            size = size - request.statistics
            full, substate = self.parts[index].restore(projected, size, round, get_stage_state(memory, index))
            delta = np.concatenate([full, delta[trained:]])
            state |= prefix_stage_state(index, substate)

        return replace(value, delta=delta), state


def _split_scalar(value: Any, statistics: int) -> tuple[Any, float]:
    """Split an aggregate into the update and the scalar that an adaptive stage appended."""
    mean = value.mean if isinstance(value, Noised) else value
    index = mean.delta.size - statistics - 1
    update = replace(mean, delta=np.delete(mean.delta, index))
    return Noised(update) if isinstance(value, Noised) else update, float(mean.delta[index])


def _make_context(me: Party, context: RoundContext, index: int, honest: int = 1) -> StageContext:
    return StageContext(context, Draws(me, context.round, index), get_stage_state(context.told, index), honest)


def get_stage_state(state: StageState, number: int) -> StageState:
    """Extract one stage's entries from a pipeline's state; the inverse of :func:`prefix_stage_state`."""
    if not state:
        return NOTHING
    mark = f"{number}/"
    return {name.removeprefix(mark): value for name, value in state.items() if name.startswith(mark)}


def prefix_stage_state(number: int, state: StageState) -> dict[str, Tensor]:
    """Prefix the names in a stage's state with the stage's index."""
    return {f"{number}/{name}": value for name, value in state.items()}


def _concatenate(left: Any, right: Any) -> Any:
    parts = (*stages(left), *stages(right))
    if any(isinstance(part, Aggregation) for part in parts):
        return Pipeline(parts)
    return _ClientStages(parts)


def _quote_name(stage: Any) -> str:
    return f"'{type(stage).__name__}'"


def stages(pipeline: Any) -> list[Any]:
    """Return the single stages of a pipeline, in order; ``compose(stages(p)) == p``."""
    if isinstance(pipeline, Pipeline | _ClientStages):
        return list(pipeline.parts)
    return [pipeline]


def adds_aggregate_noise(aggregation: Aggregation[Any, Any]) -> bool:
    """Return whether a stage adds central or distributed DP noise, as opposed to local noise or none."""
    releases = [stage.guarantee() for stage in stages(aggregation) if is_mechanism(stage)]
    return any(not isinstance(release, LocalDPEvent) for release in releases)


def needs_secret_cohorts(terms: Terms, aggregation: Aggregation[Any, Any], population: int) -> bool:
    """Return whether the server must keep cohorts secret, because epsilon relies on amplification by sampling."""
    if aggregation.is_secure:  # the participants of secure aggregation know each other
        return False

    round_terms = structs.replace(terms, rounds=None)
    mechanisms = [stage for stage in stages(aggregation) if is_mechanism(stage)]
    events = [round_terms.event(stage.guarantee(), population) for stage in mechanisms]
    return any(isinstance(event, PoissonSampled | SampledWithoutReplacement) for event in events)
