"""A Flower ``RecordDict`` as safetensors, which unlike protobuf has no 2 GB limit.

Every array and byte string becomes a tensor of bytes. The metadata entry ``records`` holds the rest as JSON: a list of
``[name, kind, values]``, in which ``{"bytes": tensor}`` and ``{"array": [dtype, shape, stype, bytes]}`` refer to the tensors.
``{"value": bytes}`` holds anything else that a driver could send.
"""

from __future__ import annotations

import importlib
import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from hansa.client.value_encoding import Extension, decode_value, encode_value

Arrays = dict[str, npt.NDArray[Any]]

_COUNTER: Final = "counter/"
_LENGTH_BYTES: Final = 8
"""A safetensors file starts with the length of its JSON header."""
_EXTENSIONS: Final = {
    "tensor": Extension(
        matches=lambda value: hasattr(value, "detach"),
        to_plain=lambda tensor: (tensor.detach().cpu().numpy(), tensor.requires_grad),
        from_plain=lambda plain: importlib.import_module("torch").tensor(plain[0], requires_grad=plain[1]),
    ),
    "parameters": Extension(
        matches=lambda value: type(value).__name__ == "ParameterList",
        to_plain=list,
        from_plain=lambda tensors: importlib.import_module("torch").nn.ParameterList(tensors),  # noqa: PLW0108
    ),
    "sequence": Extension(lambda value: isinstance(value, Sequence), list, list),  # such as a list in Hydra's config
}


def encode_records(records: Any) -> bytes:
    """Encode a ``RecordDict``. Equal records in the same order give the same bytes."""
    return encode_state(records, {})


def decode_records(encoded: bytes) -> Any:
    """Return the ``RecordDict`` that :func:`encode_records` encoded, in its order.

    Raises:
        ValueError: the bytes are malformed.
    """
    records, _ = decode_state(encoded)
    return records


def encode_state(records: Any, counters: Mapping[str, npt.NDArray[Any]]) -> bytes:
    """Encode a party's ``context.state`` together with its counters, the model's arrays that stay with it."""
    from safetensors.numpy import save

    from hansa.client.flower_api import ArrayRecord, MetricRecord

    tensors: Arrays = {_COUNTER + name: np.asarray(array, order="C") for name, array in counters.items()}
    kinds = {ArrayRecord: "array", MetricRecord: "metric"}

    tree = []
    for name, record in records.items():
        values = {key: _encode_value(value, tensors) for key, value in record.items()}
        kind = next((kind for record_type, kind in kinds.items() if isinstance(record, record_type)), "config")
        tree.append([name, kind, values])
    return save(tensors, {"records": json.dumps(tree)})


def decode_state(encoded: bytes) -> tuple[Any, Arrays]:
    """Return the ``RecordDict`` and the counters that :func:`encode_state` encoded.

    Raises:
        ValueError: the bytes are malformed.
    """
    from safetensors import SafetensorError
    from safetensors.numpy import load

    from hansa.client.flower_api import ArrayRecord, ConfigRecord, MetricRecord, RecordDict

    kinds = {"array": ArrayRecord, "metric": MetricRecord, "config": ConfigRecord}
    records = RecordDict()
    try:
        tensors = load(encoded)
        header_length = int.from_bytes(encoded[:_LENGTH_BYTES], "little")
        header = json.loads(encoded[_LENGTH_BYTES : _LENGTH_BYTES + header_length])
        for name, kind, values in json.loads(header["__metadata__"]["records"]):
            records[name] = kinds[kind]({key: _decode_value(node, tensors) for key, node in values.items()})
    except (SafetensorError, KeyError, TypeError, ValueError, AttributeError, RecursionError) as error:
        raise ValueError(f"malformed Flower records: {type(error).__name__}: {error}") from None

    counters = {name.removeprefix(_COUNTER): array for name, array in tensors.items() if name.startswith(_COUNTER)}
    return records, counters


def _encode_value(value: Any, tensors: Arrays) -> Any:
    """Return a record's value as JSON data, and move its bytes into ``tensors``."""
    if isinstance(value, int | float | str):
        return value
    if isinstance(value, list):
        return [_encode_value(item, tensors) for item in value]
    if isinstance(value, bytes):
        key = f"bytes/{len(tensors)}"
        tensors[key] = np.frombuffer(value, np.uint8)
        return {"bytes": key}
    if hasattr(value, "stype"):
        return {"array": [value.dtype, list(value.shape), value.stype, _encode_value(value.data, tensors)]}

    # Before flwr 1.8, a simulation pickled its messages, so their configs and metrics may hold arrays and containers.
    return {"value": _encode_value(encode_value(value, _EXTENSIONS), tensors)}


def _decode_value(node: Any, tensors: Arrays) -> Any:
    if isinstance(node, list):
        return [_decode_value(item, tensors) for item in node]
    if not isinstance(node, dict):
        return node
    if "value" in node:
        return decode_value(_decode_value(node["value"], tensors), _EXTENSIONS)
    if "array" not in node:
        # A tensor can be used only once, so that a small input cannot decode to a huge record.
        return tensors.pop(node["bytes"]).tobytes()

    from hansa.client.flower_api import make_array

    dtype, shape, stype, data = node["array"]
    return make_array(dtype, shape, stype, _decode_value(data, tensors))
