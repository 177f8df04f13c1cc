"""The instructions and results of Flower's ``Client`` API, such as ``FitIns`` and ``FitRes``, as records.

flwr's own conversions are private, have moved and been renamed, and do not exist before 1.8. Those here use the same
layout, which a ``ClientApp`` expects: each field of a ``FitRes`` is a record named ``fitres.FIELD``, and so on.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, Final

import flwr
from flwr import common

from hansa.client import flower_api as api

METHODS: Final = {
    "train": ("fit", common.FitIns, common.FitRes),
    "evaluate": ("evaluate", common.EvaluateIns, common.EvaluateRes),
    "get_parameters": ("get_parameters", common.GetParametersIns, common.GetParametersRes),
    "get_properties": ("get_properties", common.GetPropertiesIns, common.GetPropertiesRes),
}
"""By message type: the client's method, and the classes of its argument and its result."""

_NUMBERS: Final = ("loss", "num_examples")
_NO_TENSORS: Final = "_empty"
"""The name of the array that holds the type of parameters without tensors."""


def pack(kind: type, value: Any) -> Any:
    """Return the ``RecordDict`` of an instruction or a result of this class.

    Raises:
        TypeError: the value is of another class.
    """
    if not isinstance(value, kind):
        raise TypeError(f"expected a {kind.__name__}, not a {type(value).__name__}")

    records = {}
    for field in dataclasses.fields(kind):
        item = getattr(value, field.name)
        if field.name == "parameters":
            record = pack_parameters(item)
        elif field.name == "status":
            record = api.ConfigRecord({"code": item.code.value, "message": item.message})
        elif field.name in _NUMBERS:
            record = api.MetricRecord({field.name: item})
        else:
            record = api.ConfigRecord(dict(item))
        records[f"{kind.__name__.lower()}.{field.name}"] = record
    return api.make_records(records)


def unpack(kind: type, content: Any) -> Any:
    """Invert :func:`pack`."""
    records = dict(content.items())
    fields: dict[str, Any] = {}
    for field in dataclasses.fields(kind):
        record = records[f"{kind.__name__.lower()}.{field.name}"]
        if field.name == "parameters":
            tensors = [array.data for name, array in record.items() if name != _NO_TENSORS]
            fields[field.name] = common.Parameters(tensors, next((array.stype for array in record.values()), ""))
        elif field.name == "status":
            fields[field.name] = common.Status(common.Code(record["code"]), record["message"])
        else:
            fields[field.name] = record[field.name] if field.name in _NUMBERS else dict(record.items())
    return kind(**fields)


def pack_parameters(parameters: Any) -> Any:
    """Return the ``ArrayRecord`` of a ``Parameters`` object.

    Raises:
        TypeError: the value is none. On Ray, some programs pass Python objects in its place.
    """
    if not hasattr(parameters, "tensors"):  # Hydra turns a dataclass into a DictConfig with the same fields
        raise TypeError(f"the parameters are a {type(parameters).__name__}; serialize them into a Parameters object")

    tensors = {str(index): tensor for index, tensor in enumerate(parameters.tensors)}
    if not tensors and api.VERSION >= (1, 9):
        tensors[_NO_TENSORS] = b""
    return api.ArrayRecord(
        {name: api.make_array("", (), parameters.tensor_type, data) for name, data in tensors.items()}
    )


def make_client_app(client_fn: Callable[[Any], Any]) -> Any:
    """Return a ``ClientApp`` that has the clients of a ``client_fn`` answer."""
    return flwr.client.ClientApp(client_fn) if api.VERSION >= (1, 8) else _ClientApp(client_fn)


def to_client(client: Any) -> Any:
    """Return a ``Client`` for a ``Client`` or a ``NumPyClient``."""
    return client.to_client() if hasattr(client, "to_client") else flwr.client.app.to_client(client)


class _ClientApp:
    """Stands in for ``ClientApp`` before flwr 1.8, with the attributes by which an app with a ``client_fn`` is known."""

    _mods = ()

    def __init__(self, client_fn: Callable[[str], Any]) -> None:
        self._call = client_fn

    def __call__(self, message: Any, context: Any) -> Any:
        method, instruction_kind, result_kind = METHODS[message.metadata.message_type]
        client = to_client(self._call(str(context.node_config["partition-id"])))
        result = getattr(client, method)(unpack(instruction_kind, message.content))
        return api.make_reply(pack(result_kind, result), message)
