"""Logit adjustment: constant offsets that are added to a model's outputs inside the training loss."""

from __future__ import annotations

from functools import partial
from typing import Final, final

import numpy as np
import torch

from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.torch.losses.named import Loss, name_last_operation

_INFINITE_MARGIN: Final = 50.0
"""The logit margin that stands for an infinite offset. ``exp(-50)`` vanishes next to 1 even in float64, yet losses stay finite."""


@final
class LogitOffsets:
    """Adds ``LocalWork.logit_offsets`` to outputs that have the classes on axis 1.

    >>> from hansa.learners.torch.losses.named import LOSSES
    >>> offsets = LogitOffsets(np.array([0.0, np.log(3.0), -np.inf]), LOSSES["cross_entropy"])
    >>> offsets.add_to(torch.zeros(1, 3)).softmax(1).round(decimals=4)
    tensor([[0.2500, 0.7500, 0.0000]])

    An output with an infinite offset gets no gradient. A loss that would be infinite, as with label smoothing, stays finite.

    Args:
        values: one offset for each output.
        loss: the loss that receives the adjusted outputs.

    Raises:
        ConfigError: ``values`` is not a vector of numbers, or leaves no class in the softmax.
    """

    def __init__(self, values: Array, loss: Loss) -> None:
        numbers = np.array(values, np.float64)
        if numbers.ndim != 1 or np.isnan(numbers).any():
            raise ConfigError(f"LocalWork.logit_offsets must be a vector without NaN, not {values!r}")

        leaves_no_softmax = np.isposinf(numbers).any() or np.isneginf(numbers).all()
        if leaves_no_softmax and _has_softmax(loss, len(numbers)):
            raise ConfigError(
                "LocalWork.logit_offsets must leave at least one class in the softmax, and none can be plus infinity"
            )

        self._loss = loss
        self._values = torch.from_numpy(numbers)
        self._are_finite = bool(np.isfinite(numbers).all())

    def get_values(self, output_shape: tuple[int, ...]) -> torch.Tensor:
        """Return the offsets for a model with this shape of one example's output.

        Raises:
            ConfigError: their number differs from that of the outputs.
        """
        width = output_shape[0] if output_shape else 1
        if len(self._values) != width:
            raise ConfigError(
                f"LocalWork.logit_offsets has {len(self._values)} values, but the model has {width} outputs"
            )
        return self._values

    def add_to(self, outputs: torch.Tensor) -> torch.Tensor:
        """Return the adjusted outputs of a batch."""
        offsets = self.get_values(tuple(outputs.shape[1:])).to(outputs.dtype).to(outputs.device)
        shift = partial(add_offsets, self._loss, offsets=offsets, are_finite=self._are_finite)

        # A custom loss may take probabilities, as nn.BCELoss does. The offsets then act before the model's last activation.
        activation = name_last_operation(outputs) if self._loss.kind == "free" else ""
        if activation.startswith("LogSoftmaxBackward"):
            return shift(outputs).log_softmax(1)
        if activation.startswith("SoftmaxBackward"):
            log_probabilities = outputs.clamp(min=torch.finfo(outputs.dtype).tiny).log()
            return shift(log_probabilities).softmax(1)
        if activation.startswith("SigmoidBackward"):
            log_odds = outputs.logit(eps=torch.finfo(outputs.dtype).eps)
            return shift(log_odds).sigmoid()

        return shift(outputs)


def add_offsets(loss: Loss, logits: torch.Tensor, offsets: torch.Tensor, *, are_finite: bool = False) -> torch.Tensor:
    """Return ``logits`` plus ``offsets``.

    Args:
        loss: the loss that receives the result.
        logits: shape (n, outputs, ...), or (n,) for a single output.
        offsets: shape (outputs,).
        are_finite: whether it is known that no offset is infinite, which saves work.
    """
    # Any axes after the classes, such as the positions of a sequence, share the offsets.
    width = offsets.shape[0]
    position_axes = [1] * (logits.ndim - 2)
    offsets = offsets.view(width, *position_axes)
    shifted = logits + offsets

    if not are_finite:
        if _has_softmax(loss, width):
            # The removed classes follow the others' normalizer, so their log-probability is constant and has no gradient.
            replacement = shifted.logsumexp(1, keepdim=True) - _INFINITE_MARGIN
        else:
            replacement = offsets.sign() * _INFINITE_MARGIN
        shifted = torch.where(offsets.isinf(), replacement, shifted)

    # Log-probabilities must be normalized again, or the offsets would only add a constant to the loss.
    if loss.name.startswith("nll"):
        return shifted.log_softmax(1)
    return shifted


def _has_softmax(loss: Loss, outputs: int) -> bool:
    """Return whether the outputs compete in a softmax. A custom loss on several outputs is taken to have one."""
    return loss.kind in ("classes", "free") and outputs > 1
