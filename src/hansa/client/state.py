"""Decides which entries of a model's state the parties exchange, for scripts and for the learners alike.

The model is its whole state, so an entry that no gradient trains is exchanged whatever its dtype. There are two exceptions.
A framework may know that an entry is mere bookkeeping, such as a random state. And an entry may not fit into the flat vector,
such as the packed weights of a quantized base. :mod:`hansa.core.encoded_tensors` says how the others are held there.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

import numpy as np

from hansa.client.tensors import ModelTensor, get_dtype, to_array

_FLOATS: Final = ("float64", "float32", "float16", "bfloat16")
_MAX_INTEGER: Final = 2**24
"""The magnitude up to which float32 holds every integer."""
_MIN_ROOM: Final = 2**18
"""The number of integers that a model may exchange even if it trains fewer parameters."""


def choose_roles(tensors: Mapping[str, ModelTensor]) -> dict[str, str]:
    """Return each tensor's role: the one that its framework declares, or ``"counter"`` for a statistic that does not fit.

    Integers may at most double the size of a message. The smallest tensors come first.

    >>> order, seed = ModelTensor(np.arange(3), "statistic"), ModelTensor(np.array(2**40), "statistic")
    >>> choose_roles({"order": order, "seed": seed})
    {'order': 'statistic', 'seed': 'counter'}
    """
    roles = {name: tensor.role for name, tensor in tensors.items()}
    others = [name for name, (value, role) in tensors.items() if role == "statistic" and not _is_dense_float(value)]
    if not others:
        return roles

    trained = sum(_count_elements(value) for value, role in tensors.values() if role == "trainable")
    room = max(trained, _MIN_ROOM)
    for name in sorted(others, key=lambda name: _count_elements(tensors[name].value)):
        value = tensors[name].value
        size = _count_elements(value)
        if size <= room and _has_small_integers(value):
            room -= size
        else:
            roles[name] = "counter"

    return roles


def is_random_state(tensor: Any) -> bool:
    """Return whether an array has the form of a random key of JAX or Keras. Each party needs its own."""
    dtype = get_dtype(tensor)
    return dtype.startswith(("key", "fry")) or (dtype == "uint32" and tuple(np.shape(tensor))[-1:] == (2,))


def _count_elements(tensor: Any) -> int:
    return math.prod(np.shape(tensor))


def _is_dense(tensor: Any) -> bool:
    return "sparse" not in str(getattr(tensor, "layout", ""))


def _is_dense_float(tensor: Any) -> bool:
    return get_dtype(tensor) in _FLOATS and _is_dense(tensor)


def _has_small_integers(tensor: Any) -> bool:
    is_integer = get_dtype(tensor).startswith(("bool", "int", "uint"))
    if not is_integer or not _is_dense(tensor) or getattr(tensor, "is_meta", False):
        return False

    values, _ = to_array(tensor)
    return bool((np.abs(values.astype(np.float64)) <= _MAX_INTEGER).all())
