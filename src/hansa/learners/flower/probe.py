"""Run a Flower ``ServerApp`` up to its first round, and record the strategy and initial model that it starts with.

This file runs as a script in the app's environment, which may not have Hansa, and it patches flwr:

    python probe.py EXCHANGE

The folder ``EXCHANGE`` holds ``request.json``, and receives ``result.json`` and ``arrays.npz``. The result has the
fields of :class:`hansa.learners.flower.strategies.Start`.

The probe first patches every place where flwr would start a strategy, so that it raises :class:`Started` with its
arguments. It then calls the app with a stand-in for the grid of nodes, and reads the strategy from that exception.
Flower has two APIs: the Message API of ``flwr.serverapp``, and the older one of ``flwr.server``, called *legacy* here.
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
_RUN_ID: Final = 1
_SERVER_NODE: Final = 1
_FIRST_CLIENT_NODE: Final = 2
_UNLIMITED_TTL: Final = 1e9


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
    """Import the object that ``"package.module:name"`` names."""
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
    """Find the torch module that the arrays came from, and return the arrays with their roles.

    Args:
        arrays: the app's initial arrays.
        modules: the candidates, of which the latest one with equal values is taken. If there is none, the roles are None.
        named: whether the app names its arrays. If it does not, they get the module's names.
    """
    for module in reversed(modules):
        # Named arrays may be a subset of the module's tensors. Any others correspond to all of them, in order.
        state = module.state_dict()
        has_all_names = set(arrays) <= set(state)
        is_named_subset = named and has_all_names
        if len(state) != len(arrays) and not is_named_subset:
            continue

        module_names = list(arrays) if has_all_names else list(state)
        module_arrays = read_arrays({name: state[name] for name in module_names})
        pairs = zip(module_arrays.values(), arrays.values(), strict=True)
        if not all(np.array_equal(from_module, from_app) for from_module, from_app in pairs):
            continue

        if not named:
            arrays = module_arrays
        array_name_of = dict(zip(module_names, arrays, strict=True))
        roles = {array_name_of[name]: role for name, role in read_roles(module).items() if name in array_name_of}
        return arrays, roles

    return arrays, None


def _walk_subclasses(kind: type) -> Iterator[type]:
    """Yield a class and all of its descendants."""
    yield kind
    subclass: type
    for subclass in kind.__subclasses__():
        yield from _walk_subclasses(subclass)


def _intercept_starts() -> None:
    """Make each of Flower's three ways to start a strategy raise :class:`Started`."""
    from flwr.server.workflow import DefaultWorkflow
    from flwr.serverapp import ServerApp
    from flwr.serverapp.strategy import Strategy

    for kind in set(_walk_subclasses(Strategy)):
        if "start" in vars(kind):
            kind.start = _make_intercepted_start(vars(kind)["start"])  # type: ignore[attr-defined]

    sys.modules[ServerApp.__module__].start_grid = _intercepted_start_grid  # type: ignore[attr-defined]
    DefaultWorkflow.__call__ = _intercepted_workflow


def _make_intercepted_start(original: Any) -> Any:
    """Return the replacement for a strategy's ``start`` method in the Message API."""

    def start(self: Any, *args: Any, **kwargs: Any) -> NoReturn:
        bound = inspect.signature(original).bind(self, *args, **kwargs)
        bound.apply_defaults()
        arguments = kwargs | bound.arguments
        raise Started(self, **{name: arguments.get(name) for name in _START_ARGUMENTS})

    return start


def _intercepted_start_grid(*, server: Any, config: Any, strategy: Any, client_manager: Any, **_: Any) -> NoReturn:
    """Replace ``start_grid``, with which a legacy ``ServerApp`` runs its server components."""
    from flwr.server import ClientManager, Server, ServerConfig, SimpleClientManager
    from flwr.server.strategy import FedAvg

    components = [part for part in (server, client_manager) if isinstance(part, Server | ClientManager)]
    custom = [type(part).__name__ for part in components if type(part) not in (Server, SimpleClientManager)]

    if server is not None:
        strategy = server.strategy
    elif not strategy:
        strategy = FedAvg()
    raise Started(strategy, config=config or ServerConfig(), custom=custom)


def _intercepted_workflow(self: Any, grid: Any, context: Any) -> NoReturn:
    """Replace the call of a ``DefaultWorkflow``, with which a legacy app runs SecAgg or workflows of its own."""
    workflows = [self.fit_workflow, self.evaluate_workflow]
    definitions = [workflow if inspect.isfunction(workflow) else type(workflow) for workflow in workflows]
    custom = [definition.__name__ for definition in definitions if not definition.__module__.startswith("flwr.")]

    max_weight = getattr(self.fit_workflow, "max_weight", None)
    raise Started(context.strategy, config=context.config, custom=custom, secagg_max_weight=max_weight)


class _Grid:
    """A ``Grid`` that lists nodes, and stops an app that sends messages itself."""

    def __init__(self, parties: int) -> None:
        self._parties = parties

    def get_node_ids(self) -> list[int]:
        return list(range(_FIRST_CLIENT_NODE, _FIRST_CLIENT_NODE + self._parties))

    def __getattr__(self, name: str) -> NoReturn:
        # An app that needs more of the grid than its nodes runs its own loop, so it has no strategy.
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
    metadata = Metadata(
        run_id=_RUN_ID,
        message_id="",
        src_node_id=_SERVER_NODE,
        dst_node_id=_FIRST_CLIENT_NODE,
        reply_to_message_id="",
        group_id="0",
        created_at=time.time(),
        ttl=_UNLIMITED_TTL,
        message_type="get_parameters",
    )
    context = Context(_RUN_ID, _FIRST_CLIENT_NODE, request["node_config"], RecordDict(), request["run_config"])

    reply = app(Message(content=content, metadata=metadata), context)
    (record,) = reply.content.array_records.values()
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

    # The config functions belong to the strategy inside any wrappers.
    while hasattr(strategy, "strategy"):
        strategy = strategy.strategy

    def list_configs(name: str) -> list[dict[str, Any]]:
        """Return each round's config, from the strategy's function of this name."""
        make_config: Callable[[int], Mapping[str, Any]] = getattr(strategy, name, None) or (lambda _: {})
        rounds = max(2, config.num_rounds)  # it takes two to tell a key that holds the round from the constant 1
        return [dict(make_config(round)) for round in range(1, rounds + 1)]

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


def _run_until_start(server: Any, request: dict[str, Any]) -> Started | None:
    """Call the ``ServerApp``, and return its start of a strategy; None if it ends or sends messages without one."""
    from flwr.app import Context, RecordDict

    try:
        context = Context(_RUN_ID, _SERVER_NODE, {}, RecordDict(), dict(request["run_config"]))
        server(_Grid(request["parties"]), context)
    except Started as started:
        if started.strategy is not None:
            return started
    except RuntimeError as error:  # a new Message needs the identity that only Flower's runtime sets
        if "TaskIdentity" not in str(error):
            raise
    return None


def _describe_start(
    started: Started, client: Any, modules: list[Any], request: dict[str, Any]
) -> tuple[Arrays, dict[str, Any]]:
    """Return the initial arrays and the result for an app that starts a strategy, with either of Flower's APIs."""
    legacy = "config" in started.arguments
    if legacy:
        model, entries = _read_legacy_start(started, client, request)
    else:
        model, entries = _read_start(started)

    arrays = {} if model is None else read_arrays(model)
    arrays, roles = _declare_roles(arrays, modules, named=not legacy)
    mods = [getattr(mod, "__name__", type(mod).__name__) for mod in getattr(client, "_mods", ())]
    return arrays, {
        **entries,
        "legacy": legacy,
        "names": list(arrays),
        "roles": roles,
        "mods": mods,
        "strategy": _describe_strategy(started.strategy),
    }


def main(exchange: Path) -> None:
    """Write the result, which is empty if the app starts no strategy."""
    request = json.loads((exchange / "request.json").read_text(encoding="utf-8"))

    # Modules are imported from the project's folder, and not from that of this script.
    sys.path[0] = os.getcwd()
    importlib.import_module("flwr.app")  # fail early if flwr is missing or too old
    server = _load(request["serverapp"])
    client = _load(request["clientapp"])

    # The patches come after the app's imports, so that they find torch and the app's subclasses of strategies.
    modules = _record_modules()
    _intercept_starts()
    started = _run_until_start(server, request)

    result: dict[str, Any] = {}
    if started is not None:
        arrays, result = _describe_start(started, client, modules, request)
        np.savez(exchange / "arrays.npz", *arrays.values())

    (exchange / "result.json").write_text(json.dumps(result, default=_reject_value), encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
