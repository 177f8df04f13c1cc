"""Nested state, such as an optimizer's ``state_dict``, in a safetensors file. Reading one never runs pickled code."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from safetensors import safe_open
from safetensors.torch import save_file

from hansa.client.round_spec import UnsupportedTraining

_CONTAINERS: Final[Mapping[str, Callable[[list[Any]], Any]]] = {
    "list": list,
    "tuple": tuple,
    "set": set,
    "dict": dict,
    "counter": lambda pairs: Counter(dict(pairs)),
}


def write_state(path: Path, state: Any) -> None:
    """Write tensors, arrays, numbers, strings and bytes, nested in lists, tuples, sets and dicts.

    Raises:
        UnsupportedTraining: the state holds another kind of object.
    """
    tensors: dict[str, torch.Tensor] = {}

    def encode(value: Any, where: str) -> Any:
        if isinstance(value, np.generic):
            value = value.item()

        if value is None or isinstance(value, (int, float, str)):
            return value
        if isinstance(value, bytes):
            return ["bytes", value.hex()]

        if isinstance(value, torch.Tensor) or (isinstance(value, np.ndarray) and value.dtype.kind in "biuf"):
            tensor = value if isinstance(value, torch.Tensor) else torch.from_numpy(value.copy())
            # Cloned, because safetensors rejects tensors that share memory.
            name = str(len(tensors))
            tensors[name] = tensor.detach().to("cpu", copy=True).contiguous()
            return ["tensor" if tensor is value else "array", name]

        if isinstance(value, Mapping):
            pairs = [["tuple", [encode(key, where), encode(item, f"{where}[{key!r}]")]] for key, item in value.items()]
            return ["counter" if isinstance(value, Counter) else "dict", pairs]

        for kind in (list, tuple, set):
            if isinstance(value, kind):
                return [kind.__name__, [encode(item, f"{where}[{index}]") for index, item in enumerate(value)]]

        raise UnsupportedTraining(
            f"{where} is a {type(value).__name__}, which cannot be saved between rounds; store tensors, numbers,"
            " strings, lists and dicts, such as a state_dict"
        )

    tree = json.dumps(encode(state, "state"))
    save_file(tensors, path, {"tree": tree})


def read_state(path: Path) -> Any:
    """Return the state that :func:`write_state` wrote, with its tensors on the CPU."""
    with safe_open(path, "pt") as file:

        def decode(node: Any) -> Any:
            if not isinstance(node, list):
                return node

            kind, content = node
            if kind in _CONTAINERS:
                return _CONTAINERS[kind]([decode(item) for item in content])
            if kind == "bytes":
                return bytes.fromhex(content)

            tensor = file.get_tensor(content).clone()  # detached from the file, which a later round removes
            return tensor if kind == "tensor" else tensor.numpy()

        return decode(json.loads(file.metadata()["tree"]))
