"""A torch module, which may be wrapped or sharded at any depth."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from typing import Any

from hansa.client.tensors import WRAPPER_NAMES, ModelTensor, ModelView, is_torch, match_names


class TorchView(ModelView):
    """Names the tensors as the model would without its wrappers, after an optional ``prefix``.

    Parameters are trainable if they require gradients, and otherwise frozen. Persistent buffers have the role that
    :func:`get_buffer_role` gives them.
    """

    def __init__(self, model: Any, prefix: str = "") -> None:
        self._root = model
        self._prefix = prefix
        self.module = _unwrap(model)

    @property
    def is_sharded(self) -> bool:
        is_fsdp2 = any(hasattr(module, "reshard") for module in self._root.modules())
        return is_fsdp2 or self._find_fsdp1() is not None or super().is_sharded

    def gathered(self) -> contextlib.AbstractContextManager[Any]:
        wrapper = self._find_fsdp1()
        if wrapper is not None:
            context: contextlib.AbstractContextManager[Any] = wrapper.summon_full_params(self._root)
            return context

        # After a forward pass without a backward pass, fully_shard shows temporary copies of the parameters.
        for module in self._root.modules():
            if hasattr(module, "reshard"):
                module.reshard()
        return contextlib.nullcontext()

    def list_tensors(self) -> dict[str, ModelTensor]:
        first_uses: dict[int, tuple[str, ModelTensor]] = {}
        for name, tensor in _walk(self.module, self._prefix):
            first_uses.setdefault(id(tensor.value), (name, tensor))
        return dict(first_uses.values())

    def get_all(self) -> dict[str, Any]:
        # Adapters' state_dict hooks may rename tensors, so these are listed under both names.
        return {**self.get_tree(), **super().get_all()}

    def get_tree(self) -> dict[str, Any]:
        tensors = {name: tensor.value for name, tensor in _walk(self.module, self._prefix)}
        if self._find_fsdp1() is not None:  # its state_dict() cannot be called while the parameters are gathered
            return tensors

        state = {self._prefix + name: value for name, value in self.module.state_dict(keep_vars=True).items()}
        names = match_names(state, tensors)
        return {names[name]: tensor for name, tensor in state.items() if is_torch(tensor)}

    def _find_fsdp1(self) -> Any:
        """Return a ``FullyShardedDataParallel`` in the model; None if there is none."""
        return next(
            (module for module in self._root.modules() if "_fsdp_wrapped_module" in dict(module.named_children())), None
        )


def get_buffer_role(layer: Any, name: str) -> str:
    """Return the role of one of a layer's persistent buffers.

    Each is part of the model, except the count of batches in a library's normalization layer that has a momentum, which
    has no effect.
    """
    if name != "num_batches_tracked" or getattr(layer, "momentum", None) is None:
        return "statistic"

    is_library_layer = getattr(type(layer).forward, "__module__", "").startswith(("torch.", "timm."))
    return "counter" if is_library_layer else "statistic"


def _unwrap(module: Any) -> Any:
    """Return the module inside any number of wrappers."""
    parallel = sys.modules["torch"].nn.parallel
    if isinstance(module, (parallel.DistributedDataParallel, parallel.DataParallel)):
        return _unwrap(module.module)

    if type(module).__module__.startswith(("torch.", "opacus.")):
        for name, child in module.named_children():
            if name in WRAPPER_NAMES:
                return _unwrap(child)
    return module


def _walk(module: Any, prefix: str) -> Iterator[tuple[str, ModelTensor]]:
    """Yield the parameters and persistent buffers in the order of a ``state_dict``, tied ones under each name."""
    from hansa.client.torch_internals import get_children, get_own_buffers, get_own_parameters, is_persistent

    for name, parameter in get_own_parameters(module).items():
        if parameter is not None:
            yield prefix + name, ModelTensor(parameter, "trainable" if parameter.requires_grad else "frozen")

    for name, buffer in get_own_buffers(module).items():
        if buffer is not None and is_persistent(module, name):
            yield prefix + name, ModelTensor(buffer, get_buffer_role(module, name))

    for name, child in get_children(module).items():
        if child is not None:
            yield from _walk(_unwrap(child), f"{prefix}{name}.")
