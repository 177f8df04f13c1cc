"""Logit adjustment: constant offsets that are added to a model's outputs inside the training loss."""

from __future__ import annotations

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
        ConfigError: ``values`` is not a vector of numbers.
    """

    def __init__(self, values: Array, loss: Loss) -> None:
        self._values = torch.tensor(np.array(values, np.float64))
        if self._values.ndim != 1 or self._values.isnan().any():
            raise ConfigError(f"LocalWork.logit_offsets must be a vector without NaN, not {values!r}")

        self._has_infinity = bool(self._values.isinf().any())
        self._takes_log_probabilities = loss.name.startswith("nll")

        has_softmax = loss.kind in ("classes", "free") and len(self._values) > 1
        self._removes_classes = has_softmax and self._has_infinity
        if self._removes_classes and (self._values.isposinf().any() or self._values.isneginf().all()):
            raise ConfigError(
                "LocalWork.logit_offsets must leave at least one class in the softmax, and none can be plus infinity"
            )

    def add_to(self, outputs: torch.Tensor) -> torch.Tensor:
        """Return the adjusted outputs. If the model ends in a softmax or sigmoid, the offsets act before it.

        Raises:
            ConfigError: the number of offsets differs from that of the outputs.
        """
        last_operation = name_last_operation(outputs)
        if self._takes_log_probabilities or last_operation.startswith("LogSoftmaxBackward"):
            return self._add_to_logits(outputs).log_softmax(1)

        if last_operation.startswith("SoftmaxBackward"):
            log_probabilities = outputs.clamp(min=torch.finfo(outputs.dtype).tiny).log()
            return self._add_to_logits(log_probabilities).softmax(1)

        if last_operation.startswith("SigmoidBackward"):
            log_odds = outputs.logit(eps=torch.finfo(outputs.dtype).eps)
            return self._add_to_logits(log_odds).sigmoid()

        return self._add_to_logits(outputs)

    def _add_to_logits(self, logits: torch.Tensor) -> torch.Tensor:
        width = logits.shape[1] if logits.ndim > 1 else 1
        if len(self._values) != width:
            raise ConfigError(
                f"LocalWork.logit_offsets has {len(self._values)} values, but the model has {width} outputs"
            )

        # Any axes after the classes, such as the positions of a sequence, share the offsets.
        position_axes = [1] * (logits.ndim - 2)
        offsets = self._values.to(logits.dtype).to(logits.device).view(width, *position_axes)
        shifted = logits + offsets
        if not self._has_infinity:
            return shifted

        if self._removes_classes:
            # The removed classes follow the others' normalizer, so their log-probability is constant and has no gradient.
            replacement = shifted.logsumexp(1, keepdim=True) - _INFINITE_MARGIN
        else:
            replacement = offsets.sign() * _INFINITE_MARGIN
        return torch.where(offsets.isinf(), replacement, shifted)
