"""Adds offsets to a classifier's logits during training, as FedLC asks, whichever code computes the loss.

A forward hook on the output layer adds them. The weights never hold the offsets, so weight decay cannot act on them.
"""

from __future__ import annotations

from contextlib import ExitStack, suppress
from typing import Any, Final, final

import numpy as np
import torch
from torch import nn

from hansa.client.round_spec import UnsupportedTraining

_LARGEST_OFFSET: Final = 1e4
"""Stands for infinity. It also gives a probability of exactly 0, but the user's loss may multiply it by 0 without getting NaN."""


@final
class LogitOffsets:
    """Adds ``offsets`` to the output layer's result in every forward pass that records gradients, until :meth:`remove`.

    Validation records no gradients, so it sees the model's own logits.

    >>> model = nn.Sequential(nn.Linear(1, 2), nn.LogSoftmax(dim=1))
    >>> hook = LogitOffsets(model, np.array([0.0, -np.inf]))
    >>> model(torch.ones(1, 1)).exp().tolist()
    [[1.0, 0.0]]

    Args:
        module: the model.
        offsets: one per output, shape (outputs,).
        example: a batch of inputs, with which the output layer is found by its effect. Without one, or if the model cannot be
            called with it, the output layer is the model's last layer of that width.
    """

    def __init__(self, module: nn.Module, offsets: Any, example: torch.Tensor | None = None) -> None:
        self._offsets = torch.from_numpy(np.clip(offsets, -_LARGEST_OFFSET, _LARGEST_OFFSET))
        self._last_called: nn.Module | None = None
        self._hooks = ExitStack()

        probed = None if example is None else _probe_output_layer(module, example, len(offsets))
        if probed is None:
            candidates = _list_layers_of_width(module, len(offsets)) or [module]
        else:
            candidates = [probed]
        self._layer = candidates[-1]

        # A function and not a method, which a deep copy of the model would copy together with this object.
        def on_output(layer: nn.Module, inputs: Any, output: Any) -> Any:
            if not torch.is_grad_enabled() or not isinstance(output, torch.Tensor):
                return None

            self._last_called = layer
            return _add_offsets(layer, output, self._offsets) if layer is self._layer else None

        for layer in candidates:
            self._hooks.enter_context(layer.register_forward_hook(on_output))

    def remove(self) -> None:
        """Stop adding the offsets."""
        self._hooks.close()

    def check_applied(self) -> None:
        """Check, after training, that the layer with the offsets produced the logits.

        Raises:
            UnsupportedTraining: it never ran, or another layer of its width ran after it.
        """
        if self._last_called is not self._layer:
            raise UnsupportedTraining(
                "the algorithm adds offsets to the logits, but the model's output layer cannot be identified; compute the"
                f" logits by calling a layer with {len(self._offsets)} outputs, and define it after the model's other layers"
            )


def _add_offsets(layer: nn.Module, output: torch.Tensor, offsets: torch.Tensor) -> torch.Tensor:
    offsets = offsets.to(output)
    if hasattr(layer, "out_channels"):  # a convolution has its classes on axis 1
        offsets = offsets.reshape(-1, *[1] * (output.ndim - 2))
    return output + offsets


def _list_layers_of_width(module: nn.Module, width: int) -> list[nn.Module]:
    """Return the linear and convolutional layers with ``width`` outputs. One with a LoRA adapter counts as a whole."""
    if getattr(module, "out_features", getattr(module, "out_channels", None)) == width:
        return [module]
    return [layer for child in module.children() for layer in _list_layers_of_width(child, width)]


@torch.no_grad()
def _probe_output_layer(module: nn.Module, example: torch.Tensor, width: int) -> nn.Module | None:
    """Return the last layer with parameters whose result shifts the logits one to one; None if the model cannot be called.

    If there is no such layer, as in a model that divides by a temperature, the model itself produces the logits.
    """
    called: list[nn.Module] = []

    def record(layer: nn.Module, inputs: Any, output: Any) -> None:
        if isinstance(output, torch.Tensor) and output.ndim > 1:
            class_axis = 1 if hasattr(layer, "out_channels") else -1
            if output.shape[class_axis] == width:
                called.append(layer)

    with ExitStack() as stack:
        for layer in module.modules():
            stack.callback(setattr, layer, "training", layer.training)
            if list(layer.parameters(recurse=False)):
                stack.enter_context(layer.register_forward_hook(record))
        module.eval()

        outputs = None
        with suppress(Exception):  # only the user's own code may know how to call the model
            outputs = module(example)
        if not isinstance(outputs, torch.Tensor) or outputs.numel() != len(example) * width:
            return None

        outputs = outputs.reshape(-1, width)
        shift = torch.linspace(1.0, 2.0, width).to(outputs)
        for layer in called[::-1]:
            with layer.register_forward_hook(lambda layer, _, output: _add_offsets(layer, output, shift)):
                shifted = module(example).reshape(-1, width)
            if _is_shifted(outputs, shifted, shift):
                return layer

    return module


def _is_shifted(outputs: torch.Tensor, shifted: torch.Tensor, shift: torch.Tensor) -> bool:
    """Return whether the logits behind ``shifted`` exceed those behind ``outputs`` by ``shift``."""
    expectations = [outputs + shift]
    if len(shift) == 1:
        expectations.append((outputs.logit() + shift).sigmoid())
    else:
        expectations.append((outputs + shift).log_softmax(dim=1))
        expectations.append((outputs.log() + shift).softmax(dim=1))

    return any(torch.allclose(shifted, expected, rtol=1e-2, atol=1e-3) for expected in expectations)
