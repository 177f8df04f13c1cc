"""The Python state that a model's code keeps outside its modules: class attributes, closures and global variables."""

from __future__ import annotations

import itertools
from collections import deque
from contextlib import suppress
from types import FunctionType, SimpleNamespace
from typing import Any, Final

import numpy as np
import torch
from torch import nn

from hansa.client.torch_internals import get_version

_MAX_ITEMS: Final = 100
"""Only a container's length and first items count, because a global variable may hold a whole data set."""


def describe_outer_state(module: nn.Module) -> list[Any]:
    """Return a description that differs from an earlier one if the model has changed such a variable.

    The search stays in the Python modules that define the model's own classes and functions. Beyond them, it would find
    the caches of libraries.
    """
    layers = list(module.modules())
    roots: list[Any] = [kind for layer in layers for kind in type(layer).__mro__[:-1]]
    roots += [value for layer in layers for value in vars(layer).values() if isinstance(value, FunctionType)]
    homes = {root.__module__ for root in roots if not str(root.__module__).startswith("torch.")}
    visited = set(map(id, layers))

    def describe(value: Any) -> Any:
        if isinstance(value, int | float | str | np.generic | itertools.count):
            return repr(value)
        if isinstance(value, torch.Tensor):
            return id(value), get_version(value)
        if isinstance(value, np.ndarray):
            return value.flat[:_MAX_ITEMS].tobytes()
        if id(value) in visited:
            return None

        visited.add(id(value))
        if isinstance(value, dict | list | tuple | set | deque):
            items = value.values() if isinstance(value, dict) else value
            return len(value), [describe(item) for item in itertools.islice(items, _MAX_ITEMS)]
        if isinstance(value, SimpleNamespace) or getattr(value, "__module__", None) in homes:
            return [describe(item) for item in _list_variables(value)]
        return None

    return [describe(root) for root in roots]


def _list_variables(owner: Any) -> list[Any]:
    """Return the attributes of an object or class; for a function, also the outer variables that it names."""
    variables = list(getattr(owner, "__dict__", {}).values())
    if isinstance(owner, FunctionType):
        variables += [owner.__defaults__, *map(owner.__globals__.get, owner.__code__.co_names)]
        for cell in owner.__closure__ or ():
            with suppress(ValueError):  # the variable is not yet assigned
                variables.append(cell.cell_contents)

    return variables
