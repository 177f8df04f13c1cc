"""Snapshots of a module's Python attributes, such as counters or moving averages, which its forward pass may mutate.

Restoring them before each local training keeps the result independent of earlier trainings.
"""

from __future__ import annotations

import copy
import logging
import weakref
from enum import Enum
from functools import partial
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any, NamedTuple, final

import numpy as np
import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from hansa.client.torch_internals import get_version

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
"""The types whose values are restored by reference, without a copy."""
_MODULE_INTERNALS = frozenset(vars(nn.Module()))


class _Namespace(NamedTuple):
    """A submodule's ``__dict__``, the names that it had, and its values that are restored by reference."""

    attributes: dict[str, Any]
    names: frozenset[str]
    references: dict[str, Any]


class _SavedTensor(NamedTuple):
    """A tensor attribute. PyTorch raises a tensor's ``version`` with each change in place."""

    attributes: dict[str, Any]
    name: str
    original: torch.Tensor
    version: int
    backup: torch.Tensor


class _SavedContainer(NamedTuple):
    """A list, tuple, set or dict of plain values, in which a comparison with ``backup`` shows any change."""

    attributes: dict[str, Any]
    name: str
    original: Any
    backup: Any


class _SavedList(NamedTuple):
    """A list of the module's own parts or of weak references, such as a recurrent layer's list of its weights."""

    original: list[Any]
    items: tuple[Any, ...]


@final
class Attributes:
    """A snapshot of every submodule's attributes, excluding parameters, buffers, children and hooks.

    Copying is slow, so each attribute is restored in the cheapest way that is safe for it:

    - Atoms, and references to the module's own parts, are rebound. Lists of such references are refilled.
    - Tensors and plain containers are copied back only if they have changed.
    - Other objects give no sign of a change, so they are copied back every time.

    Attributes that cannot be copied, such as open files, are left alone.
    """

    def __init__(self, module: nn.Module) -> None:
        # As the memo of deepcopy, this makes a copy refer to the module's own parts instead of duplicating them.
        self._shared = {id(member): member for member in (*module.modules(), *module.parameters(), *module.buffers())}
        self._namespaces: list[_Namespace] = []
        self._tensors: list[_SavedTensor] = []
        self._containers: list[_SavedContainer] = []
        self._lists: list[_SavedList] = []
        self._object_locations: list[tuple[dict[str, Any], str]] = []

        objects = []
        for submodule in module.modules():
            attributes = vars(submodule)
            references = {}
            for name, value in attributes.items():
                if name in _MODULE_INTERNALS:
                    continue

                if id(value) in self._shared or _is_atom(value):
                    references[name] = value
                elif isinstance(value, torch.Tensor):
                    self._tensors.append(
                        _SavedTensor(attributes, name, value, get_version(value), value.detach().clone())
                    )
                elif _is_plain(value):
                    self._containers.append(_SavedContainer(attributes, name, value, copy.deepcopy(value)))
                elif type(value) is list and all(map(self._is_reference, value)):
                    references[name] = value
                    self._lists.append(_SavedList(value, tuple(value)))
                elif self._can_copy(value):
                    self._object_locations.append((attributes, name))
                    objects.append(value)

            self._namespaces.append(_Namespace(attributes, frozenset(attributes), references))

        # The objects are copied together, which preserves references between them.
        self._object_backups = copy.deepcopy(objects, dict(self._shared))

    def restore(self) -> None:
        """Restore every submodule's attributes from the snapshot."""
        for attributes, names, references in self._namespaces:
            attributes.update(references)
            if len(attributes) > len(names):  # a forward pass has added attributes
                for name in attributes.keys() - names:
                    del attributes[name]

        for attributes, name, tensor, version, tensor_backup in self._tensors:
            if attributes.get(name) is not tensor or get_version(tensor) != version:
                attributes[name] = tensor_backup.clone()

        for attributes, name, original, backup in self._containers:
            if attributes.get(name) is not original or original != backup:
                attributes[name] = copy.deepcopy(backup)

        for references_list, items in self._lists:
            references_list[:] = items

        if self._object_backups:
            objects = copy.deepcopy(self._object_backups, dict(self._shared))
            for (attributes, name), value in zip(self._object_locations, objects, strict=True):
                attributes[name] = value

    def _is_reference(self, value: Any) -> bool:
        return id(value) in self._shared or isinstance(value, weakref.ref)

    def _can_copy(self, value: Any) -> bool:
        try:
            copy.deepcopy(value, dict(self._shared))
        except Exception:  # an object of the user: copying it may raise anything
            return False
        return True


def describe_attributes(module: nn.Module) -> list[Any]:
    """Return a description of every submodule's attributes, which differs from an earlier one if any has changed.

    The description of an object whose state is hidden, such as a generator of random numbers, equals no other.
    """
    visited = {id(submodule) for submodule in module.modules()}

    def describe(value: Any) -> Any:
        if isinstance(value, (*_ATOMS, np.generic, np.dtype, weakref.ref, PurePath, logging.Logger)):
            return repr(value)
        if isinstance(value, torch.Tensor):
            return _Identity(value), get_version(value)
        if isinstance(value, np.ndarray):
            return value.tobytes()
        if id(value) in visited:
            return id(value)

        visited.add(id(value))
        if isinstance(value, dict):
            return [(describe(key), describe(item)) for key, item in value.items()]
        if isinstance(value, list | tuple | set | frozenset):
            return [describe(item) for item in value]
        if isinstance(value, partial):
            return [describe(part) for part in (value.func, value.args, value.keywords)]
        if getattr(value, "__dict__", None):
            return describe(vars(value))
        return object()

    descriptions: list[Any] = []
    for submodule in module.modules():
        attributes = vars(submodule).items()
        descriptions.append(submodule.training)
        descriptions += [(name, describe(value)) for name, value in attributes if name not in _MODULE_INTERNALS]

    return descriptions


@final
class _Identity:
    """Equals another instance only for the same object, which it keeps alive so that no other can take its ``id``."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and other.value is self.value

    def __hash__(self) -> int:
        return id(self.value)


def _is_atom(value: Any) -> bool:
    """Return whether ``value`` is restored by reference, because it is immutable or must not be copied."""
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
