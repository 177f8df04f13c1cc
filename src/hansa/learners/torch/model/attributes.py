"""Snapshots of a module's Python attributes, such as counters or moving averages, which its forward pass may mutate.

Restoring them before each local training keeps the result independent of earlier trainings.
"""

from __future__ import annotations

import copy
from enum import Enum
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any, final

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

_ATOMS = (
    int,
    float,
    complex,
    str,
    bytes,
    type(None),
    type,
    Enum,
    range,
    slice,
    torch.dtype,
    torch.device,
    torch.Size,
    FunctionType,
    BuiltinFunctionType,
    MethodType,
    RemovableHandle,
)
_MODULE_INTERNALS = frozenset(vars(nn.Module()))


@final
class Attributes:
    """A snapshot of every submodule's attributes, excluding parameters, buffers, children and hooks.

    Attributes that cannot be copied, such as open files, are left alone.
    """

    def __init__(self, module: nn.Module) -> None:
        self._shared = {id(member): member for member in (*module.modules(), *module.parameters(), *module.buffers())}
        self._parts: list[tuple[dict[str, Any], frozenset[str], dict[str, Any]]] = []
        self._compared: list[tuple[dict[str, Any], str, Any, Any]] = []
        self._tensors: list[tuple[dict[str, Any], str, torch.Tensor, int, torch.Tensor]] = []
        self._copied: list[tuple[dict[str, Any], str]] = []

        values = []
        for submodule in module.modules():
            attributes = vars(submodule)
            fixed = {}
            for name, value in attributes.items():
                if name in _MODULE_INTERNALS or id(value) in self._shared or _is_atom(value):
                    if name not in _MODULE_INTERNALS:
                        fixed[name] = value
                elif isinstance(value, torch.Tensor):
                    self._tensors.append((attributes, name, value, value._version, value.detach().clone()))
                elif _is_plain(value):
                    self._compared.append((attributes, name, value, copy.deepcopy(value)))
                elif self._can_copy(value):
                    self._copied.append((attributes, name))
                    values.append(value)

            self._parts.append((attributes, frozenset(attributes), fixed))

        self._values = copy.deepcopy(values, dict(self._shared))

    def restore(self) -> None:
        """Restore every submodule's attributes from the snapshot."""
        for attributes, names, fixed in self._parts:
            attributes.update(fixed)
            if len(attributes) > len(names):
                for name in attributes.keys() - names:
                    del attributes[name]

        for attributes, name, tensor, version, value in self._tensors:
            if attributes.get(name) is not tensor or tensor._version != version:
                attributes[name] = value.clone()

        for attributes, name, original, value in self._compared:
            if attributes.get(name) is not original or original != value:
                attributes[name] = copy.deepcopy(value)

        if self._values:
            for (attributes, name), value in zip(
                self._copied, copy.deepcopy(self._values, dict(self._shared)), strict=True
            ):
                attributes[name] = value

    def _can_copy(self, value: Any) -> bool:
        try:
            copy.deepcopy(value, dict(self._shared))
        except Exception:  # an object of the user: copying it may raise anything
            return False
        return True


def _is_atom(value: Any) -> bool:
    if type(value).__module__.startswith("bitsandbytes.") and not isinstance(value, torch.Tensor):
        return True  # its state objects hold the quantized weights, which a first forward pass moves there
    if type(value) is list and value and all(isinstance(item, RemovableHandle) for item in value):
        return True  # the copy of a hook's handle refers to nothing, and cannot be copied again
    return isinstance(value, _ATOMS) or (type(value) is tuple and all(map(_is_atom, value)))


def _is_plain(value: Any) -> bool:
    """Return whether ``value`` is a container whose equality compares its whole content."""
    if type(value) in (list, tuple, set):
        return all(_is_atom(item) or _is_plain(item) for item in value)
    return type(value) is dict and all(_is_atom(item) or _is_plain(item) for item in value.values())
