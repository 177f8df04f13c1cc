"""Run a Flower ``ServerApp`` up to its first round, and record the strategy and initial model that it starts with.

This file runs as a script in the app's environment, which may not have Hansa, and it patches flwr:

    python probe.py EXCHANGE

The folder ``EXCHANGE`` holds ``request.json``, and receives ``result.json`` and ``arrays.npz``.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import json
import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NoReturn

import numpy as np

Arrays = dict[str, Any]

_HARMLESS: Final = frozenset({"__init__", "__repr__", "summary"})
"""The methods that a subclass can override without changing its strategy."""
_START_ARGUMENTS: Final = ("initial_arrays", "num_rounds", "timeout", "train_config", "evaluate_config", "evaluate_fn")


class Started(BaseException):
    """Unwinds the ``ServerApp`` when it starts a strategy. An app's ``except Exception`` does not catch it."""

    def __init__(self, strategy: Any, **arguments: Any) -> None:
        self.strategy = strategy
        self.arguments = arguments


def read_arrays(model: Any) -> Arrays:
    """Convert a torch module, ``state_dict``, ``ArrayRecord``, ``Parameters`` or list of arrays to named arrays.

    >>> read_arrays([np.zeros(1)])
    {'0': array([0.])}
    """
    if hasattr(model, "state_dict"):
        model = model.state_dict()
    elif hasattr(model, "tensor_type"):
        model = importlib.import_module("flwr.common").parameters_to_ndarrays(model)

    items = model.items() if hasattr(model, "items") else enumerate(model)
    return {str(name): _to_numpy(value) for name, value in items}


def _to_numpy(value: Any) -> Any:
    if hasattr(value, "detach"):
        value = value.detach().cpu()
    if hasattr(value, "numpy"):
        value = value.numpy()
    return np.asarray(value)


def read_roles(module: Any) -> dict[str, Any]:
    """Return the roles of a torch module's buffers and frozen parameters, by name."""
    buffers = [name for name, _ in module.named_buffers(remove_duplicate=False)]
    frozen = [name for name, part in module.named_parameters(remove_duplicate=False) if not part.requires_grad]
    return dict.fromkeys(buffers, "statistic") | dict.fromkeys(frozen, "frozen")


def _load(reference: str) -> Any:
    module, _, attributes = reference.partition(":")
    return functools.reduce(getattr, attributes.split("."), importlib.import_module(module))


def _record_modules() -> list[Any]:
    """Return a list that receives each torch module whose ``state_dict`` the app takes."""
    modules: list[Any] = []
    torch = sys.modules.get("torch")
    if torch is not None:
        original = torch.nn.Module.state_dict

        def state_dict(self: Any, *args: Any, **kwargs: Any) -> Any:
            is_root = not kwargs.get("prefix")  # torch calls this for each submodule too, with its prefix
            if is_root and not any(self is module for module in modules):
                modules.append(self)
            return original(self, *args, **kwargs)

        torch.nn.Module.state_dict = state_dict

    return modules


def _declare_roles(arrays: Arrays, modules: list[Any], named: bool) -> tuple[Arrays, dict[str, str] | None]:
    """Take the roles from the module that the arrays came from, and also its names if the arrays have none."""
    for module in reversed(modules):
        state = module.state_dict()
        has_all_names = set(arrays) <= set(state)
        if len(state) != len(arrays) and not (named and has_all_names):
            continue

        names = list(arrays) if has_all_names else list(state)
        module_arrays = read_arrays({name: state[name] for name in names})
        pairs = zip(module_arrays.values(), arrays.values(), strict=True)
        if not all(np.array_equal(from_module, from_app) for from_module, from_app in pairs):
            continue

        if not named:
            arrays = module_arrays
        array_names = dict(zip(names, arrays, strict=True))
        roles = {array_names[name]: role for name, role in read_roles(module).items() if name in array_names}
        return arrays, roles

    return arrays, None


def _walk_subclasses(kind: type) -> Iterator[type]:
    yield kind
    subclass: type
    for subclass in kind.__subclasses__():
        yield from _walk_subclasses(subclass)


def _intercept_starts() -> None:
    """Make each of Flower's three ways to start a strategy raise :class:`Started`."""
    from flwr.server.workflow import DefaultWorkflow
    from flwr.serverapp import ServerApp
    from flwr.serverapp.strategy import Strategy

    def intercept(original: Any) -> Any:
        def start(self: Any, *args: Any, **kwargs: Any) -> NoReturn:
            bound = inspect.signature(original).bind(self, *args, **kwargs)
            bound.apply_defaults()
            arguments = kwargs | bound.arguments
            raise Started(self, **{name: arguments.get(name) for name in _START_ARGUMENTS})

        return start

    for kind in set(_walk_subclasses(Strategy)):
        if "start" in vars(kind):
            kind.start = intercept(vars(kind)["start"])  # type: ignore[attr-defined]

    def start_grid(*, server: Any, config: Any, strategy: Any, client_manager: Any, **_: Any) -> NoReturn:
        from flwr.server import ClientManager, Server, ServerConfig, SimpleClientManager
        from flwr.server.strategy import FedAvg

        parts = [part for part in (server, client_manager) if isinstance(part, Server | ClientManager)]
        custom = [type(part).__name__ for part in parts if type(part) not in (Server, SimpleClientManager)]
        if server is not None:
            strategy = server.strategy
        elif not strategy:
            strategy = FedAvg()
        raise Started(strategy, config=config or ServerConfig(), custom=custom)

    def run_workflow(self: Any, grid: Any, context: Any) -> NoReturn:
        workflows = [self.fit_workflow, self.evaluate_workflow]
        kinds = [workflow if inspect.isfunction(workflow) else type(workflow) for workflow in workflows]
        custom = [kind.__name__ for kind in kinds if not kind.__module__.startswith("flwr.")]
        max_weight = getattr(self.fit_workflow, "max_weight", None)
        raise Started(context.strategy, config=context.config, custom=custom, secagg_max_weight=max_weight)

    sys.modules[ServerApp.__module__].start_grid = start_grid  # type: ignore[attr-defined]
    DefaultWorkflow.__call__ = run_workflow


class _Grid:
    """A ``Grid`` that lists nodes, and stops an app that sends messages itself."""

    def __init__(self, parties: int) -> None:
        self._parties = parties

    def get_node_ids(self) -> list[int]:
        return list(range(2, 2 + self._parties))

    def __getattr__(self, name: str) -> NoReturn:
        raise Started(None)


def _describe_strategy(strategy: Any) -> dict[str, Any]:
    """Return a strategy's nearest built-in class, the methods that its subclasses override, and its attributes."""
    classes = type(strategy).__mro__
    built_in = next((cls for cls in classes if cls.__module__.startswith("flwr.")), object)
    user_classes = classes[: classes.index(built_in)]
    user_methods = {name for cls in user_classes for name in vars(cls) if callable(getattr(cls, name))}

    attributes = vars(strategy)
    settings = {}
    callbacks = []
    for name, value in attributes.items():
        if isinstance(value, np.generic):
            settings[name] = value.item()
        elif isinstance(value, int | float | str):
            settings[name] = value

        is_user_function = callable(value) and not getattr(value, "__module__", "").startswith("flwr.")
        if is_user_function or (name == "accountant" and value is not None):
            callbacks.append(name)

    return {
        "name": type(strategy).__name__,
        "base": built_in.__name__,
        "overrides": sorted(name for name in user_methods - _HARMLESS if hasattr(built_in, name)),
        "settings": settings,
        "callbacks": callbacks,
        "inner": _describe_strategy(attributes["strategy"]) if "strategy" in attributes else None,
    }


def _ask_client_for_parameters(app: Any, request: dict[str, Any]) -> Any:
    """Return the parameters of one client, as Flower does for a strategy without ``initial_parameters``."""
    from flwr.app import ConfigRecord, Context, Message, Metadata, RecordDict

    content = RecordDict({"getparametersins.config": ConfigRecord()})
    metadata = Metadata(1, "", 1, 2, "", "0", time.time(), 1e9, "get_parameters")
    context = Context(1, 2, request["node_config"], RecordDict(), request["run_config"])
    (record,) = app(Message(content=content, metadata=metadata), context).content.array_records.values()

    return [array.data for name, array in record.items() if name != "_empty"]


def _read_legacy_start(started: Started, client: Any, request: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Return the initial model and the result's entries for a strategy of the older ``flwr.server`` API."""
    from flwr.common import Parameters
    from flwr.server import SimpleClientManager

    strategy = started.strategy
    config = started.arguments["config"]
    model = strategy.initialize_parameters(SimpleClientManager())
    if model is None:
        model = Parameters(_ask_client_for_parameters(client, request), "numpy.ndarray")

    while hasattr(strategy, "strategy"):
        strategy = strategy.strategy

    def list_configs(name: str) -> list[dict[str, Any]]:
        # At least two rounds, to tell a key that holds the round from the constant 1.
        function: Callable[[int], Mapping[str, Any]] = getattr(strategy, name, None) or (lambda _: {})
        return [dict(function(round)) for round in range(1, max(2, config.num_rounds) + 1)]

    return model, {
        "rounds": config.num_rounds,
        "timeout": config.round_timeout,
        "train_configs": list_configs("on_fit_config_fn"),
        "evaluate_configs": list_configs("on_evaluate_config_fn"),
        "custom": started.arguments["custom"],
        "secagg_max_weight": started.arguments.get("secagg_max_weight"),
    }


def _read_start(started: Started) -> tuple[Any, dict[str, Any]]:
    """Return the initial model and the result's entries for a strategy of the Message API."""
    arguments = started.arguments
    return arguments["initial_arrays"], {
        "rounds": arguments["num_rounds"],
        "timeout": arguments["timeout"],
        "train_configs": [dict(arguments["train_config"] or {})],
        "evaluate_configs": [dict(arguments["evaluate_config"] or {})],
        "evaluates_centrally": arguments["evaluate_fn"] is not None,
    }


def _reject_value(value: Any) -> NoReturn:
    raise TypeError(f"a train or evaluate config holds a {type(value).__name__} value, which a plan cannot store")


def main(exchange: Path) -> None:
    """Write the result. It has no ``strategy`` if the app starts none."""
    request = json.loads((exchange / "request.json").read_text(encoding="utf-8"))
    sys.path[0] = os.getcwd()
    from flwr.app import Context, RecordDict

    server = _load(request["serverapp"])
    client = _load(request["clientapp"])
    modules = _record_modules()
    _intercept_starts()

    started = Started(None)
    try:
        server(_Grid(request["parties"]), Context(1, 1, {}, RecordDict(), dict(request["run_config"])))
    except Started as caught:
        started = caught
    except RuntimeError as error:  # a new Message needs the identity that only Flower's runtime sets
        if "TaskIdentity" not in str(error):
            raise

    result: dict[str, Any] = {}
    if started.strategy is not None:
        legacy = "config" in started.arguments
        model, result = _read_legacy_start(started, client, request) if legacy else _read_start(started)
        arrays, roles = _declare_roles(read_arrays({} if model is None else model), modules, named=not legacy)
        np.savez(exchange / "arrays.npz", *arrays.values())
        mods = [getattr(mod, "__name__", type(mod).__name__) for mod in getattr(client, "_mods", ())]
        result |= {"legacy": legacy, "names": list(arrays), "roles": roles, "mods": mods}
        result["strategy"] = _describe_strategy(started.strategy)

    (exchange / "result.json").write_text(json.dumps(result, default=_reject_value), encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
