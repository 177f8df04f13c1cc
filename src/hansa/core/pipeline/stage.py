"""The base classes of the stages that run before and after an aggregation."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar, overload

from hansa.core.capabilities import Requirements, StageFacts, UpdateHandling
from hansa.core.message import Message
from hansa.core.pipeline.context import (
    Expected,
    StageContext,
)
from hansa.core.protocol import (
    NOTHING,
    Aggregation,
    StageState,
)
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms
from hansa.core.update import Bounded, Encoded, Randomized, Update
from hansa.errors import ConfigError

# A stage maps an A to a B. C, D and E are the types along a composition of two stages.
C = TypeVar("C")
D = TypeVar("D")
E = TypeVar("E")
# A projection and a packing stage keep the kind of their input, which must be one of these.
V = TypeVar("V", Update, Bounded)
W = TypeVar("W", Update, Bounded, Randomized)


class Stage(ABC):
    """The base class of all stages.

    Attributes:
        called: the stage's name in messages; by default that of its class.
        ordering_hint: why the stage requires its input type; it ends the error for an ill-typed pipeline.
        effect: the description for ``hansa explain``, with settings as ``{placeholders}``.
        effect_on_sums: replaces ``effect``, if set, for exact sums under secure aggregation.
        is_idle_on_sums: whether it leaves those sums as they are.
        effect_on_fleet: replaces ``effect``, if set, in a fleet of devices.
        is_injected: whether the simulator inserted the stage into a plan's pipeline. The other stages then draw the same
            random values as without it.
    """

    called: ClassVar[str] = ""
    ordering_hint: ClassVar[str]
    effect: ClassVar[str] = ""
    effect_on_sums: ClassVar[str] = ""
    is_idle_on_sums: ClassVar[bool] = False
    effect_on_fleet: ClassVar[str] = ""
    is_injected: ClassVar[bool] = False

    # hansa.core.pipeline.composition provides these two for the operator |. It imports this module, so this one cannot import it.
    _concatenate: ClassVar[Callable[[Any, Any], Any]]
    _list_stages: ClassVar[Callable[[Any], list[Any]]]

    def requirements(self) -> Requirements:
        """Return what the stage needs of the learner, and what it does with the clients' weights and updates."""
        return Requirements(update_handling=UpdateHandling("unknown", reason="may alter the mean of the updates"))

    def facts(self) -> StageFacts:
        """Return what others need to know about the stage. A subclass amends ``super().facts()``."""
        return StageFacts(name=self.called)


class ClientStage[A, B](Stage):
    """A pure function of a party's value, applied before anything leaves the party.

    Attributes:
        orders: the message classes with which the aggregator's owner controls the stage.
    """

    orders: ClassVar[tuple[type[Message], ...]] = ()

    @property
    def is_stateful(self) -> bool:
        """Whether the stage carries state between rounds. It is committed only if the contribution was included."""
        return False

    def requirements(self) -> Requirements:
        # A client sees the stage's output, but cannot tell what the stage holds back for later rounds unless it declares that.
        if self.is_stateful:
            return Requirements(update_handling=UpdateHandling("unknown", reason="keeps state between rounds"))
        return Requirements()

    @property
    def reported_scalars(self) -> tuple[str, ...]:
        """The names of the scalars that the stage adds to an update, to tell the aggregator what it did.

        No noise covers them. The stage therefore adds one only if the round's context lists it, which a pipeline with DP
        never does.
        """
        return ()

    def note_reported_scalars(self, means: Mapping[str, float]) -> dict[str, str]:
        """Return a round's notes by topic, given the mean of each of the :attr:`reported_scalars` that arrived."""
        return {}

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
            return Stage._concatenate(self, right)
        return NotImplemented

    if not TYPE_CHECKING:  # hidden from type checkers, so that they reject this composition; at run time it raises

        def __ror__(self, left: Any) -> Any:
            if isinstance(left, Aggregation):
                raise _make_ordering_error(left, self)
            return NotImplemented


class Codec[A, B](ClientStage[A, B]):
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


class Adaptive[A, B](ClientStage[A, B]):
    """A client stage whose setting adapts to earlier rounds, such as adaptive clipping.

    Each party appends a scalar to its trainable elements, which is bounded, aggregated and noised along with them.
    The aggregator reads its mean after all other stages, and broadcasts the new setting in the next round.
    """

    @property
    def n_scalars(self) -> int:
        """The number of appended scalars, which is the same in every round. With several, override :meth:`conclude`."""
        return 1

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

    def conclude(self, means: Array, told: StageState) -> tuple[float, StageState]:
        """Return a factor on this round's aggregate, and the aggregator's next state, given each appended scalar's mean."""
        return 1.0, self.learn(float(means[0]), told)


class Projection(ClientStage[V, V]):
    """A client stage that reduces an update's dimension by a linear map, shared by all parties in a round.

    By linearity the projected updates can be summed, also under secure aggregation, and the aggregator reconstructs
    only the aggregate. Running statistics are not projected, and remain the trailing elements.

    Attributes:
        linear: whether reconstruction is linear too, so that suitably scaled noise may follow it.
    """

    linear: ClassVar[bool] = True

    def requirements(self) -> Requirements:
        if self.linear:
            return super().requirements()
        return Requirements(
            update_handling=UpdateHandling("unknown", reason="recovers only a part of the updates' mean")
        )

    @abstractmethod
    def length(self, size: int) -> int:
        """Return the projected length of ``size`` trainable elements."""

    @abstractmethod
    def restore(self, short: Array, size: int, round: int, state: StageState) -> tuple[Array, StageState]:
        """Reconstruct ``size`` trainable elements from a projected aggregate; also return the aggregator's next state."""


class ServerStage[A, B](Stage):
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
            raise _make_ordering_error(left, self)
        if not isinstance(left, Aggregation):
            return NotImplemented
        return Stage._concatenate(left, self)


def _make_ordering_error(left: Any, right: Stage) -> ConfigError:
    previous = Stage._list_stages(left)[-1]
    return ConfigError(f"{quote_name(right)} cannot follow {quote_name(previous)}: {right.ordering_hint}")


def quote_name(stage: Any) -> str:
    """Return a stage's name as errors quote it."""
    return f"'{type(stage).__name__}'"
