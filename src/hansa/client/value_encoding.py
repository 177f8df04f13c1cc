"""The encoding of a driver's calls, results and checkpoints: nested Python values as a safetensors file.

Equal values give equal bytes, so a replay can compare calls by their digests. Decoding executes no code.

The structure is stored as JSON, in which everything but a plain scalar is a pair ``[kind, content]``. Arrays and byte
strings are tensors of the file, and their content is the tensor's name.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

import numpy as np

_STRUCTURE: Final = "structure"


class Extension(NamedTuple):
    """How a further type is encoded: a test for it, and its conversions to and from the supported types."""

    matches: Callable[[Any], bool]
    to_plain: Callable[[Any], Any]
    from_plain: Callable[[Any], Any]


def encode_value(value: Any, extensions: Mapping[str, Extension] | None = None) -> bytes:
    """Encode scalars, strings, bytes and NumPy arrays, nested in dicts, lists, tuples and sets.

    >>> decode_value(encode_value({"round": 2, 7: (np.ones(2), b"tree")}))
    {'round': 2, 7: (array([1., 1.]), b'tree')}

    Raises:
        TypeError: the value holds an object of another type.
    """
    tensors: dict[str, Any] = {}

    def store(array: Any) -> str:
        name = str(len(tensors))
        tensors[name] = np.asarray(array, order="C")
        return name

    def describe(item: Any) -> Any:
        if isinstance(item, np.ndarray | np.generic) and item.dtype.kind in "biuf":
            return ["array" if isinstance(item, np.ndarray) else "scalar", store(item)]
        if item is None or isinstance(item, int | float | str):
            return item
        if isinstance(item, bytes):
            return ["bytes", store(np.frombuffer(item, np.uint8))]
        if isinstance(item, Mapping):
            return ["dict", [[describe(key), describe(entry)] for key, entry in item.items()]]
        if isinstance(item, list | tuple):
            return ["list" if isinstance(item, list) else "tuple", [describe(entry) for entry in item]]
        if isinstance(item, set):
            return ["set", [describe(entry) for entry in sorted(item, key=repr)]]

        for kind, extension in (extensions or {}).items():
            if extension.matches(item):
                return [kind, describe(extension.to_plain(item))]
        raise TypeError(
            f"a {type(item).__name__} cannot be stored or sent; use models, numeric arrays, numbers and strings, in"
            " dicts and lists"
        )

    from safetensors.numpy import save

    structure = json.dumps(describe(value)).encode()
    return save({**tensors, _STRUCTURE: np.frombuffer(structure, np.uint8)})


def decode_value(encoded: bytes, extensions: Mapping[str, Extension] | None = None) -> Any:
    """Invert :func:`encode_value`."""
    from safetensors.numpy import load

    tensors = load(encoded)

    def build(node: Any) -> Any:
        if not isinstance(node, list):
            return node

        kind, content = node
        if kind == "array":
            return tensors[content]
        if kind == "scalar":
            return tensors[content][()]
        if kind == "bytes":
            return tensors[content].tobytes()
        if kind == "dict":
            return {build(key): build(entry) for key, entry in content}
        if kind in _COLLECTIONS:
            return _COLLECTIONS[kind](build(entry) for entry in content)
        return (extensions or {})[kind].from_plain(build(content))

    return build(json.loads(tensors[_STRUCTURE].tobytes()))


_COLLECTIONS: Final[Mapping[str, Callable[[Any], Any]]] = {"list": list, "tuple": tuple, "set": set}
