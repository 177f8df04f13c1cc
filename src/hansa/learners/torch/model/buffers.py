"""Tell running statistics, which a forward pass updates, from constant buffers such as a positional encoding."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import numpy as np
import torch
from torch import nn

from hansa.core.examples import Examples, LocalData
from hansa.core.params import Layout
from hansa.core.rng import Key
from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.model.module import CachedModule

_NOTEWORTHY_SIZE: Final = 2**14
"""The number of buffer elements below which their traffic deserves no note."""
_TRIAL_EXAMPLES: Final = 4


def find_running_statistics(cached: CachedModule, example: Examples) -> frozenset[str]:
    """Return the exchanged buffers that a forward pass in training mode changes.

    The trial uses synthetic features with the shape of ``example``, so that the answer reveals nothing about the data.
    Lazy data allows no trial, so the answer is the buffers of the layers that track statistics.
    """
    if isinstance(example, LocalData):
        cached.set_training(True)
        layers = {name for name, layer in cached.module.named_modules() if _tracks_statistics(layer)}
        return frozenset(name for name in cached.layout.buffers if name.rpartition(".")[0] in layers)

    is_integer = cached.embeds or example.base[0].dtype.kind in "iub"
    names: frozenset[str] = cached.steps.get(
        ("running statistics", example.shape), lambda: _run_trial(cached, example.shape, is_integer)
    )
    return names


def describe_constant_buffers(layout: Layout, list_running: Callable[[], frozenset[str]]) -> str:
    """Return a note on buffers that seem constant and fill a tenth of each message; empty if there are none.

    They are still exchanged, because no trial proves that training never changes them.
    """
    threshold = max(_NOTEWORTHY_SIZE, layout.size // 10)
    buffer_size = layout.size - layout.trained
    if buffer_size < threshold:  # this spares the trial that list_running runs
        return ""

    constant_names = layout.buffers - list_running()
    shapes = dict(zip(layout.names, layout.shapes, strict=True))
    sizes = {name: int(np.prod(shape)) for name, shape in shapes.items() if name in constant_names}
    constant_size = sum(sizes.values())
    if constant_size < threshold:
        return ""

    largest = max(sizes, key=sizes.__getitem__)
    return (
        f"{constant_size / layout.size:.0%} of each message is buffers that seem constant; if they are, stop"
        f" sending them with roles such as {{{largest!r}: 'constant'}}"
    )


def _tracks_statistics(layer: nn.Module) -> bool:
    """Return whether a layer is a normalization layer in training mode, or a quantization observer."""
    if hasattr(layer, "calculate_qparams"):
        return True
    return layer.training and isinstance(getattr(layer, "running_mean", None), torch.Tensor)


def _run_trial(cached: CachedModule, shape: tuple[int, ...], is_integer: bool) -> frozenset[str]:
    """Run a training forward pass on random features, and return the buffers that it changes; then undo the changes."""
    rng = Key.root(0).generator()
    batch_shape = (_TRIAL_EXAMPLES, *shape)
    features = rng.integers(2, size=batch_shape) if is_integer else rng.random(batch_shape, np.float32)
    x = cached.features(features)

    layout = cached.layout
    start = cached.flat.clone()
    cached.set_training(True)

    try:
        with torch.no_grad(), forked(cached.device, user_code=True):
            cached.module(x)
        cached.sync_storage()
        changed = (cached.flat != start).cpu().numpy()
    finally:
        cached.load(start)

    return frozenset(name for name, part in layout.views(changed).items() if name in layout.buffers and part.any())
