"""A model's representation of a batch: the input of its last layer."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import nn

from hansa.errors import ConfigError
from hansa.learners.torch.model.module import CachedModule


def get_last_layer(cached: CachedModule, head: frozenset[str] | None) -> nn.Module:
    """Return the layer of the last trained parameter among the tensors ``head``, or among all if they are unknown."""
    trained = cached.layout.names[: len(cached.trained)]
    candidates = [name for name in trained if head is not None and name in head] or trained
    layer_name, _, _ = candidates[-1].rpartition(".")
    return cached.module.get_submodule(layer_name)


@contextmanager
def capture_representation(cached: CachedModule, layer: nn.Module) -> Iterator[Callable[[], torch.Tensor]]:
    """Record the input of ``layer`` within the context, and yield a function that returns it in the shape (n, width).

    The function raises a ``ConfigError`` if the layer is not linear or did not run, so a model without a representation
    fails only if one is asked for.
    """
    captured: list[torch.Tensor] = []

    def get_representation() -> torch.Tensor:
        if not captured:
            raise ConfigError(
                f"the last layer of model {type(cached.module).__name__} is not linear, so its input cannot be used as a representation"
            )
        return captured[-1].flatten(1).to(cached.loss_dtype)

    if not isinstance(layer, nn.Linear):
        yield get_representation
        return

    with layer.register_forward_pre_hook(lambda _, inputs: captured.append(inputs[0])):
        yield get_representation
