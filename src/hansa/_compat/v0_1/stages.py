"""Stages and aggregations as 0.1.0 declared and called them: without a round context or state, and typed by ``flow``.

Each adapted method accepts both call forms and tells them apart by ``state``, which 0.1.0 did not have. The adaptation
goes in both directions:

- A user's *former stage*, which has the methods of 0.1.0, runs in today's pipelines (:func:`_adapt_subclass`).
- Today's ``clip`` and ``mean`` run inside a user's stage or protocol, which calls them as in 0.1.0
  (:func:`_accept_former_call`).

The ``adapt_*`` functions at the end install both on today's classes.

A stage's ``flow`` maps each :data:`Form` of value that it accepts to the form that it returns. 0.1.0 checked the order
of a pipeline's stages by it, where today their type arguments are used.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache, reduce, wraps
from importlib import import_module
from operator import or_
from types import ModuleType
from typing import Any, Final, Literal, get_args

from hansa._compat.importer import warn_deprecated
from hansa._compat.v0_1.renames import Computed, Function, declare_former, on_subclass, resolve
from hansa.errors import ConfigError

Form = Literal["update", "bounded", "noised update", "encoded", "mean", "bounded mean", "bounded sum", "noised"]

FORMS: Final[Mapping[Form, str]] = {
    "update": "one party's update",
    "bounded": "one party's update with a bounded norm",
    "noised update": "one party's update with noise on it",
    "encoded": "one party's compressed update",
    "mean": "an aggregate with no bound on any party's part",
    "bounded mean": "a mean of updates with bounded norms",
    "bounded sum": "a sum of updates with bounded norms that nobody saw singly",
    "noised": "an aggregate with noise on it",
}
"""The description of each form that a value can have in a pipeline."""

_PARAMETERS: Final = {
    "on_client": (("value", "rng"), ("value", "context", "state")),
    "on_server": (("value", "rng"), ("value", "context", "state")),
    "contribute": (("me", "to", "round", "value"), ("me", "to", "context", "value", "state")),
    "collect": (("me", "gathering"), ("me", "request", "state")),
}
"""The former and the current parameters of each method."""
_KEYWORDS: Final = {"gathering": "request", "memory": "state", "occasion": "context", "turn": "context"}
"""The current name of each parameter of 0.2.0."""
_MISSING: Final = object()
_BUILT_IN: Final = ("Clip", "WeightedMean")
"""The stages of 0.1.0. They keep no state and need nothing of the round but its number."""


def _signature(names: Sequence[str]) -> inspect.Signature:
    """Return the signature of a method with these parameters after ``self``."""
    kind = inspect.Parameter.POSITIONAL_OR_KEYWORD
    return inspect.Signature([inspect.Parameter(name, kind) for name in ("self", *names)])


def _is_former(stage: object) -> bool:
    """Return whether :func:`_adapt_subclass` found a method of 0.1.0 in the stage's class."""
    return getattr(type(stage), "_has_former_methods", False)


def _is_stateless(stage: object) -> bool:
    """Return whether a stage can run without a round context and state: a former stage, ``clip`` or ``mean``."""
    return _is_former(stage) or (type(stage).__module__.startswith("hansa.") and type(stage).__name__ in _BUILT_IN)


# Subclasses written for 0.1.0


def _adapt_subclass(kind: Any, calls: Mapping[str, Function]) -> bool:
    """Make a user's methods that have their former signature accept the current one too; return whether there were any.

    Args:
        kind: the user's class.
        calls: for each method's name, the function that translates a current call into a call of the former method.
    """
    adapted = False
    for name, call in calls.items():
        method = inspect.getattr_static(kind, name)
        former, current = _PARAMETERS[name]
        if inspect.isfunction(method) and _takes(method, len(former)) and not _takes(method, len(current)):
            warn_deprecated(f"{kind.__name__}.{name}({', '.join(former)})", f"{name}({', '.join(current)})")
            setattr(kind, name, _in_both_forms(method, current, call))
            kind._has_former_methods = True
            adapted = True

    return adapted


def _takes(method: Function, count: int) -> bool:
    """Return whether a method can be called with ``count`` positional arguments after ``self``."""
    try:
        inspect.signature(method).bind(*range(count + 1))
    except TypeError:
        return False
    return True


def _in_both_forms(method: Function, current: Sequence[str], call: Function) -> Function:
    """Wrap a former method so that a call with the ``current`` parameters goes through the translator ``call``."""

    @wraps(method)
    def dispatch(self: object, *args: Any, **kwargs: Any) -> Any:
        is_current_call = len(args) == len(current) or "memory" in kwargs or "state" in kwargs
        if is_current_call:
            return call(method, self, *args, **{_KEYWORDS.get(name, name): value for name, value in kwargs.items()})
        return method(self, *args, **kwargs)

    vars(dispatch)["__signature__"] = _signature(current)
    return dispatch


def _transform(method: Function, stage: object, value: Any, context: Any, state: Any) -> tuple[Any, Any]:
    """Translate a current call of ``on_client`` or ``on_server``. The state passes through unchanged."""
    # In 0.1.0 all stages of a party shared one key per round; keeping it keeps the results bit for bit.
    return method(stage, value, context.draws.party.rng("stage", context.draws.round)), state


async def _contribute(method: Function, stage: object, me: Any, to: str, context: Any, value: Any, state: Any) -> Any:
    """Translate a current call of ``contribute``. The state passes through unchanged."""
    await method(stage, me, to, context.round, value)
    return state


def _collect(method: Function, stage: object, me: Any, request: Any, state: Any) -> Any:
    """Translate a current call of ``collect``."""
    return method(stage, me, request)


def _adapt_client_stage(kind: Any) -> None:
    """Adapt a user's client stage, and derive its ``bound_after()`` from the ``bound`` attribute of 0.1.0."""
    if not _adapt_subclass(kind, {"on_client": _transform}):
        return

    # The inherited `bound` is computed from `bound_after`, so the two would call each other without this default.
    if isinstance(inspect.getattr_static(kind, "bound"), Computed):
        kind.bound = None
    if kind.bound_after.__module__.startswith("hansa."):
        kind.bound_after = lambda self, _: self.bound


# Callers written for 0.1.0


def _accept_former_call(kind: Any, name: str, former_call: Function) -> None:
    """Make a built-in method pass calls without ``state`` to ``former_call``."""
    method = getattr(kind, name)
    former, current = _PARAMETERS[name]

    def call_former(*arguments: Any) -> Any:
        if any(argument is _MISSING for argument in arguments):
            raise TypeError(f"{name}() needs the arguments {', '.join(current)}")
        warn_deprecated(f"{name}({', '.join(former)})", f"{name}({', '.join(current)})")
        return former_call(*arguments)

    dispatch = wraps(method)(_dispatcher(name, method, call_former))
    *required, state_parameter = inspect.signature(method).parameters.values()
    vars(dispatch)["__signature__"] = inspect.Signature([*required, state_parameter.replace(default=None)])
    declare_former(dispatch, _signature(former))
    setattr(kind, name, dispatch)


def _dispatcher(name: str, method: Function, call_former: Function) -> Function:
    """Return a replacement for the method ``name`` that calls ``method`` if it gets a state, and else ``call_former``.

    The keyword-only parameters are earlier releases' names for the positional ones. In a former call, the position
    of ``context`` holds the random key or the round number.
    """
    # `transform` and `contribute` run once per client and round. With explicit parameters CPython inlines both calls;
    # *args would not allow that. They take the keywords of every release themselves, which saves the call of the
    # wrapper that hansa.core.renames adds.
    unwrapped: Function = vars(method)["__wrapped__"]

    def transform(
        self: Any,
        value: Any,
        context: Any = _MISSING,
        state: Any = _MISSING,
        *,
        turn: Any = _MISSING,
        memory: Any = _MISSING,
        rng: Any = _MISSING,
    ) -> Any:
        context = context if turn is _MISSING else turn
        state = state if memory is _MISSING else memory
        if state is not _MISSING:
            return unwrapped(self, value, context, state)
        return call_former(self, value, context if rng is _MISSING else rng)

    def contribute(
        self: Any,
        me: Any,
        to: str,
        context: Any = _MISSING,
        value: Any = _MISSING,
        state: Any = _MISSING,
        *,
        occasion: Any = _MISSING,
        memory: Any = _MISSING,
        round: Any = _MISSING,
    ) -> Any:
        context = context if occasion is _MISSING else occasion
        state = state if memory is _MISSING else memory
        if state is not _MISSING:
            return unwrapped(self, me, to, context, value, state)
        return call_former(self, me, to, context if round is _MISSING else round, value)

    def collect(
        self: Any,
        me: Any,
        request: Any = _MISSING,
        state: Any = _MISSING,
        *,
        gathering: Any = _MISSING,
        memory: Any = _MISSING,
    ) -> Any:
        request = request if gathering is _MISSING else gathering
        state = state if memory is _MISSING else memory
        if state is not _MISSING:
            return method(self, me, request, state)
        return call_former(self, me, request)

    by_name: dict[str, Function] = {"contribute": contribute, "collect": collect}
    return by_name.get(name, transform)


@cache
def _no_model() -> Any:
    return resolve("hansa.core.params:Params").of({})


def _round_context(round: int) -> Any:
    """Return a placeholder context for a former call. It has the round's number, but no model."""
    return resolve("hansa.core.protocol:RoundContext")(round, b"", _no_model(), 0.0)


def _require_stateless(pipeline: object) -> list[Any]:
    """Return the stages of a pipeline, if all can run without a round context and state."""
    parts: list[Any] = resolve("hansa.core.pipeline:stages")(pipeline)
    for part in parts:
        if not _is_stateless(part):
            raise ConfigError(
                f"'{type(part).__name__}' needs the round's context and its own state, which a call in the form of"
                " 0.1.0 lacks; pass the RoundContext and the state, or use clip and mean"
            )

    return parts


def _call_on_client(stage: Any, value: Any, rng: Any) -> Any:
    """Serve the former call ``on_client(value, rng)`` on one stage, or on several that were joined by ``|``."""
    context = resolve("hansa.core.pipeline:StageContext")(_round_context(0), None)
    for part in _require_stateless(stage):
        if _is_former(part):
            value = part.on_client(value, rng)
        else:
            value, _ = part.on_client(value, context, {})
    return value


async def _call_contribute(aggregation: Any, me: Any, to: str, round: int, value: Any) -> None:
    _require_stateless(aggregation)
    await aggregation.contribute(me, to, _round_context(round), value, {})


def _call_collect(aggregation: Any, me: Any, gathering: Any) -> Any:
    _require_stateless(aggregation)
    return aggregation.collect(me, gathering, {})


def _call_abstract(stage: object, *arguments: object) -> None:
    raise NotImplementedError(f"{type(stage).__name__} calls an abstract method of its base class")


def _accept_former_aggregation_calls(kind: Any) -> None:
    _accept_former_call(kind, "contribute", _call_contribute)
    _accept_former_call(kind, "collect", _call_collect)


# Patches


def adapt_aggregation(aggregation: Any) -> None:
    """Adapt the abstract ``Aggregation``."""
    for name in ("contribute", "collect"):
        _accept_former_call(aggregation, name, _call_abstract)
    on_subclass(aggregation, lambda kind: _adapt_subclass(kind, {"contribute": _contribute, "collect": _collect}))


def adapt_clip(module: ModuleType) -> None:
    """Adapt ``Clip``."""
    _accept_former_call(module.Clip, "on_client", _call_on_client)


def adapt_mean(module: ModuleType) -> None:
    """Adapt ``WeightedMean``."""
    _accept_former_aggregation_calls(module.WeightedMean)


def adapt_pipeline(module: ModuleType) -> None:
    """Adapt the abstract stages and the results of ``|``."""
    advice = "the type arguments of the stage's base class"
    Computed(module.Stage, "flow", _flow_of, advice, on_class=True)
    Computed(module.ClientStage, "bound", lambda stage: stage.bound_after(None), "bound_after(before)")
    _accept_former_call(module.ClientStage, "on_client", _call_abstract)
    _accept_former_call(module.ServerStage, "on_server", _call_abstract)
    _accept_former_call(resolve("hansa.core.pipeline.composition:_ClientStages"), "on_client", _call_on_client)
    on_subclass(module.ClientStage, _adapt_client_stage)
    on_subclass(module.ServerStage, lambda kind: _adapt_subclass(kind, {"on_server": _transform}))
    _allow_asynchronous_server_stages(module.Pipeline)
    _accept_former_aggregation_calls(module.Pipeline)


def _allow_asynchronous_server_stages(pipeline: Any) -> None:
    """Run former server stages where contributions belong to several rounds, as in FedBuff; they get the latest round's key."""
    current_collect = pipeline.collect
    current_simultaneous = pipeline.needs_synchronous_rounds.fget

    def has_only_former_server_stages(self: Any) -> bool:
        return _is_former(self.parts[-1]) and all(map(_is_stateless, self.parts))

    @wraps(current_collect)
    def collect(self: Any, me: Any, gathering: Any, memory: Any) -> Any:
        if gathering.occasion is None and has_only_former_server_stages(self):
            gathering = replace(gathering, occasion=_round_context(max(gathering.invited.values(), default=0)))
        return current_collect(self, me, gathering, memory)

    pipeline.collect = collect
    pipeline.simultaneous = pipeline.needs_synchronous_rounds = property(
        lambda self: current_simultaneous(self) and not has_only_former_server_stages(self),
        doc=pipeline.needs_synchronous_rounds.__doc__,
    )


def _flow_of(kind: type) -> dict[str, str]:
    """Return the ``flow`` that the type arguments of a stage's class imply."""
    typing = import_module("hansa.core.pipeline_typing")
    update = import_module("hansa.core.update")
    forms = {
        update.Update: "update",
        update.Bounded: "bounded",
        update.Randomized: "noised update",
        update.Mean[update.Update]: "mean",
        update.Mean[update.Bounded]: "bounded mean",
        update.Mean[update.Randomized]: "noised",
        update.Noised: "noised",
    }

    try:
        input_type, output_type = typing._get_stage_types(kind)
    except (ConfigError, ValueError):
        raise AttributeError("flow") from None

    # The stage accepts each form whose type matches its input type. The match binds the type variables of its output.
    flow = {}
    for value_type, form in forms.items():
        variables: dict[Any, Any] = {}
        if typing._unify(input_type, value_type, variables):
            result = typing._substitute(output_type, variables)
            if result in forms:
                flow[form] = forms[result]

    return flow


def adapt_compose(module: ModuleType) -> None:
    """Check pipelines of former stages by ``flow``, since 0.1.0 did not read their type arguments."""
    current = module.compose

    @wraps(current)
    def compose(parts: Sequence[Any], names: Sequence[str] = ()) -> Any:
        former = [part for part in parts if _is_former(part)]
        if former and all(map(_is_stateless, parts)):
            _check_flow(parts, names or [type(part).__name__.lower() for part in parts])
            if not any(isinstance(part, module.Aggregation) for part in parts):
                raise ConfigError("no stage aggregates the parties' updates; end with 'mean' or another aggregation")
            return reduce(or_, parts)

        # Later stages have checks that protect privacy guarantees, and those need types.
        for part in former:
            if not _has_type_arguments(type(part)):
                raise ConfigError(
                    f"{type(part).__name__} needs type arguments beside stages that 0.1.0 did not have; write, for"
                    " example, ClientStage[Update, Update]"
                )

        return current(parts, names)

    vars(module)["compose"] = compose


def _has_type_arguments(kind: type) -> bool:
    """Return whether the user's class, or one of the user's base classes, subscripts a generic base."""
    user_classes = (parent for parent in kind.__mro__ if not parent.__module__.startswith("hansa."))
    return any(get_args(base) for parent in user_classes for base in vars(parent).get("__orig_bases__", ()))


def _check_flow(parts: Sequence[Any], names: Sequence[str]) -> None:
    """Follow an update through the stages, and raise ``ConfigError`` at the first that does not accept its form."""
    form: Form = "update"
    predecessor = "the learner"
    for part, name in zip(parts, names, strict=True):
        declared = inspect.getattr_static(part, "flow", None)
        flow = _flow_of(type(part)) if declared is None or isinstance(declared, Computed) else part.flow
        if form not in flow:
            takes = " or ".join(FORMS[accepted] for accepted in flow)  # type: ignore[index]
            raise ConfigError(
                f"'{name}' cannot follow {predecessor}: it takes {takes}, but {predecessor} gives {FORMS[form]}; {part.ordering_hint}"
            )

        form = flow[form]  # type: ignore[assignment]
        predecessor = f"'{name}'"
