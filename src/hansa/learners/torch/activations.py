"""The batch size of passes outside training, from the size of a model's activations."""

from __future__ import annotations

import math
from typing import Any, Final

import numpy as np
import torch
from torch import nn

from hansa.client.torch_internals import tree_leaves
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.model.module import CachedModule
from hansa.learners.training.minibatches import choose_evaluation_batch_size

_MAX_CONV_ROWS: Final = 64
"""The limit for convolutional models on the CPU, whose activations should stay in its cache."""
_TRIAL_ROWS: Final = 2


def choose_batch_size(config: TrainConfig, cached: CachedModule, shape: tuple[int, ...], backward: bool = False) -> int:
    """Return the number of examples of ``shape`` per forward pass in evaluation mode.

    Args:
        config, cached: the learner's settings and its module.
        shape: the shape of one example's features.
        backward: whether a backward pass follows, so that all activations are held at once, not only the largest.
    """
    if config.evaluation_batch_size is not None:
        size = config.evaluation_batch_size
        return min(size, config.batch_size) if backward else size

    sizes, has_convolution = cached.steps.get(("activations", shape), lambda: _measure_activations(cached, shape))
    held_activations = sum(sizes) if backward else max(sizes)
    rows = choose_evaluation_batch_size(config.batch_size, math.prod(shape), held_activations)
    if has_convolution and cached.device.type == "cpu":
        return min(rows, _MAX_CONV_ROWS)
    return rows


def _measure_activations(cached: CachedModule, shape: tuple[int, ...]) -> tuple[list[int], bool]:
    """Return the elements per example of the output of each layer and of the model, and whether it has a convolution."""
    sizes = [math.prod(cached.output_shape(shape))]

    def record(_layer: nn.Module, _inputs: Any, output: Any) -> None:
        elements = sum(part.numel() for part in tree_leaves(output) if torch.is_tensor(part))
        sizes.append(elements // _TRIAL_ROWS)

    x = cached.features(np.zeros((_TRIAL_ROWS, *shape), np.int64))
    layers = list(cached.module.modules())
    leaves = [layer for layer in layers if not list(layer.children())]
    hooks = [layer.register_forward_hook(record) for layer in leaves]
    # The trial pass must leave the model as it was.
    start = cached.flat.clone()
    was_training = cached.module.training
    cached.set_training(False)

    try:
        with torch.no_grad(), forked(cached.device, cached.runs_user_code):
            cached.module(x)
    finally:
        for hook in hooks:
            hook.remove()
        cached.load(start)
        cached.set_training(was_training)

    return sizes, any(isinstance(layer, nn.Conv1d | nn.Conv2d | nn.Conv3d) for layer in layers)
