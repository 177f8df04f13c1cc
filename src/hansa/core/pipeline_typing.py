"""Run-time type checking of pipelines, for those that no static checker has seen, such as plan files.

:func:`compose` reads the same type arguments of each stage's class as a static checker, so the two always agree. It
starts from the type ``Update``, and for each stage matches the input type against the current type (:func:`_unify`),
and derives the next one from the output type (:func:`_substitute`). For example, a stage that maps ``U`` to ``Mean[U]``
binds the type variable ``U`` to ``Bounded`` after a clipping stage, and so gives ``Mean[Bounded]``. Separate checks cover
what types cannot express: the conditions for central DP noise, and the order of stages that change a vector's length.

The module also has the optional interfaces by which other code recognizes special stages, such as :class:`Verified`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from functools import lru_cache, reduce
from operator import or_
from types import UnionType
from typing import Any, Final, Protocol, TypeVar, Union, get_args, get_origin, runtime_checkable

from hansa.core.capabilities import get_stage_facts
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
        if isinstance(stage, Projection):
            size = stage.length(size)
        if isinstance(stage, Verified):
            stage.check_size(size, parties, seconds)


def list_accuracy_warnings(aggregation: Aggregation[Any, Any]) -> list[str]:
    """Return the warnings of each stage that expects poor accuracy after the stages before it."""
    parts = stages(aggregation)
    warnings: list[str] = []
    for index, part in enumerate(parts):
        warn_after = get_stage_facts(part).warn_after
        if warn_after is not None:
            warnings += warn_after(parts[:index])
    return warnings


def compose(parts: Sequence[Any], names: Sequence[str] = ()) -> Aggregation[Any, Any]:
    """Join ``parts`` into a pipeline, checking that each stage accepts the output of the previous one.

    Args:
        parts: the stages, in order.
        names: the stages' names in errors; by default their class names.

    Raises:
        ConfigError: two stages are incompatible; the message names the stage, the input that it needs, and why.
    """
    names = list(names) or [type(part).__name__.lower() for part in parts]

    # Follow the type of the value from the learner's update through each stage.
    value_type: Any = Update
    producer = "the learner"
    aggregation: Aggregation[Any, Any] | None = None
    for part, name in zip(parts, names, strict=True):
        input_type, output_type = _get_stage_types(part.__class__)
        bindings: dict[Any, Any] = {}
        if not _unify(input_type, value_type, bindings):
            _check_accepts_noise(parts, names, part, value_type)
            hint = _suggest_generic_base(type(part), value_type) or part.ordering_hint
            raise ConfigError(
                f"'{name}' cannot follow {producer}: it takes {_describe(input_type)}, but {producer} gives"
                f" {_describe(value_type)}; {hint}"
            )
        if aggregation is not None and isinstance(part, Mechanism):
            _check_central_noise(name, aggregation, producer)

        if isinstance(part, Aggregation):
            aggregation = part
        value_type = _substitute(output_type, bindings)
        producer = f"'{name}'"

    _check_lengths(parts, names)
    if aggregation is None:
        raise ConfigError("no stage aggregates the parties' updates; end with 'mean' or another aggregation")
    return reduce(or_, parts)


def _check_accepts_noise(parts: Sequence[Any], names: Sequence[str], misfit: Any, input_type: Any) -> None:
    """If the stage ``misfit`` rejects its input because the aggregation rejects noise, raise that as the cause.

    Raises:
        ConfigError: the aggregation takes neither distributed nor central noise.
    """
    is_central_noise = isinstance(misfit, Mechanism) and isinstance(misfit, ServerStage)
    if not is_central_noise and input_type is not Discretized:
        return

    for part, name in zip(parts, names, strict=True):
        reason = get_stage_facts(part).rejects_noise
        if reason:
            raise ConfigError(
                f"'{name}' does not support client-level DP: {reason}; use 'secure_sum' in its place, or keep it"
                " and protect each example by DP-SGD, with unit = 'example' in the budget"
            )


def _check_central_noise(name: str, aggregation: Aggregation[Any, Any], producer: str) -> None:
    """Check that the mechanism ``name`` protects the parties if it adds its noise after ``aggregation``.

    Raises:
        ConfigError: it does not.
    """
    if not aggregation.uniform:
        raise ConfigError(
            f"'{name}' cannot follow an aggregation in which parties count by their examples or by weights: the"
            " sensitivity is unbounded; write weights = 'uniform'"
        )
    if isinstance(aggregation, Verified):
        raise ConfigError(
            f"'{name}' cannot follow {producer}, whose sum all parties see before the noise is added; write"
            " 'secure_sum', or use DP-SGD in the learner"
        )


def _check_lengths(parts: Sequence[Any], names: Sequence[str]) -> None:
    """Check the ordering constraints of stages that change the vector's length, which types do not express.

    Raises:
        ConfigError: the message names the stage and the remedy.
    """
    changes_length = any(isinstance(part, Projection | Adaptive) for part in parts)

    # The names of the latest such stages so far; empty if there is none.
    adaptive = ""
    nonlinear_projection = ""
    for part, name in zip(parts, names, strict=True):
        is_central_noise = isinstance(part, Mechanism) and isinstance(part, ServerStage)
        if is_central_noise and nonlinear_projection:
            raise ConfigError(
                f"'{name}' cannot follow '{nonlinear_projection}', whose largest elements one party may decide, so the"
                " sensitivity is unbounded; use distributed noise, such as 'skellam'"
            )
        if isinstance(part, Codec) and part.shaped and changes_length:
            raise ConfigError(
                f"'{name}' cannot follow a stage that changes the length of updates: {part.ordering_hint}"
            )
        if isinstance(part, Projection) and adaptive:
            raise ConfigError(f"'{name}' cannot follow '{adaptive}', which appends a number to updates; write it first")

        if isinstance(part, Adaptive):
            adaptive = name
        if isinstance(part, Projection) and not part.linear:
            nonlinear_projection = name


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
def _get_stage_types(kind: Any) -> tuple[Any, Any]:
    """Return the input and output types of a stage class, from the type arguments of its generic base."""
    # ``__orig_bases__`` lists the bases with their type arguments, as they were written in the class statement.
    for base in getattr(kind, "__orig_bases__", kind.__bases__):
        base_class = get_origin(base) or base
        is_stage = isinstance(base_class, type) and issubclass(base_class, _STAGE_BASES)
        if not is_stage:
            continue

        arguments = get_args(base)
        if base_class in _STAGE_BASES:
            return arguments

        # An intermediate class, such as Projection[V], has the types in terms of its own type variables.
        variables = getattr(base_class, "__parameters__", ())
        bindings = dict(zip(variables, arguments, strict=bool(arguments)))
        input_type, output_type = _get_stage_types(base_class)
        return _substitute(input_type, bindings), _substitute(output_type, bindings)

    raise ConfigError(f"{kind.__name__} is no stage: build it on ClientStage, Aggregation or ServerStage")


def _suggest_generic_base(kind: type, value_type: Any) -> str:
    """Return the remedy if only a type argument, as in ``Rule[Update]``, makes an aggregation reject ``value_type``."""
    for base in getattr(kind, "__orig_bases__", ()):
        if get_args(base) != (Update,):
            continue

        base_class: Any = get_origin(base)
        if not issubclass(base_class, Aggregation):
            continue

        input_type, _ = _get_stage_types(base_class)
        if _unify(input_type, value_type, {}):
            return f"to accept that too, derive {kind.__name__} from {base_class.__name__}, without the type argument"

    return ""


def _unify(expected: Any, actual: Any, bindings: dict[Any, Any]) -> bool:
    """Return whether the type ``actual`` matches ``expected``, and record the values of type variables in ``bindings``."""
    if expected is Any or actual is Any or expected == actual:
        return True
    if get_origin(expected) in _UNIONS:
        return actual in get_args(expected)

    if isinstance(expected, TypeVar):
        bindings[expected] = actual
        return not expected.__constraints__ or actual in expected.__constraints__

    # Generic types, such as Mean[U] and Mean[Bounded], match if their classes and their arguments do.
    generic_class = get_origin(expected)
    if generic_class is None or generic_class is not get_origin(actual):
        return False
    pairs = zip(get_args(expected), get_args(actual), strict=False)
    return all(_unify(expected_argument, argument, bindings) for expected_argument, argument in pairs)


def _substitute(generic: Any, bindings: Mapping[Any, Any]) -> Any:
    """Substitute ``bindings`` for the type variables in a type."""
    if isinstance(generic, TypeVar):
        return bindings.get(generic, generic)

    variables = getattr(generic, "__parameters__", ())
    if not variables:
        return generic
    arguments = tuple(bindings.get(variable, variable) for variable in variables)
    return generic[arguments]


def _describe(value_type: Any) -> str:
    """Describe the values of a type for an error."""
    if isinstance(value_type, TypeVar):
        alternatives = value_type.__constraints__
    elif get_origin(value_type) in _UNIONS:
        alternatives = get_args(value_type)
    else:
        alternatives = ()

    if len(alternatives) >= _SUMMARIZE_FROM:
        return "one party's update"
    if alternatives:
        return " or ".join(map(_describe, alternatives))

    class_name = getattr(value_type, "__name__", value_type)
    return _DESCRIPTIONS.get(value_type, f"a {class_name}")


@runtime_checkable
class SupportsMomentum(Protocol):
    """A client stage that sends an exponential moving average of the party's updates.

    The server cannot verify a party's momentum, so a simulated Byzantine party forges the output of this stage, not its input.
    """

    def apply_momentum(self, previous: Array | None, delta: Array) -> Array:
        """Return the moving average after ``delta``; ``previous`` is None in a party's first round."""
        ...
