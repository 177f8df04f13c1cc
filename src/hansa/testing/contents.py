"""Extract the arrays and numbers nested in a value, for assertions on message contents."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
import numpy as np

from hansa.core.params import Params
from hansa.core.tensor import Array, Tensor


def arrays(value: object) -> list[Array]:
    """Return every array inside a message, a state or another value, in the order of the fields.

    >>> from hansa.horizontal import TrainTask
    >>> task = TrainTask(1, Params.of({"w": np.ones(2)}), shared={"c": Tensor(np.zeros(3))})
    >>> [array.tolist() for array in arrays(task)]
    [[1.0, 1.0], [0.0, 0.0, 0.0]]
    """
    return [leaf for leaf in _leaves(value) if isinstance(leaf, np.ndarray)]


def results(value: object) -> Array:
    """Return all floats and array elements in a result as one float64 vector, in serialization order.

    >>> from hansa.horizontal import SiteEvaluation
    >>> results(SiteEvaluation(3, {"loss": 0.25, "accuracy": 1.0}, 7)).tolist()
    [1.0, 0.25]
    """
    parts = [np.ravel(leaf) for leaf in _leaves(value) if isinstance(leaf, np.ndarray | float)]
    return np.concatenate([np.zeros(0), *parts]).astype(np.float64)


def numbers(value: object) -> set[float]:
    """Return the set of non-integer floats in a value, including array elements.

    Integers are ignored because counts and labels appear in every message.

    >>> from hansa.horizontal import SiteEvaluation
    >>> sorted(numbers(SiteEvaluation(3, {"loss": 0.25, "accuracy": 1.0}, 7)))
    [0.25]
    """
    floats: set[float] = set()
    for leaf in _leaves(value):
        if isinstance(leaf, float):
            floats.add(leaf)
        elif isinstance(leaf, np.ndarray) and leaf.dtype.kind == "f":
            floats.update(leaf.ravel().tolist())

    return {number for number in floats if number % 1}


def _leaves(value: Any) -> Iterator[Any]:
    """Yield the values nested in mappings, sequences and structs, depth first. Models and tensors yield their array."""
    if isinstance(value, Params):
        yield value.flat
    elif isinstance(value, Tensor):
        yield value.array
    elif isinstance(value, Mapping):
        for name in sorted(value):  # maps are serialized in key order
            yield from _leaves(value[name])
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _leaves(item)
    elif isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            yield from _leaves(getattr(value, name))
    else:
        yield value
