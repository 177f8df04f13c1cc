"""Differentiation of a batch's loss in the learner's precision, and accumulation over batches."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import TypeAlias, final

import torch

from hansa.client.torch_internals import foreach_div_, run_backward
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.model.module import CachedModule

Gradients: TypeAlias = tuple[torch.Tensor, ...]
"""One tensor for each trainable parameter."""

_MIN_LOSS_SCALE = 1.0
_INITIAL_LOSS_SCALE = 65536.0
_LOSS_SCALE_BACKOFF = 16.0


@final
class GradientAccumulator:
    """Combines the losses and gradients of several batches into those of their union.

    Args:
        is_sum: whether the loss is a sum over examples instead of a mean.

    Attributes:
        batches: the number of batches added.
    """

    def __init__(self, is_sum: bool) -> None:
        self.batches = 0
        self._is_sum = is_sum
        self._terms = 0.0
        self._mean: list[torch.Tensor] = []  # the loss, followed by the gradients

    def add(self, value: torch.Tensor, gradients: Gradients, terms: float) -> None:
        """Add a batch whose loss is a mean over ``terms`` terms."""
        self.batches += 1
        self._terms += terms

        parts = [value, *gradients]
        if not self._mean:
            self._mean = parts
        elif self._is_sum:
            self._mean = [total + part for total, part in zip(self._mean, parts, strict=True)]
        elif terms:  # a running mean, because a sum weighted by token counts could overflow 16 bits
            share = terms / self._terms
            for index, part in enumerate(parts):  # not in place: autograd may return one tensor for two parameters
                self._mean[index] = (self._mean[index] * (1.0 - share)).add_(part, alpha=share)

    def compute_mean(self) -> tuple[torch.Tensor, Gradients]:
        """Return the loss and the gradients of all batches."""
        return self._mean[0], tuple(self._mean[1:])


def compute_gradients(
    config: TrainConfig,
    cached: CachedModule,
    trainable: Sequence[torch.Tensor],
    compute_values: Callable[[], Sequence[torch.Tensor]],
) -> list[Gradients]:
    """Run a forward pass, and return the gradients of each scalar that it returns, with dynamic loss scaling for float16."""
    if config.autocast is None:
        return _differentiate(cached, compute_values(), trainable)

    scale = _INITIAL_LOSS_SCALE if config.autocast == torch.float16 else 1.0
    while True:
        with config.make_autocast():
            values = compute_values()

        results = _differentiate(cached, [value * scale for value in values], trainable)
        if scale == 1.0 or not trainable:
            return results

        parts = [part for gradients in results for part in gradients]
        norm = torch.nn.utils.get_total_norm(parts)
        if torch.isfinite(norm) or scale <= _MIN_LOSS_SCALE:
            foreach_div_(parts, scale)
            return results

        # The half-precision gradient overflowed, so the batch is run again with a smaller scale.
        scale = max(scale / _LOSS_SCALE_BACKOFF, _MIN_LOSS_SCALE)


def differentiate_loss(loss: torch.Tensor, parameters: tuple[torch.Tensor, ...]) -> Gradients:
    """Return ``torch.autograd.grad(loss, parameters, materialize_grads=True)``.

    That function's checks of its arguments take a twentieth of a small model's step, so an ordinary loss on the CPU goes
    straight to the autograd engine.
    """
    is_ordinary = type(loss) is torch.Tensor and loss.device.type == "cpu" and not loss.ndim and loss.requires_grad
    if is_ordinary and _can_call_engine():
        return _call_engine(loss, parameters)
    return torch.autograd.grad(loss, parameters, materialize_grads=True)


@cache
def _can_call_engine() -> bool:
    """Return whether the autograd engine, whose interface is private, gives the right gradients in a trial."""
    used = torch.tensor(3.0, device="cpu", requires_grad=True)
    unused = torch.tensor(1.0, device="cpu", requires_grad=True)
    try:
        gradients = _call_engine(used * used, (used, unused))
        return [gradient.item() for gradient in gradients] == [6.0, 0.0] and not gradients[0].requires_grad
    except Exception:  # another version of PyTorch may raise anything
        return False


def _call_engine(loss: torch.Tensor, parameters: tuple[torch.Tensor, ...]) -> Gradients:
    output_grads = (_get_one(loss.dtype),)
    gradients: Gradients = run_backward((loss,), output_grads, False, False, parameters, True, False)
    for gradient in gradients:
        if gradient is None:
            pairs = zip(gradients, parameters, strict=True)
            return tuple(torch.zeros_like(parameter) if part is None else part for part, parameter in pairs)

    return gradients


@cache
def _get_one(dtype: torch.dtype) -> torch.Tensor:
    return torch.ones((), dtype=dtype, device="cpu")


def _differentiate(
    cached: CachedModule, values: Sequence[torch.Tensor], trainable: Sequence[torch.Tensor]
) -> list[Gradients]:
    """Return the gradients of each of ``values``, which share one graph; zeros for parameters that one does not depend on.

    Raises:
        RuntimeError: the first value, the loss, depends on none of the model's parameters.
    """
    trains_subset = len(trainable) < len(cached.trained)
    results = []
    for index, value in enumerate(values):
        may_be_constant = trains_subset or index > 0
        if not trainable or (may_be_constant and not value.requires_grad):
            results.append(tuple(torch.zeros_like(part) for part in trainable))
        else:
            is_last = index == len(values) - 1
            results.append(torch.autograd.grad(value, trainable, retain_graph=not is_last, materialize_grads=True))

    cached.sync_storage()
    return results
