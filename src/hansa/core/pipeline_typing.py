"""Run-time type checking of pipelines, for those that no static checker has seen, such as plan files.

:func:`compose` reads the same type arguments of each stage's class as a static checker, so the two always agree.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from functools import lru_cache, reduce
from operator import or_
from types import UnionType
from typing import Any, Final, Protocol, TypeVar, Union, get_args, get_origin, runtime_checkable

from hansa.core.pipeline import Adaptive, ClientStage, Codec, Projection, ServerStage, stages
from hansa.core.privacy.events import Mechanism
from hansa.core.protocol import Aggregation
from hansa.core.tensor import Array
from hansa.core.update import Bounded, Discretized, Encoded, Mean, Mixed, Noised, Randomized, Update
from hansa.errors import ConfigError


class Verified(ABC):
    """An aggregation whose contributors prove their norm bound, and see the sum in order to verify it."""

    @abstractmethod
    def check_size(self, size: int, parties: int, seconds: float) -> None:
        """Check that the proofs for vectors of this size fit in a round.

        Args:
            size: the length of a party's vector, as sent.
            parties: the number of contributions.
            seconds: the round timeout.

        Raises:
            ConfigError: proving would take too long; the message estimates the time.
        """


def is_verified(aggregation: Aggregation[Any, Any]) -> bool:
    """Return whether the aggregation is :class:`Verified`, so that all contributors see the sum."""
    return any(isinstance(stage, Verified) for stage in stages(aggregation))


def check_size(aggregation: Aggregation[Any, Any], size: int, parties: int, seconds: float) -> None:
    """Check before a run that updates are small enough to prove; see :meth:`Verified.check_size`.

    Raises:
        ConfigError: proving would take too long.
    """
    for stage in stages(aggregation):
        size = stage.length(size) if isinstance(stage, Projection) else size
        if isinstance(stage, Verified):
            stage.check_size(size, parties, seconds)


def list_accuracy_warnings(aggregation: Aggregation[Any, Any]) -> list[str]:
    """Return the warnings of each stage whose optional ``warn_after(before)`` expects poor accuracy after those stages."""
    parts = stages(aggregation)
    return [
        text
        for index, part in enumerate(parts)
        if hasattr(part, "warn_after")
        for text in part.warn_after(parts[:index])
    ]


def compose(parts: Sequence[Any], names: Sequence[str] = ()) -> Aggregation[Any, Any]:
    """Join ``parts`` into a pipeline, checking that each stage accepts the output of the previous one.

    Args:
        parts: the stages, in order.
        names: the stages' names in errors; by default their class names.

    Raises:
        ConfigError: two stages are incompatible; the message names the stage, the input that it needs, and why.
    """
    names = list(names) or [type(part).__name__.lower() for part in parts]
    value: Any = Update
    producer = "the learner"
    aggregation: Aggregation[Any, Any] | None = None
    for part, name in zip(parts, names, strict=True):
        input_type, output_type = _signature(part.__class__)
        bindings: dict[Any, Any] = {}
        if not _fits(input_type, value, bindings):
            raise ConfigError(
                f"'{name}' cannot follow {producer}: it takes {_describe(input_type)}, but {producer} gives {_describe(value)}; {part.ordering_hint}"
            )
        if isinstance(part, Mechanism) and aggregation is not None and not aggregation.uniform:
            raise ConfigError(
                f"'{name}' cannot follow an aggregation in which parties count by their examples or by weights: the"
                " sensitivity is unbounded; write weights = 'uniform'"
            )
        if isinstance(part, Mechanism) and isinstance(aggregation, Verified):
            raise ConfigError(
                f"'{name}' cannot follow {producer}, whose sum all parties see before the noise is added; write"
                " 'secure_sum', or use DP-SGD in the learner"
            )

        aggregation = part if isinstance(part, Aggregation) else aggregation
        value = _filled(output_type, bindings)
        producer = f"'{name}'"

    _check_lengths(parts, names)
    if not any(isinstance(part, Aggregation) for part in parts):
        raise ConfigError("no stage aggregates the parties' updates; end with 'mean' or another aggregation")
    return reduce(or_, parts)


def _check_lengths(parts: Sequence[Any], names: Sequence[str]) -> None:
    """Check the ordering constraints of stages that change the vector's length, which types do not express.

    Raises:
        ConfigError: the message names the stage and the remedy.
    """
    adaptive = nonlinear = ""
    for part, name in zip(parts, names, strict=True):
        if nonlinear and isinstance(part, Mechanism) and isinstance(part, ServerStage):
            raise ConfigError(
                f"'{name}' cannot follow '{nonlinear}', whose largest elements one party may decide, so the sensitivity is"
                " unbounded; use distributed noise, such as 'skellam'"
            )
        if isinstance(part, Codec) and part.shaped and any(isinstance(other, Projection | Adaptive) for other in parts):
            raise ConfigError(
                f"'{name}' cannot follow a stage that changes the length of updates: {part.ordering_hint}"
            )
        if isinstance(part, Projection) and adaptive:
            raise ConfigError(f"'{name}' cannot follow '{adaptive}', which appends a number to updates; write it first")

        adaptive = name if isinstance(part, Adaptive) else adaptive
        nonlinear = name if isinstance(part, Projection) and not part.linear else nonlinear


_STAGE_BASES: Final = (ClientStage, Aggregation, ServerStage)
_UNIONS: Final = (UnionType, Union)
_SUMMARIZE_FROM: Final = 4
"""From this many alternatives, an error summarizes a union type instead of listing it."""
_DESCRIPTIONS: Final[Mapping[Any, str]] = {
    Update: "one party's update",
    Bounded: "one party's update with a bounded norm",
    **dict.fromkeys(
        (Encoded[Update], Encoded[Bounded], Encoded[Randomized]), "an encoded update that cannot be summed"
    ),
    Randomized: "one party's update with local DP noise",
    Mixed: "one party's update that the aggregator mixes with others",
    Discretized: "one party's update with its share of the noise",
    Noised: "an aggregate with DP noise",
    Encoded: "an encoded update",
    Mean[Update]: "a mean with no bound on any party's contribution",
    Mean[Bounded]: "a mean of updates with bounded norms",
    Mean[Encoded[Update]]: "a mean of encoded updates, with no bound on any party's contribution",
    Mean[Encoded[Bounded]]: "a mean of encoded updates with bounded norms",
    Mean[Encoded[Randomized]]: "a mean of encoded updates with local DP noise",
    Mean[Randomized]: "a mean of updates with local DP noise",
    Mean[Discretized]: "a mean with distributed DP noise",
}


@lru_cache(maxsize=1024)
def _signature(kind: Any) -> tuple[Any, Any]:
    """Return the input and output types of a stage class, from the type arguments of its generic base."""
    for base in getattr(kind, "__orig_bases__", kind.__bases__):
        origin = get_origin(base) or base
        if not (isinstance(origin, type) and issubclass(origin, _STAGE_BASES)):
            continue

        arguments = get_args(base)
        if origin in _STAGE_BASES:
            return arguments

        bindings = dict(zip(getattr(origin, "__parameters__", ()), arguments, strict=bool(arguments)))
        input_type, output_type = _signature(origin)
        return _filled(input_type, bindings), _filled(output_type, bindings)
    raise ConfigError(f"{kind.__name__} is no stage: build it on ClientStage, Aggregation or ServerStage")


def _fits(takes: Any, value: Any, bindings: dict[Any, Any]) -> bool:
    """Return whether the type ``value`` unifies with ``takes``, recording type variables in ``bindings``."""
    if takes is Any or value is Any or takes == value:
        return True
    if get_origin(takes) in _UNIONS:
        return value in get_args(takes)

    if isinstance(takes, TypeVar):
        bindings[takes] = value
        return not takes.__constraints__ or value in takes.__constraints__

    pairs = zip(get_args(takes), get_args(value), strict=False)
    same_origin = get_origin(takes) is not None and get_origin(takes) is get_origin(value)
    return same_origin and all(_fits(expected, actual, bindings) for expected, actual in pairs)


def _filled(generic: Any, bindings: Mapping[Any, Any]) -> Any:
    """Substitute ``bindings`` for the type variables in a type."""
    if isinstance(generic, TypeVar):
        return bindings.get(generic, generic)

    parameters = getattr(generic, "__parameters__", ())
    if parameters:
        return generic[tuple(bindings.get(variable, variable) for variable in parameters)]
    return generic


def _describe(value: Any) -> str:
    if isinstance(value, TypeVar):
        alternatives = value.__constraints__
    elif get_origin(value) in _UNIONS:
        alternatives = get_args(value)
    else:
        alternatives = ()

    if alternatives:
        if len(alternatives) < _SUMMARIZE_FROM:
            return " or ".join(map(_describe, alternatives))
        return "one party's update"

    return _DESCRIPTIONS.get(value, f"a {getattr(value, '__name__', value)}")


@runtime_checkable
class SupportsMomentum(Protocol):
    """A client stage that sends an exponential moving average of the party's updates.

    The server cannot verify a party's momentum, so a simulated Byzantine party forges the output of this stage, not its input.
    """

    def apply_momentum(self, previous: Array | None, delta: Array) -> Array:
        """Return the moving average after ``delta``; ``previous`` is None in a party's first round."""
        ...
