"""A snapshot of everything that a forward pass can change in a module, so that no example leaves a trace in it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, final

import torch
from torch import nn

from hansa.learners.torch.model.attributes import Attributes

_REGISTRIES = tuple(name for name, value in vars(nn.Module()).items() if isinstance(value, dict))
"""The dictionaries in which a module registers its parameters, buffers, children and hooks."""


@final
class Snapshot:
    """A copy of a module's parameters, buffers, attributes, children and hooks.

    Restoring is unconditional, because a write through ``.data`` or NumPy leaves no sign that could trigger it. State
    outside the module, such as a global variable or a closure, is not covered.

    Args:
        module: the module.
        skip_values: tensors whose values are not copied, because the caller restores them or nothing writes to them.
    """

    def __init__(self, module: nn.Module, skip_values: Iterable[torch.Tensor] = ()) -> None:
        namespaces = [vars(submodule) for submodule in module.modules()]

        # Each registry is kept with a copy of its entries.
        self._registries: list[tuple[dict[Any, Any], dict[Any, Any]]] = []
        for namespace in namespaces:
            for name in _REGISTRIES:
                registry = namespace.get(name)
                if isinstance(registry, dict):
                    self._registries.append((registry, dict(registry)))
        self._attributes = Attributes(module)

        # A tensor can be a plain attribute too, and several layers can share one.
        unregistered = []
        for namespace in namespaces:
            unregistered += [value for value in namespace.values() if isinstance(value, torch.Tensor)]
        tensors = {id(tensor): tensor for tensor in (*module.parameters(), *module.buffers(), *unregistered)}

        # A forward pass can assign other memory to a tensor's ``data``, which ``_bindings`` undoes. It can also write
        # into the tensor's memory, which is undone by copying ``_values`` back to ``_storages``.
        self._bindings = [(tensor, tensor.data, tensor.requires_grad) for tensor in tensors.values()]
        skipped = set(map(id, skip_values))
        self._storages = [_unexpand(data) for tensor, data, _ in self._bindings if id(tensor) not in skipped]
        self.save_values()

    def save_values(self) -> None:
        """Make the tensors' current values the ones that :meth:`restore` writes."""
        self._values = [storage.clone() for storage in self._storages]

    def restore(self) -> None:
        """Undo every change to the module since the snapshot, except to its train/eval modes."""
        for registry, entries in self._registries:
            if registry or entries:
                registry.clear()
                registry.update(entries)

        for storage, value in zip(self._storages, self._values, strict=True):
            storage.copy_(value)

        for tensor, data, requires_grad in self._bindings:
            tensor.data = data
            if tensor.is_leaf:
                tensor.requires_grad = requires_grad
                tensor.grad = None

        self._attributes.restore()


def _unexpand(tensor: torch.Tensor) -> torch.Tensor:
    """Return a view without broadcast dimensions, to which ``copy_`` refuses to write."""
    if tensor.layout != torch.strided:
        return tensor

    # A broadcast dimension has the stride 0, so its first entry covers all of its memory.
    index = tuple(slice(None) if stride else slice(1) for stride in tensor.stride())
    return tensor[index]
