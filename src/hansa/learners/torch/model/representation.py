"""A model's representation of a batch: the input of its last layer."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import nn

from hansa.errors import ConfigError
from hansa.learners.torch.model.dataflow import trace_head
from hansa.learners.torch.model.module import CachedModule


def find_last_layers(cached: CachedModule, inputs: Any, forward: Callable[[], Any]) -> list[nn.Linear]:
    """Return the model's last layer, with any that share its weights; an empty list if it is not linear.

    A frozen last layer counts if it is linear. Otherwise the last trained layer does.

    Args:
        cached: the model, with which the result is cached.
        inputs: the tensors of a batch, possibly in lists and dicts.
        forward: calls the module on them, and returns its outputs.
    """

    def find_among(parameters: Mapping[str, torch.Tensor]) -> list[nn.Linear]:
        head = trace_head(cached, parameters, inputs, forward)
        head_names = [name for name in parameters if name in head] or list(parameters)
        last_parameter = parameters[head_names[-1]]

        linear_layers = [layer for layer in cached.module.modules() if isinstance(layer, nn.Linear)]
        return [layer for layer in linear_layers if any(part is last_parameter for part in layer.parameters())]

    def find() -> list[nn.Linear]:
        trained = dict(zip(cached.layout.names, cached.trained, strict=False))
        return find_among(dict(cached.module.named_parameters())) or find_among(trained)

    return cached.steps.get("last layers", find)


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
