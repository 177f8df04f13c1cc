"""Run a Flower ``ServerApp`` without training, and record its strategy, its initial model and what it does afterwards.

This file runs as a script in the app's environment, which may not have Hansa, and it patches flwr:

    python probe.py SCRATCH

The folder ``SCRATCH`` holds ``request.json``, and receives ``result.json`` and ``arrays.npz``. The result has the fields
of :class:`hansa.learners.flower.observation.Observation`.

The probe patches every place where flwr would start a strategy, so that it records its arguments and returns the initial
model. It then calls the app with a stand-in for the grid of nodes. It never stops the app with an exception, because
``finally`` blocks would run as if training had ended; it ends the process instead.

Flower has two APIs: the Message API of ``flwr.serverapp``, and the older one of ``flwr.server``, called *legacy* here.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

import numpy as np

Arrays = dict[str, Any]

_HARMLESS: Final = frozenset({"__init__", "__repr__", "summary"})
"""The methods that a subclass can override without changing its strategy."""
_START_ARGUMENTS: Final = ("initial_arrays", "num_rounds", "timeout", "train_config", "evaluate_config", "evaluate_fn")
_RUN_ID: Final = 1
_SERVER_NODE: Final = 1
_FIRST_CLIENT_NODE: Final = 2
_UNLIMITED_TTL: Final = 1e9
_DEFAULT_NODES: Final = 2
_MAX_WAITS: Final = 1000
_MAX_LATER_STARTS: Final = 5
_FOLLOW_SECONDS: Final = 20.0


class Started(NamedTuple):
    """A strategy that the app starts, and the arguments with which it does."""

    strategy: Any
    arguments: dict[str, Any]


OnStart = Callable[[Started], Any]
"""Records a start, and returns its initial model."""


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


def _intercept_starts(on_start: OnStart) -> None:
    """Make each of Flower's three ways to start a strategy call ``on_start`` instead of training."""
    from flwr.server.workflow import DefaultWorkflow
    from flwr.serverapp import ServerApp
    from flwr.serverapp.strategy import Strategy

    for kind in set(_walk_subclasses(Strategy)):
        if "start" in vars(kind):
            kind.start = _make_intercepted_start(vars(kind)["start"], on_start)  # type: ignore[attr-defined]

    vars(sys.modules[ServerApp.__module__])["start_grid"] = functools.partial(_intercepted_start_grid, on_start)
    DefaultWorkflow.__call__ = functools.partialmethod(_intercepted_workflow, on_start)


def _make_intercepted_start(original: Any, on_start: OnStart) -> Any:
    """Return the replacement for a strategy's ``start`` method in the Message API."""
    from flwr.serverapp.strategy import Result, Strategy

    # An override that takes *args passes them on to Flower's own method.
    passes_on = inspect.getfullargspec(original).varargs is not None
    signature = inspect.signature(Strategy.start if passes_on else original)

    @functools.wraps(original)
    def start(self: Any, *args: Any, **kwargs: Any) -> Any:
        bound = signature.bind_partial(self, *args)
        bound.apply_defaults()
        arguments = bound.arguments | kwargs
        return Result(arrays=on_start(Started(self, {name: arguments.get(name) for name in _START_ARGUMENTS})))

    return start


def _intercepted_start_grid(
    on_start: OnStart, *, server: Any, config: Any, strategy: Any, client_manager: Any, **_: Any
) -> None:
    """Replace ``start_grid``, with which a legacy ``ServerApp`` runs its server components."""
    from flwr.server import ServerConfig
    from flwr.server.strategy import FedAvg

    if server is not None:
        strategy = server.strategy
        client_manager = server.client_manager()

    arguments = {"config": config or ServerConfig(), "custom": _list_custom(server, client_manager)}
    on_start(Started(strategy or FedAvg(), arguments))


def _intercepted_workflow(self: Any, on_start: OnStart, grid: Any, context: Any) -> None:
    """Replace the call of a ``DefaultWorkflow``, with which a legacy app runs SecAgg or workflows of its own."""
    from flwr.app import Array, ArrayRecord
    from flwr.server.workflow import SecAggPlusWorkflow

    arguments = {"config": context.config, "custom": _list_custom(self.evaluate_workflow, context.client_manager)}
    if isinstance(self.fit_workflow, SecAggPlusWorkflow):
        arguments["secagg"] = _describe_component(self.fit_workflow)
    else:
        arguments["custom"] += _list_custom(self.fit_workflow)

    model = on_start(Started(context.strategy, arguments))
    arrays = {str(index): Array("", (), model.tensor_type, data) for index, data in enumerate(model.tensors)}
    context.state["parameters"] = ArrayRecord(arrays)


def _list_custom(*parts: Any) -> list[str]:
    """Return the names of those server components that are not Flower's own, or have a replaced method."""
    names = []
    for part in parts:
        if part is None or _is_flower_function(part):
            continue
        if not type(part).__module__.startswith("flwr.") or _list_overrides(part, type(part)):
            names.append(getattr(part, "__name__", type(part).__name__))
    return names


def _is_flower_file(file: str) -> bool:
    return Path(file).is_relative_to(sys.modules["flwr"].__path__[0])


def _is_flower_function(function: Any) -> bool:
    """Return whether a function is Flower's. Its ``__module__`` cannot tell, because ``functools.wraps`` copies that."""
    code = getattr(function, "__code__", None)
    if code is None:
        return False
    if code.co_filename == __file__:
        return _is_flower_function(function.__wrapped__)
    return _is_flower_file(code.co_filename)


def _list_overrides(component: Any, built_in: type) -> list[str]:
    """Return the methods of a built-in class that a subclass, or an assignment to the object or its class, replaces."""
    classes = type(component).__mro__
    user_classes = classes[: classes.index(built_in)]
    defined = {name for owner in (component, *user_classes) for name in vars(owner)}

    methods = {name for name, _ in inspect.getmembers(built_in, inspect.isfunction)} - _HARMLESS

    # A base class's method counts too, because Flower's own subclasses call it.
    for owner in built_in.__mro__:
        for name in methods & set(vars(owner)):
            if not _is_flower_function(getattr(owner, name)):
                defined.add(name)
    return sorted(methods & defined)


def _describe_component(component: Any) -> dict[str, Any]:
    """Return a strategy's or workflow's nearest built-in class, its replaced methods, and its attributes."""
    built_in = next((cls for cls in type(component).__mro__ if cls.__module__.startswith("flwr.")), object)
    attributes = dict(vars(component))
    inner = attributes.pop("strategy") if hasattr(attributes.get("strategy"), "configure_evaluate") else None

    settings = {}
    objects = []
    for name, value in attributes.items():
        is_empty = value is None or (isinstance(value, list | Mapping) and not value)
        if isinstance(value, np.generic):
            settings[name] = value.item()
        elif isinstance(value, int | float | str):
            settings[name] = value
        elif not (is_empty or _is_flower_function(value)):
            objects.append(name)

    return {
        "name": type(component).__name__,
        "base": built_in.__name__,
        "overrides": _list_overrides(component, built_in),
        "settings": settings,
        "objects": objects,
        "inner": None if inner is None else _describe_component(inner),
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
    node_config = {"partition-id": 0, "num-partitions": request["parties"] or _DEFAULT_NODES}
    context = Context(_RUN_ID, _FIRST_CLIENT_NODE, node_config, RecordDict(), request["run_config"])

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
        "secagg": started.arguments.get("secagg"),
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


class _RunConfig(dict[str, Any]):
    """A run config that records the keys that are read. Listing or copying it reads all of them."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        super().__init__(values)
        self.read: set[str] = set()

    def __getitem__(self, key: str) -> Any:
        self.read.add(key)
        return super().__getitem__(key)

    def __iter__(self) -> Iterator[str]:
        # With this method overridden, dict(config) and **config go through __getitem__.
        return super().__iter__()

    def get(self, key: str, default: Any = None) -> Any:
        self.read.add(key)
        return super().get(key, default)

    def pop(self, key: str, *default: Any) -> Any:
        self.read.add(key)
        return super().pop(key, *default)

    def items(self) -> Any:
        return dict(self).items()

    def values(self) -> Any:
        return dict(self).values()


class _Grid:
    """A ``Grid`` that lists nodes, and stops an app that sends messages itself.

    Args:
        parties: the number of nodes. With None, nodes keep connecting for as long as the app waits for them.
        stop: ends the process, given the reason.
    """

    def __init__(self, parties: int | None, stop: Callable[[str], NoReturn]) -> None:
        self.shown = 0
        self._parties = parties
        self._stop = stop
        self._waits = 0
        self._has_just_listed = False
        self._sleep = time.sleep

    @property
    def run(self) -> Any:
        module = sys.modules.get("flwr.supercore.run") or sys.modules["flwr.common.typing"]  # the class has moved
        return module.Run.create_empty(_RUN_ID)

    def get_node_ids(self) -> list[int]:
        # One pause need not be a wait for nodes, so only the later ones add a node.
        self.shown = self._parties or _DEFAULT_NODES + max(0, self._waits - 1)
        self._has_just_listed = True
        return list(range(_FIRST_CLIENT_NODE, _FIRST_CLIENT_NODE + self.shown))

    def get_nodes(self) -> list[Any]:
        from flwr.proto.node_pb2 import NodeInfo

        return [NodeInfo(node_id=node) for node in self.get_node_ids()]

    def sleep(self, seconds: float) -> None:
        """Replace ``time.sleep``. A pause that follows a look at the nodes takes no time."""
        if not self._has_just_listed:
            self._sleep(seconds)
            return

        self._has_just_listed = False
        self._waits += 1
        if self._waits > _MAX_WAITS:
            self._stop(f"it waits for more than {self.shown} nodes, so raise --parties")

    def create_message(self, content: Any, message_type: str, *_: Any, **__: Any) -> NoReturn:
        self._stop(f"it sends {message_type} messages of its own, outside a strategy")

    def push_messages(self, messages: Iterable[Any], **_: Any) -> list[Any]:
        for message in messages:
            self.create_message(message.content, message.metadata.message_type)
        return []

    send_and_receive = push_messages


class _Probe:
    """One run of the ``ServerApp``, and what has been observed of it so far."""

    def __init__(self, scratch: Path) -> None:
        self._scratch = scratch
        self._request = json.loads((scratch / "request.json").read_text(encoding="utf-8"))
        self._run_config = _RunConfig(self._request["run_config"])
        self._grid = _Grid(self._request["parties"], self._stop)
        self._stopping = threading.Lock()

        # That module lies beside this script, which is not part of a package here.
        self._watch = importlib.import_module("probe_watch").Watch(Path(self._request["project"]), scratch, self._stop)

        self._modules: list[Any] = []
        self._model: Any = None
        self._start: dict[str, Any] | None = None
        self._nodes = 0
        self._later_starts: list[str] = []

    def run(self) -> NoReturn:
        """Call the app, write the result, and end the process. An app that fails before its start leaves no result."""
        from flwr.app import Context, RecordDict

        # Modules are imported from the project's folder, and not from that of this script.
        sys.path[0] = os.getcwd()
        vars(time)["sleep"] = self._grid.sleep
        server = _load(self._request["serverapp"])
        _load(self._request["clientapp"])

        # The patches come after the app's imports, so that they find torch and the app's subclasses of strategies.
        self._modules = _record_modules()
        _intercept_starts(self._on_start)
        _set_task_identity()

        try:
            server(self._grid, Context(_RUN_ID, _SERVER_NODE, {}, RecordDict(), self._run_config))
        except BaseException as error:
            if self._start is None:
                _exit_with_traceback()
            self._stop(f"it needs trained results or access to files ({type(error).__name__})")
        self._stop("")

    def _on_start(self, started: Started) -> Any:
        if self._start is not None:
            return self._on_later_start(started)

        try:
            self._record_start(started)
            self._write_result("it ended its process or ran out of time")
        except Exception:
            _exit_with_traceback()

        threading.Timer(_FOLLOW_SECONDS, self._stop, [f"it ran for more than {_FOLLOW_SECONDS:g} s"]).start()
        callers = {frame: frame.f_code.co_filename for frame, _ in traceback.walk_stack(inspect.currentframe())}
        self._watch.follow([frame for frame, file in callers.items() if file != __file__ and not _is_flower_file(file)])
        return self._model

    def _on_later_start(self, started: Started) -> Any:
        arguments = started.arguments
        rounds = arguments["config"].num_rounds if "config" in arguments else arguments["num_rounds"]
        self._later_starts.append(f"{type(started.strategy).__name__} for {rounds} rounds")
        if len(self._later_starts) == _MAX_LATER_STARTS:
            self._stop("it keeps starting strategies")
        return arguments.get("initial_arrays", self._model)

    def _record_start(self, started: Started) -> None:
        """Describe the first start, with either of Flower's APIs, and save its initial arrays."""
        legacy = "config" in started.arguments
        if legacy:
            self._model, entries = _read_legacy_start(started, _load(self._request["clientapp"]), self._request)
        else:
            self._model, entries = _read_start(started)

        arrays = {} if self._model is None else read_arrays(self._model)
        arrays, roles = _declare_roles(arrays, self._modules, named=not legacy)
        np.savez(self._scratch / "arrays.npz", *arrays.values())

        strategy = _describe_component(started.strategy)
        self._start = {**entries, "legacy": legacy, "names": list(arrays), "roles": roles, "strategy": strategy}
        self._nodes = self._grid.shown

    def _stop(self, reason: str) -> NoReturn:
        with self._stopping:  # the timer's thread may get here too
            self._watch.release()
            self._write_result(reason)
            os._exit(0)

    def _write_result(self, stopped: str) -> None:
        result = {
            "start": self._start,
            "stopped": stopped,
            "nodes": self._nodes,
            "config_keys": [key for key in self._request["run_config"] if key in self._run_config.read],
            "later_starts": self._later_starts,
            "starts_ahead": self._watch.starts_ahead,
            "lines": dict(self._watch.lines),
            "files": self._watch.files,
        }
        (self._scratch / "result.json").write_text(json.dumps(result, default=_reject_value), encoding="utf-8")


def _set_task_identity() -> None:
    """Let the app create messages. In later versions of flwr, that needs an identity which Flower's runtime sets."""
    module = sys.modules.get("flwr.supercore.task_identity")
    if module is not None:
        module.TaskIdentity.run_id = _RUN_ID
        module.TaskIdentity.node_id = _SERVER_NODE
        module.TaskIdentity.task_id = 1


def _exit_with_traceback() -> NoReturn:
    traceback.print_exc()
    os._exit(1)


if __name__ == "__main__":
    _Probe(Path(sys.argv[1])).run()
