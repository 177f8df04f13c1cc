"""The training settings that the engines read, frozen so that they can be a cache key."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Literal, final

import torch

from hansa.learners.optimizers import Optimizer
from hansa.learners.torch.losses.named import Loss
from hansa.learners.torch.model.loading import ModelSpec


@final
@dataclass(frozen=True)
class TrainConfig:
    """A model and its training settings.

    Args:
        model: a module, a module factory or its import path.
        device: the training device.
        loss: the loss.
        optimizer: the local optimizer.
        batch_size: examples per forward pass in training.
        clip_gradient: the maximum L2 norm of a step's gradient; None disables clipping.
        autocast: the autocast dtype of the forward pass; None for the model's dtype.
        buffers: whether running statistics are aggregated or stay local.
        rates: learning-rate multipliers by layer name.
        private: whether training uses DP-SGD.
        accumulate: batches per optimizer step.
        evaluation_batch_size: examples per forward pass outside training; None to derive it from the model.
        uses_views: whether the module's parameters become views of one flat buffer.
        channels_last: whether images may be passed in that memory format.
    """

    model: ModelSpec
    device: torch.device
    loss: Loss
    optimizer: Optimizer
    batch_size: int
    clip_gradient: float | None
    autocast: torch.dtype | None
    buffers: Literal["average", "local"]
    rates: tuple[tuple[str, float], ...] = ()
    private: bool = False
    accumulate: int = 1
    evaluation_batch_size: int | None = None
    uses_views: bool = True
    channels_last: bool = False

    def make_autocast(self) -> AbstractContextManager[object]:
        """Return the context of a forward pass."""
        if self.autocast is None:
            return nullcontext()
        return torch.autocast(self.device.type, self.autocast)
