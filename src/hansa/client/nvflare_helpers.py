"""The constants and helpers that NVFlare's client scripts import besides the Client API, under NVFlare's names.

A helper loads its library from the script's environment when it is called.
"""

from __future__ import annotations

import functools
import socket
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from importlib import import_module
from typing import Any, NoReturn

from hansa.client.fl_model import FLModel, MetaKey
from hansa.client.introspection import get_signature
from hansa.client.loop import receive, send
from hansa.client.task import Task


class FLMetaKey(MetaKey):
    """The keys of ``FLModel.meta`` and of ``system_info()``."""

    CURRENT_ROUND = "current_round"
    TOTAL_ROUNDS = "total_rounds"
    JOB_ID = "job_id"
    SITE_NAME = "site_name"
    SUBMIT_MODEL_NAME = "submit_model_name"


class NPConstants:
    """The name of the only tensor in a model that is a single array."""

    NUMPY_KEY = "numpy_key"


class ModelName:
    """The local models that NVFlare's task ``submit_model`` can ask for. Hansa never sends that task."""

    BEST_MODEL = "best_model"
    FINAL_MODEL = "final_model"


class AlgorithmConstants:
    """The keys under which NVFlare's algorithms use ``FLModel.meta``."""

    FEDPROX_MU = "fedprox_mu"
    SCAFFOLD_CTRL_DIFF = "scaffold_c_diff"
    SCAFFOLD_CTRL_GLOBAL = "scaffold_c_global"


def train(function: Any = None, **_: Any) -> Any:
    """Decorate a function that takes the received model as its first argument, and returns the ``FLModel`` to send."""
    if function is None:
        return train

    @functools.wraps(function)
    def train_and_send(*args: Any, **kwargs: Any) -> Any:
        task = receive()
        if task is None:
            return None

        result = _call_with_task(function, task, args, kwargs)
        send(result)
        return result

    return train_and_send


def evaluate(function: Any = None, **_: Any) -> Any:
    """Decorate a function that takes the received model as its first argument, and returns its metrics or one score."""
    if function is None:
        return evaluate

    @functools.wraps(function)
    def evaluate_and_report(*args: Any, **kwargs: Any) -> Any:
        task = receive()
        if task is None:
            return None

        result = _call_with_task(function, task, args, kwargs)
        metrics = dict(result) if isinstance(result, Mapping) else {"score": result}
        if task.kind == "train":
            task.validation = metrics
        else:
            send(FLModel(metrics=metrics))
        return result

    return evaluate_and_report


def _call_with_task(function: Callable[..., Any], task: Task, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Call ``function`` with the task in place of whatever the script passed as the first argument."""
    first_name = next(iter(get_signature(function).parameters))
    kwargs.pop(first_name, None)
    return function(task, *args[1:], **kwargs)


def get_fedprox_mu(model: Task) -> float:
    """Return the plan's proximal coefficient, for a script that adds the term to its own loss."""
    return model.proximal_mu


class PTFedProxLoss:
    """FedProx's term ``mu / 2 * ||w - w0||^2`` (Li et al., MLSys 2020) between the parameters of two torch modules."""

    def __init__(self, mu: float = 0.01) -> None:
        if mu < 0:
            raise ValueError(f"PTFedProxLoss: mu must be at least 0, not {mu}")
        self.mu = mu

    def __call__(self, input: Any, target: Any) -> Any:
        pairs = zip(input.parameters(), target.parameters())
        return self.mu / 2 * sum((local - origin).square().sum() for local, origin in pairs)


def make_keras_fedprox_loss(local_model_weights: Any, global_model_weights: Any, mu: float, loss_fun: Any) -> Any:
    """Return a TensorFlow loss function that adds FedProx's term between two lists of weights to ``loss_fun``."""
    tensorflow = import_module("tensorflow")

    def fedprox_loss(y_true: Any, y_pred: Any) -> Any:
        pairs = zip(local_model_weights, global_model_weights)
        half_squared_distance = sum(tensorflow.nn.l2_loss(local - origin) for local, origin in pairs)
        return loss_fun(y_true, y_pred) + mu * half_squared_distance

    return fedprox_loss


def load_data(data_path: str, require_header: bool = False) -> tuple[Any, Any, int]:
    """Return the features, the labels and the number of rows of a CSV or Excel file whose first column is the label."""
    return load_data_for_range(data_path, 0, None, require_header)


def load_data_for_range(
    data_path: str, start: int, end: int | None, require_header: bool = False
) -> tuple[Any, Any, int]:
    """Return what :func:`load_data` does, for the rows from ``start`` up to but excluding ``end``."""
    pandas = import_module("pandas")
    read = pandas.read_excel if str(data_path).endswith((".xls", ".xlsx")) else pandas.read_csv
    table = read(data_path, header=0 if require_header else None, nrows=end)[start:]

    labels = table.pop(table.columns[0])
    return table.to_numpy(), labels.to_numpy(), len(labels)


class _MissingImport:
    """Defers an import error until the missing module is used."""

    def __init__(self, message: str) -> None:
        self._message = message

    def __call__(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise ImportError(self._message)

    def __getattr__(self, name: str) -> NoReturn:
        raise ImportError(self._message)


def optional_import(module: str, *, name: str = "") -> tuple[Any, bool]:
    """Return a module, or its attribute ``name``, and whether it could be imported."""
    try:
        imported = import_module(module)
        return getattr(imported, name) if name else imported, True
    except (ImportError, AttributeError) as error:
        return _MissingImport(str(error)), False


def get_open_ports(number: int) -> list[int]:
    """Return TCP ports that are free on this machine, as for the rendezvous of a script's ranks."""
    ports = []
    with ExitStack() as stack:  # all stay bound until the end, so that they differ
        for _ in range(number):
            listener = stack.enter_context(socket.socket())
            listener.bind(("127.0.0.1", 0))
            ports.append(listener.getsockname()[1])
    return ports


def register_monai_types() -> None:
    """Do nothing: Hansa sends MONAI's tensors as plain arrays, so no serializer needs to be registered."""
