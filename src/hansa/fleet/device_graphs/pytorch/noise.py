"""Random operators as functions of uniform noise.

A runtime's own random operators cannot be seeded alike everywhere, nor checked against PyTorch. A training graph therefore
takes its randomness as the input ``noise``, and each random operator consumes the next part of it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, final

import numpy as np
import torch
from torch import Tensor

from hansa.client.torch_internals import EagerMode, OpOverload
from hansa.fleet.device_graphs.pytorch.dispatch import bind_arguments, name_operator

_UNIFORM: Final = frozenset({"rand", "rand_like", "uniform", "uniform_"})
_NORMAL: Final = frozenset({"randn", "randn_like", "normal", "normal_"})
_BERNOULLI: Final = frozenset({"bernoulli", "bernoulli_"})
_SMALLEST_GAP: Final = 2.0**-24
"""The distance from 1 to the next smaller float32. Noise that was rounded up to 1 must not reach a logarithm as 0."""


@final
class NoiseFeeder(EagerMode):  # type: ignore[no-untyped-call]
    """Replaces dropout, and draws from the Bernoulli, uniform and normal distributions.

    Args:
        take: returns the part of the noise from a start up to a stop.

    Attributes:
        size: the number of elements consumed so far.
    """

    def __init__(self, take: Callable[[int, int], Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._take = take
        self.size = 0

    def __torch_dispatch__(
        self, func: OpOverload, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        name = name_operator(func)
        if name == "native_dropout":
            return self._drop(*args)
        if name not in _UNIFORM | _NORMAL | _BERNOULLI:
            return func(*args, **kwargs)

        arguments = bind_arguments(func, args, kwargs)
        result = args[0] if name.endswith("_") else _allocate_result(arguments)
        if name in _BERNOULLI:
            probability = arguments["p"] if "p" in arguments else arguments["self"]
            values = self._draw(result.shape) < probability
        elif name in _UNIFORM:
            low, high = arguments.get("from", 0.0), arguments.get("to", 1.0)
            values = self._draw(result.shape) * (high - low) + low
        else:
            values = self._draw_normal(result.shape) * arguments.get("std", 1.0) + arguments.get("mean", 0.0)
        return result.copy_(values)

    def _drop(self, x: Tensor, probability: float, is_training: bool | None) -> tuple[Tensor, Tensor]:
        if is_training is False:
            return x.clone(), torch.ones_like(x, dtype=torch.bool)
        is_kept = self._draw(x.shape) < 1 - probability
        return x * is_kept * (1 / (1 - probability) if probability < 1 else 0.0), is_kept

    def _draw(self, shape: Sequence[int]) -> Tensor:
        start = self.size
        self.size += math.prod(shape)
        return self._take(start, self.size).reshape(shape)

    def _draw_normal(self, shape: Sequence[int]) -> Tensor:
        """Return standard normal values, by the Box-Muller transform."""
        radius = (-2 * (1 - self._draw(shape)).clamp_min(_SMALLEST_GAP).log()).sqrt()
        return radius * (2 * math.pi * self._draw(shape)).cos()


def _allocate_result(arguments: Mapping[str, Any]) -> Tensor:
    """Return a tensor with the shape and dtype of a random operator's result."""
    if "size" in arguments:
        return torch.empty(arguments["size"], dtype=arguments["dtype"])

    tensors = [value for value in arguments.values() if isinstance(value, Tensor)]
    shape = np.broadcast_shapes(*(tensor.shape for tensor in tensors))
    return tensors[0].new_empty(shape, dtype=arguments.get("dtype"))
