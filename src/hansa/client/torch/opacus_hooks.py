"""Opacus' per-example gradients, recorded in a way that allows in-place operations.

Opacus reads a layer's output gradient with a full backward hook, and PyTorch forbids changing the output of such a layer in
place. The ResNets of torchvision and timm do that, with ``ReLU(inplace=True)`` and ``out += identity``. Here a hook on the
output tensor reads the gradient instead, and the rest of the model gets a copy of that tensor. Opacus still computes the
per-example gradients, and the model's layers and settings stay as they are.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final, final

import torch
from opacus import GradSampleModule
from opacus.layers import DPGRU, DPLSTM, DPRNN
from torch import nn

_RECURRENT_LAYERS: Final = (DPRNN, DPLSTM, DPGRU)
"""The layers whose gradients Opacus records in their inner linear layers."""


@final
class GradientRecorder(GradSampleModule):  # type: ignore[misc]
    """Makes a module's layers record their per-example gradients, until ``remove_hooks`` is called."""

    def __init__(self, module: nn.Module, loss_reduction: str) -> None:
        super().__init__(module, loss_reduction=loss_reduction)
        self._inputs: dict[nn.Module, list[torch.Tensor]] = {}

        # Opacus has prepared the layers. Its hooks are replaced within its own list, which remove_hooks empties.
        handles = self.autograd_grad_sample_hooks
        while handles:
            handles.pop().remove()

        for layer in self.iterate_submodules(module):
            if type(layer) not in _RECURRENT_LAYERS:
                handles.append(layer.register_forward_pre_hook(self._copy_inputs))
                handles.append(layer.register_forward_hook(self._watch_output))

    def _copy_inputs(self, layer: nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
        """Keep the inputs as they are now, because the layer or a later one may overwrite them before the backward pass."""
        if layer.training and torch.is_grad_enabled():
            self._inputs[layer] = [tensor.detach().clone() for tensor in inputs]

    def _watch_output(self, layer: nn.Module, _inputs: Any, output: Any) -> Any:
        """Have the gradient of the layer's output, or of its first one, passed to Opacus. Return a copy in its place."""
        inputs = self._inputs.pop(layer, None)
        first = output[0] if isinstance(output, tuple) else output
        if inputs is None or not first.requires_grad:
            return output

        self.capture_activations_hook(layer, inputs, output)
        first.register_hook(partial(self._record_gradient, layer))

        # `first` may be a view, as a linear layer's output is, and a view loses its hook when it is changed in place.
        copy = first.clone()
        return (copy, *output[1:]) if isinstance(output, tuple) else copy

    def _record_gradient(self, layer: nn.Module, gradient: torch.Tensor) -> None:
        self.capture_backprops_hook(layer, None, (gradient,), loss_reduction=self.loss_reduction, batch_first=True)
