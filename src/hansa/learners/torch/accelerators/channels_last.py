"""Decides whether a convolutional network gets its images in the memory format ``torch.channels_last``.

With a pixel's channels next to each other, the CPU's kernels for pooling are vectorized, and a convolution need not reorder
its input and its output. Each layer passes the format on, so only the model's input is converted.

The format changes rounding. A ``forward`` may also reject it, as ``view`` does, or compute something else, as dropout does,
which fills its mask in memory order. The model must therefore pass the trial of the fast engines. That trial has synthetic
images here, so the decision depends only on the model and on the images' shape, and all parties reach the same one.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

import torch
from torch import nn

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.learners.torch.accelerators.trial import check_engine
from hansa.learners.torch.engines.client_batch import ClientBatch, TrainedGroup
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.sequential import fit_sequential
from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.losses.named import LOSSES
from hansa.learners.torch.model.adapted import Adapted
from hansa.learners.torch.model.module import CachedModule
from hansa.learners.training.optimizer_state import get_optimizer_state

_TRIAL_IMAGES: Final = 3
_MAX_PIXELS: Final = 256 * 256
"""The trial of larger images might need more memory than their training, since it may be repeated in float64."""
_MAX_KERNEL_WEIGHTS: Final = 1_500_000
"""Larger convolutions take nearly all the time in either format, so their trial would not pay off."""
_MIN_NORMALIZED_CHANNELS: Final = 8
"""With fewer channels than fill a vector register, BatchNorm loses more than the other layers gain."""


def may_use_channels_last(config: TrainConfig, cached: CachedModule) -> bool:
    """Return whether the learner allows the format, and the layers gain from it, as measured on the CPU in float32."""
    if not config.channels_last:
        return False
    if config.device.type != "cpu" or config.autocast is not None or cached.dtype != torch.float32:
        return False
    if isinstance(cached.module, Adapted):  # a LoRA base is too large to copy for a trial
        return False

    layers = list(cached.module.modules())
    kernel_weights = sum(layer.weight.numel() for layer in layers if isinstance(layer, nn.Conv2d))
    return 0 < kernel_weights <= _MAX_KERNEL_WEIGHTS and not any(map(_is_slower, layers))


def suits_channels_last(config: TrainConfig, cached: CachedModule, shape: tuple[int, ...]) -> bool:
    """Return whether examples of ``shape`` are to be passed in the format. The first call for a shape runs the trial."""
    if len(shape) != 3 or shape[1] * shape[2] > _MAX_PIXELS or not may_use_channels_last(config, cached):
        return False

    # A model whose first convolution has other channels than its input reorders the axes by itself.
    first_convolution = next(layer for layer in cached.module.modules() if isinstance(layer, nn.Conv2d))
    if first_convolution.in_channels != shape[0]:
        return False

    return cached.steps.get(("channels_last", shape), lambda: _passes_trial(config, cached, shape))


def try_channels_last[T](train: Callable[[bool], T], work: LocalWork) -> T:
    """Return the result of a local training in the format, or in the data's own format if it fails there.

    A ``forward`` may take a branch that the trial did not, and a loss may reject the format of the outputs. A kept
    optimizer state and an algorithm's functions cannot be set back for a second attempt, so such work gets no first one.

    Args:
        train: runs the training from its start, and takes whether to use the format.
        work: the algorithm's settings.
    """
    if not work.has_callables and get_optimizer_state(work) is None:
        with suppress(RuntimeError):  # if the format is not the cause, the second attempt raises the same error
            return train(True)

    return train(False)


def _is_slower(layer: nn.Module) -> bool:
    if isinstance(layer, nn.BatchNorm2d):
        return layer.num_features < _MIN_NORMALIZED_CHANNELS
    return isinstance(layer, nn.InstanceNorm2d)  # it converts its input back


def _passes_trial(config: TrainConfig, cached: CachedModule, shape: tuple[int, ...]) -> bool:
    """Return whether a step on random images gives the same update in both formats."""
    generator = torch.Generator().manual_seed(0)

    # The squared error suits outputs of any shape, and spares the user's loss, which may keep state.
    trial_config = replace(config, loss=LOSSES["mse"], accumulate=1, rates=())

    try:
        # A loader's images show their shape only during a training, which must not notice the trial.
        with forked(cached.device, user_code=True):
            images = torch.rand((_TRIAL_IMAGES, *shape), generator=generator)
            targets = torch.rand((_TRIAL_IMAGES, *cached.output_shape(shape)), generator=generator)
            example = Examples(images.numpy(), targets.numpy())
            check_engine(_fit_channels_last, trial_config, cached.seed, example, sizes=[_TRIAL_IMAGES])
    except Exception:  # the forward is the user's code: any error means that it needs the usual format
        return False

    return True


def _fit_channels_last(batch: ClientBatch, parties: list[int]) -> list[TrainedGroup]:
    return [TrainedGroup(parties, *fit_sequential(batch.select(parties), channels_last=True))]
