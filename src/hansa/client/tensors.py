"""Conversion between a script's tensors and exchanged arrays. PyTorch is used only if the script has imported it."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from typing import Any

import numpy as np
from safetensors.numpy import save_file


def to_array(tensor: Any) -> tuple[Any, str]:
    """Return a tensor as a contiguous array, and its dtype. bfloat16, which NumPy lacks, is widened to float32."""
    if hasattr(tensor, "detach"):
        dtype = str(tensor.dtype).removeprefix("torch.")
        if hasattr(tensor, "full_tensor"):  # a DTensor, which is sharded across ranks
            tensor = tensor.full_tensor()
        tensor = tensor.detach().cpu()
        if dtype == "bfloat16":
            tensor = tensor.float()
        return np.asarray(tensor.numpy(), order="C"), dtype

    array = np.asarray(tensor, order="C")
    dtype = array.dtype.name
    if dtype == "bfloat16":
        array = array.astype(np.float32)
    return array, dtype


def to_torch(arrays: Mapping[str, Any]) -> dict[str, Any]:
    """Return arrays as torch tensors that share their memory."""
    return {name: sys.modules["torch"].from_numpy(array) for name, array in arrays.items()}


def unwrap(module: Any) -> Any:
    """Return the module inside ``DistributedDataParallel``, ``DataParallel`` and ``torch.compile``, which prefix names."""
    parallel = sys.modules["torch"].nn.parallel
    while True:
        if isinstance(module, (parallel.DistributedDataParallel, parallel.DataParallel)):
            module = module.module
        elif "_orig_mod" in module._modules:
            module = module._orig_mod
        else:
            return module


class ModelView:
    """A script's model, with the tensor roles that its framework declares.

    In a torch module, parameters that require gradients are trainable, persistent floating-point buffers are running
    statistics, and frozen parameters and integer counters are not exchanged. In a dict, every tensor is trainable.
    """

    def __init__(self, model: Any) -> None:
        if not (isinstance(model, Mapping) or hasattr(model, "named_parameters")):
            raise TypeError(f"expected a torch module or a dict of arrays, not {type(model).__name__}")
        self.is_module = not isinstance(model, Mapping)
        self._model = unwrap(model) if self.is_module else model

    @property
    def module(self) -> Any:
        """The torch module, without its wrappers; None for a dict."""
        return self._model if self.is_module else None

    def get_all(self) -> dict[str, Any]:
        """Return every tensor by name, including aliases of tied weights."""
        if not self.is_module:
            return dict(self._model)
        # Adapters' state_dict hooks may rename tensors, so the parameters are listed under both names.
        return {**self._model.state_dict(keep_vars=True), **dict(self._model.named_parameters())}

    def get_exchanged(self) -> tuple[dict[str, Any], list[str]]:
        """Return the trainable tensors followed by the running statistics, and the names of the latter."""
        if not self.is_module:
            return dict(self._model), []
        statistics = {name: buffer for name, buffer in self._get_buffers().items() if buffer.is_floating_point()}
        return {**self._get_trainable(), **statistics}, list(statistics)

    def get_mutable(self) -> dict[str, Any]:
        """Return the tensors that training may change, including counters."""
        if self.is_module:
            return {**self._get_trainable(), **self._get_buffers()}
        return dict(self._model)

    def load(self, arrays: Mapping[str, Any]) -> None:
        """Copy arrays into the model, keeping each tensor's dtype and device.

        Raises:
            ValueError: the model lacks a tensor, or has it in another shape.
        """
        own = self.get_all()
        for name, array in arrays.items():
            if name not in own:
                raise ValueError(f"the run's model has the tensor {name!r}, which the script's model lacks")

            target = own[name]
            if tuple(target.shape) != array.shape:
                raise ValueError(
                    f"{name!r} has shape {array.shape} in the run, but {tuple(target.shape)} in the script"
                )

            if hasattr(target, "detach"):
                target.data.copy_(sys.modules["torch"].from_numpy(array))
            elif isinstance(target, np.ndarray) and target.flags.writeable:
                target[...] = array
            else:
                self._model[name] = array

    def _get_trainable(self) -> dict[str, Any]:
        return {name: parameter for name, parameter in self._model.named_parameters() if parameter.requires_grad}

    def _get_buffers(self) -> dict[str, Any]:
        persistent = self._model.state_dict(keep_vars=True).keys()
        return {name: buffer for name, buffer in self._model.named_buffers() if name in persistent}


def save_initial_model(path: str, model: ModelView) -> None:
    """Write a model's exchanged tensors and their roles, as a file for ``[inputs] model``."""
    tensors, statistics = model.get_exchanged()
    arrays = {name: to_array(tensor)[0] for name, tensor in tensors.items()}
    dtype = "float64" if any(array.dtype == np.float64 for array in arrays.values()) else "float32"
    shapes = [array.shape for array in arrays.values()]
    layout = {"names": list(arrays), "shapes": shapes, "dtype": dtype, "buffers": sorted(statistics), "frozen": ""}
    arrays = {name: array.astype(dtype, copy=False) for name, array in arrays.items()}
    save_file(arrays, path, {"hansa.layout": json.dumps(layout)})
