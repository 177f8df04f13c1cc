"""Stages and aggregations as 0.1.0 declared and called them: without a round context or state, and typed by ``flow``.

Each adapted method accepts both call forms and tells them apart by ``state``, which 0.1.0 did not have. The adaptation
goes in both directions:

- A user's *former stage*, which has the methods of 0.1.0, runs in today's pipelines (:func:`_adapt_subclass`).
- Today's ``clip`` and ``mean`` run inside a user's stage or protocol, which calls them as in 0.1.0
  (:func:`_accept_former_call`).

The ``adapt_*`` functions at the end install both on today's classes. How 0.1.0 checked the order of a pipeline's
stages is in :mod:`hansa._compat.v0_1.stage_flow`.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache, reduce, wraps
from operator import or_
from types import ModuleType
from typing import Any, Final, NamedTuple, get_args

from hansa._compat.importer import warn_deprecated
from hansa._compat.v0_1.renames import Computed, Function, declare_former, on_subclass, resolve
from hansa._compat.v0_1.stage_flow import check_flow, derive_flow
from hansa.core.introspection import get_signature
from hansa.errors import ConfigError


class _Parameters(NamedTuple):
    """The parameters of a method after ``self``, in 0.1.0 and today."""

    former: tuple[str, ...]
    current: tuple[str, ...]


_PARAMETERS: Final = {
    "on_client": _Parameters(former=("value", "rng"), current=("value", "context", "state")),
    "on_server": _Parameters(former=("value", "rng"), current=("value", "context", "state")),
    "contribute": _Parameters(former=("me", "to", "round", "value"), current=("me", "to", "context", "value", "state")),
    "collect": _Parameters(former=("me", "gathering"), current=("me", "request", "state")),
}
"""The parameters of each adapted method."""
_KEYWORDS: Final = {"gathering": "request", "memory": "state", "occasion": "context", "turn": "context"}
"""The current name of each parameter of 0.2.0."""
_MISSING: Final = object()
"""The default of an argument that the caller did not pass."""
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
    kind = type(stage)
    return _is_former(stage) or (kind.__module__.startswith("hansa.") and kind.__name__ in _BUILT_IN)


# Subclasses written for 0.1.0


def _adapt_subclass(kind: Any, translators: Mapping[str, Function]) -> bool:
    """Make a user's methods that have their former signature accept the current one too; return whether there were any.

    Args:
        kind: the user's class.
        translators: for each method's name, the function that turns a current call into a call of the former method.
    """
    adapted = False
    for name, translate in translators.items():
        method = inspect.getattr_static(kind, name)
        former, current = _PARAMETERS[name]
        if inspect.isfunction(method) and _takes(method, len(former)) and not _takes(method, len(current)):
            warn_deprecated(f"{kind.__name__}.{name}({', '.join(former)})", f"{name}({', '.join(current)})")
            setattr(kind, name, _accept_current_call(method, current, translate))
            kind._has_former_methods = True
            adapted = True

    return adapted


def _takes(method: Function, count: int) -> bool:
    """Return whether a method can be called with ``count`` positional arguments after ``self``."""
    try:
        get_signature(method).bind(*range(count + 1))
    except TypeError:
        return False
    return True


def _accept_current_call(method: Function, current: Sequence[str], translate: Function) -> Function:
    """Wrap a former method so that a call with the ``current`` parameters goes through ``translate``."""

    @wraps(method)
    def dispatch(self: object, *args: Any, **kwargs: Any) -> Any:
        is_current_call = len(args) == len(current) or "memory" in kwargs or "state" in kwargs
        if not is_current_call:
            return method(self, *args, **kwargs)

        current_kwargs = {_KEYWORDS.get(name, name): value for name, value in kwargs.items()}
        return translate(method, self, *args, **current_kwargs)

    vars(dispatch)["__signature__"] = _signature(current)
    return dispatch


def _translate_transform(method: Function, stage: object, value: Any, context: Any, state: Any) -> tuple[Any, Any]:
    """Translate a current call of ``on_client`` or ``on_server``. The state passes through unchanged."""
    # In 0.1.0 all stages of a party shared one key per round; keeping it keeps the results bit for bit.
    return method(stage, value, context.draws.party.rng("stage", context.draws.round)), state


async def _translate_contribute(
    method: Function, stage: object, me: Any, to: str, context: Any, value: Any, state: Any
) -> Any:
    """Translate a current call of ``contribute``. The state passes through unchanged."""
    await method(stage, me, to, context.round, value)
    return state


def _translate_collect(method: Function, stage: object, me: Any, request: Any, state: Any) -> Any:
    """Translate a current call of ``collect``."""
    return method(stage, me, request)


def _adapt_client_stage(kind: Any) -> None:
    """Adapt a user's client stage, and derive its ``bound_after()`` from the ``bound`` attribute of 0.1.0."""
    if not _adapt_subclass(kind, {"on_client": _translate_transform}):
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

    dispatch = wraps(method)(_make_dispatcher(name, method, call_former))

    # Introspection shows the current signature, with the state optional because a former call omits it.
    *required, state_parameter = get_signature(method).parameters.values()
    vars(dispatch)["__signature__"] = inspect.Signature([*required, state_parameter.replace(default=None)])
    declare_former(dispatch, _signature(former))
    setattr(kind, name, dispatch)


def _make_dispatcher(name: str, method: Function, call_former: Function) -> Function:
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

    if name == "contribute":
        return contribute
    if name == "collect":
        return collect
    return transform  # on_client or on_server


@cache
def _no_model() -> Any:
    """Return the empty parameters that stand for the global model, which a former call does not supply."""
    return resolve("hansa.core.params:Params").of({})


def _round_context(round: int) -> Any:
    """Return a placeholder context for a former call. It has the round's number, but no model."""
    context_class = resolve("hansa.core.protocol:RoundContext")
    return context_class(round, b"", _no_model(), 0.0)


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


def _serve_on_client(stage: Any, value: Any, rng: Any) -> Any:
    """Serve the former call ``on_client(value, rng)`` on one stage, or on several that were joined by ``|``."""
    context = resolve("hansa.core.pipeline:StageContext")(_round_context(0), None)
    for part in _require_stateless(stage):
        if _is_former(part):
            value = part.on_client(value, rng)
        else:
            value, _ = part.on_client(value, context, {})
    return value


async def _serve_contribute(aggregation: Any, me: Any, to: str, round: int, value: Any) -> None:
    """Serve the former call ``contribute(me, to, round, value)`` with a placeholder context and an empty state."""
    _require_stateless(aggregation)
    await aggregation.contribute(me, to, _round_context(round), value, {})


def _serve_collect(aggregation: Any, me: Any, gathering: Any) -> Any:
    """Serve the former call ``collect(me, gathering)`` with an empty state."""
    _require_stateless(aggregation)
    return aggregation.collect(me, gathering, {})


def _serve_abstract(stage: object, *arguments: object) -> None:
    """Serve a former call that reaches an abstract base class."""
    raise NotImplementedError(f"{type(stage).__name__} calls an abstract method of its base class")


def _accept_former_aggregation_calls(kind: Any) -> None:
    """Make a built-in aggregation accept the former calls of ``contribute`` and ``collect``."""
    _accept_former_call(kind, "contribute", _serve_contribute)
    _accept_former_call(kind, "collect", _serve_collect)


# Patches


def adapt_aggregation(aggregation: Any) -> None:
    """Adapt the abstract ``Aggregation``."""
    for name in ("contribute", "collect"):
        _accept_former_call(aggregation, name, _serve_abstract)
    on_subclass(
        aggregation,
        lambda kind: _adapt_subclass(kind, {"contribute": _translate_contribute, "collect": _translate_collect}),
    )


def adapt_clip(module: ModuleType) -> None:
    """Adapt ``Clip``."""
    _accept_former_call(module.Clip, "on_client", _serve_on_client)


def adapt_mean(module: ModuleType) -> None:
    """Adapt ``WeightedMean``."""
    _accept_former_aggregation_calls(module.WeightedMean)


def adapt_pipeline(module: ModuleType) -> None:
    """Adapt the abstract stages and the results of ``|``."""
    # The attributes of 0.1.0 are computed from their successors.
    advice = "the type arguments of the stage's base class"
    Computed(module.Stage, "flow", derive_flow, advice, on_class=True)
    Computed(module.ClientStage, "bound", lambda stage: stage.bound_after(None), "bound_after(before)")

    # Today's stages accept former calls.
    _accept_former_call(module.ClientStage, "on_client", _serve_abstract)
    _accept_former_call(module.ServerStage, "on_server", _serve_abstract)
    _accept_former_call(resolve("hansa.core.pipeline.composition:_ClientStages"), "on_client", _serve_on_client)

    # Users' former stages accept today's calls.
    on_subclass(module.ClientStage, _adapt_client_stage)
    on_subclass(module.ServerStage, lambda kind: _adapt_subclass(kind, {"on_server": _translate_transform}))

    # Both wrap `collect`. The second must be outermost, because the first expects a state.
    _allow_asynchronous_server_stages(module.Pipeline)
    _accept_former_aggregation_calls(module.Pipeline)


def _allow_asynchronous_server_stages(pipeline: Any) -> None:
    """Run former server stages where contributions belong to several rounds, as in FedBuff.

    Such a request has no round context (``occasion``), so the stages get the key of the latest round.
    """
    current_collect = pipeline.collect
    current_property = pipeline.needs_synchronous_rounds

    def has_only_former_server_stages(self: Any) -> bool:
        return _is_former(self.parts[-1]) and all(map(_is_stateless, self.parts))

    @wraps(current_collect)
    def collect(self: Any, me: Any, gathering: Any, memory: Any) -> Any:
        if gathering.occasion is None and has_only_former_server_stages(self):
            latest_round = max(gathering.invited.values(), default=0)
            gathering = replace(gathering, occasion=_round_context(latest_round))
        return current_collect(self, me, gathering, memory)

    def needs_synchronous_rounds(self: Any) -> bool:
        return current_property.fget(self) and not has_only_former_server_stages(self)

    pipeline.collect = collect
    pipeline.needs_synchronous_rounds = property(needs_synchronous_rounds, doc=current_property.__doc__)
    pipeline.simultaneous = pipeline.needs_synchronous_rounds  # the former name


def adapt_compose(module: ModuleType) -> None:
    """Check pipelines of former stages by ``flow``, since 0.1.0 did not read their type arguments."""
    current = module.compose

    @wraps(current)
    def compose(parts: Sequence[Any], names: Sequence[str] = ()) -> Any:
        former = [part for part in parts if _is_former(part)]
        if former and all(map(_is_stateless, parts)):
            check_flow(parts, names or [type(part).__name__.lower() for part in parts])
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
