"""Serialization of call arguments and results between the pool and its workers, using Hansa's codec instead of pickle.

Supported values are numbers, strings, bytes, arrays and tensors, and lists, tuples, dicts, messages and other frozen
records of these. Functions and record classes are sent by name, since both ends run the same program. A received value
equals the sent one and shares no memory with it.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Sequence
from dataclasses import fields, is_dataclass
from typing import Any, Final

import msgspec
import numpy as np

from hansa.core.params import Params
from hansa.core.tensor import Array, Tensor

_INT64_LIMIT: Final = 1 << 63


class Unpackable(Exception):
    """A value cannot be serialized, so the call must run locally."""


def pack(value: Any) -> Any:
    """Convert ``value`` to types that a frame can hold: a plain value, or a list of its kind followed by its parts.

    Raises:
        Unpackable: it contains an unsupported type.
    """
    # The exact type is tested where a subclass, such as a NumPy float or a named tuple, would not come back as itself.
    if value is None or isinstance(value, bool | str | bytes) or type(value) is float:
        return value
    if type(value) is int:
        return value if -_INT64_LIMIT <= value < _INT64_LIMIT else ["int", str(value)]
    if isinstance(value, Tensor):
        return ["tensor", _to_tensor(value.array).cast(value.dtype)]
    if isinstance(value, np.ndarray):
        return ["array", _to_tensor(value)]
    if isinstance(value, np.generic):
        return ["scalar", _to_tensor(np.asarray(value))]
    if type(value) in (list, tuple, frozenset):
        return [type(value).__name__, *map(pack, value)]
    if type(value) is dict:
        return ["dict", *([pack(key), pack(item)] for key, item in value.items())]
    if isinstance(value, Params):
        return ["params", _to_tensor(value.flat), pack(value.layout)]

    # Anything else must be a record, which is rebuilt from its class and its fields.
    module, name = get_import_name(type(value))
    values = [pack(getattr(value, field)) for field in _list_fields(type(value))]
    return ["record", module, name, *values]


def _to_tensor(array: Any) -> Tensor:
    """Wrap an array for the codec, or raise :class:`Unpackable` if it would not come back the same."""
    # A different memory layout could change the rounding of a sum.
    if array.dtype.kind not in "biuf" or not array.flags.c_contiguous:
        raise Unpackable(f"cannot serialize an array of {array.dtype} that is non-numeric or not C-contiguous")
    return Tensor(array)


def _list_fields(kind: type[Any]) -> Sequence[str]:
    """Return the constructor fields of a record class; its other attributes are derived from them."""
    if issubclass(kind, msgspec.Struct):
        return kind.__struct_fields__
    if is_dataclass(kind):
        return [field.name for field in fields(kind) if field.init]
    raise Unpackable(f"cannot serialize type {kind.__name__}")


def unpack(packed: Any) -> Any:
    """Invert :func:`pack`."""
    if not isinstance(packed, list):
        return packed

    kind, *rest = packed
    match kind:
        case "int":
            return int(rest[0])
        case "tensor":
            return Tensor(rest[0].array.copy()).cast(rest[0].dtype)
        case "array":
            return _to_array(rest[0])
        case "scalar":
            return _to_array(rest[0])[()]
        case "list":
            return [unpack(item) for item in rest]
        case "tuple":
            return tuple(unpack(item) for item in rest)
        case "frozenset":
            return frozenset(unpack(item) for item in rest)
        case "dict":
            return {unpack(key): unpack(item) for key, item in rest}
        case "params":
            flat, layout = rest
            return Params(flat.array.copy(), unpack(layout))

    # The remaining kind is "record".
    module, name, *values = rest
    record_class = import_by_name(module, name)
    arguments = dict(zip(_list_fields(record_class), map(unpack, values), strict=True))
    return record_class(**arguments)


def _to_array(tensor: Tensor) -> Array:
    # Tensor.array widens 16-bit floats to float32, but an array must round-trip with its dtype.
    return tensor.array.astype(tensor.dtype)


def get_import_name(obj: Callable[..., Any]) -> tuple[str, str]:
    """Return the module and name of a function or class.

    Raises:
        Unpackable: it is not importable by name, like a method or a nested function.
    """
    module = getattr(obj, "__module__", None)
    name = getattr(obj, "__qualname__", "")
    if not isinstance(module, str) or getattr(sys.modules.get(module), name, None) is not obj:
        raise Unpackable(f"{obj!r} is not importable by name")
    return module, name


def import_by_name(module: str, name: str) -> Any:
    """Import a function or class by module and name."""
    return getattr(importlib.import_module(module), name)
