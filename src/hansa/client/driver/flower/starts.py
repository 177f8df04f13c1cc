"""Intercepts the start of a strategy, and reads its initial model and its arguments.

Waiting for the strategy's first message would be too late. By then, it has passed the untrained model to the app's
``evaluate_fn``, which often saves it.

Flower has two APIs: the Message API of ``flwr.serverapp``, and the older one of ``flwr.server``, called *legacy* here.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NoReturn, TypeAlias

from flwr.server import ServerConfig, SimpleClientManager
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import Strategy

from hansa.client.driver.flower.components import describe_component, list_custom
from hansa.client.introspection import get_signature

StartReader: TypeAlias = Callable[[], dict[str, Any]]
"""Returns the ``model`` and the fields of ``hansa.learners.flower.observation.Start`` that do not depend on it."""


def intercept_starts(on_start: Callable[[StartReader], NoReturn]) -> None:
    """Make each of Flower's three ways to start a strategy call ``on_start`` instead of training."""

    def intercept(owner: Any, name: str, read: Callable[..., dict[str, Any]]) -> None:
        @functools.wraps(getattr(owner, name))
        def intercepted(*args: Any, **kwargs: Any) -> NoReturn:
            on_start(functools.partial(read, *args, **kwargs))

        setattr(owner, name, intercepted)

    for kind in set(_walk_subclasses(Strategy)):
        if "start" in vars(kind):
            intercept(kind, "start", functools.partial(_read_start, vars(kind)["start"]))
    intercept(sys.modules[ServerApp.__module__], "start_grid", _read_server_components)
    intercept(DefaultWorkflow, "__call__", _read_workflow)


def _walk_subclasses(kind: type) -> Iterator[type]:
    """Yield a class and all of its descendants."""
    yield kind
    subclass: type
    for subclass in kind.__subclasses__():
        yield from _walk_subclasses(subclass)


def _read_start(method: Any, strategy: Any, /, *args: Any, **kwargs: Any) -> dict[str, Any]:
    """Read the call of a strategy's ``start`` method in the Message API."""
    # An override that takes *args passes them on to Flower's own method.
    parameters = get_signature(method).parameters.values()
    passes_on = any(parameter.kind is parameter.VAR_POSITIONAL for parameter in parameters)
    bound = get_signature(Strategy.start if passes_on else method).bind_partial(strategy, *args)
    bound.apply_defaults()
    arguments = bound.arguments | kwargs

    return {
        "model": arguments.get("initial_arrays") or {},
        "legacy": False,
        "rounds": arguments.get("num_rounds"),
        "timeout": arguments.get("timeout"),
        "train_configs": [dict(arguments.get("train_config") or {})],
        "evaluate_configs": [dict(arguments.get("evaluate_config") or {})],
        "evaluates_centrally": arguments.get("evaluate_fn") is not None,
        "strategy": describe_component(strategy),
    }


def _read_server_components(
    *, server: Any, config: Any, strategy: Any, client_manager: Any, **_: Any
) -> dict[str, Any]:
    """Read the call of ``start_grid``, with which a legacy ``ServerApp`` runs its server components."""
    if server is not None:
        strategy = server.strategy
        client_manager = server.client_manager()
    return _read_legacy_start(strategy or FedAvg(), config or ServerConfig(), list_custom(server, client_manager))


def _read_workflow(workflow: Any, grid: Any, context: Any) -> dict[str, Any]:
    """Read the call of a ``DefaultWorkflow``, with which a legacy app runs SecAgg or workflows of its own."""
    custom = list_custom(workflow.evaluate_workflow, context.client_manager)
    start = _read_legacy_start(context.strategy, context.config, custom)
    if isinstance(workflow.fit_workflow, SecAggPlusWorkflow):
        start["secagg"] = describe_component(workflow.fit_workflow)
    else:
        start["custom"] += list_custom(workflow.fit_workflow)
    return start


def _read_legacy_start(strategy: Any, config: Any, custom: list[str]) -> dict[str, Any]:
    """Read a legacy strategy. Its model is None if Flower would ask a client for one."""
    # The config functions belong to the strategy inside any wrappers.
    core = strategy
    while hasattr(core, "strategy"):
        core = core.strategy

    def list_configs(name: str) -> list[dict[str, Any]]:
        """Return each round's config, from the strategy's function of this name."""
        make_config: Callable[[int], Mapping[str, Any]] = getattr(core, name, None) or (lambda _: {})
        rounds = max(2, config.num_rounds)  # it takes two to tell a key that holds the round from the constant 1
        return [dict(make_config(round)) for round in range(1, rounds + 1)]

    return {
        "model": strategy.initialize_parameters(SimpleClientManager()),
        "legacy": True,
        "rounds": config.num_rounds,
        "timeout": config.round_timeout,
        "train_configs": list_configs("on_fit_config_fn"),
        "evaluate_configs": list_configs("on_evaluate_config_fn"),
        "custom": custom,
        "strategy": describe_component(strategy),
    }
