"""A model's representation of a batch: the input of its last layer."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager

import torch
from torch import nn

from hansa.errors import ConfigError
from hansa.learners.torch.model.module import CachedModule


def list_last_layers(cached: CachedModule, head: frozenset[str] | None) -> list[nn.Linear]:
    """Return the linear layers that hold the model's last trained parameter: one, unless layers share their weights.

    Args:
        cached: the model.
        head: the tensors of its output layer; None if they are unknown, to go by the order of all parameters.
    """
    trained = dict(zip(cached.layout.names, cached.trained, strict=False))
    candidates = [name for name in trained if head is not None and name in head] or list(trained)
    last_parameter = trained[candidates[-1]]

    linear_layers = [layer for layer in cached.module.modules() if isinstance(layer, nn.Linear)]
    return [layer for layer in linear_layers if any(parameter is last_parameter for parameter in layer.parameters())]


@contextmanager
def capture_representation(cached: CachedModule, layers: Sequence[nn.Linear]) -> Iterator[Callable[[], torch.Tensor]]:
    """Record the last input of ``layers`` within the context, and yield a function that returns it in the shape (n, width).

    The function raises a ``ConfigError`` if none of them ran, so a model without a representation fails only if one is
    asked for.
    """
    captured: list[torch.Tensor] = []

    def get_representation() -> torch.Tensor:
        if not captured:
            raise ConfigError(
                f"the last layer of model {type(cached.module).__name__} is not linear, so its input cannot be used as a representation"
            )
        return captured[-1].flatten(1).to(cached.loss_dtype)

    with ExitStack() as hooks:
        for layer in layers:
            hooks.enter_context(layer.register_forward_pre_hook(lambda _, inputs: captured.append(inputs[0])))
        yield get_representation
