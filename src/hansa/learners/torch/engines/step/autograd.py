"""Differentiation of a batch's loss in the learner's precision, and accumulation over batches."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, Final, TypeAlias, final

import torch

from hansa.client.torch_internals import run_backward
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.model.module import CachedModule

Gradients: TypeAlias = tuple[torch.Tensor, ...]
"""One tensor for each trainable parameter."""

_FIRST_STEP_BACKOFF: Final = 16.0
"""The divisor of the loss scale in a first step. It exceeds ``GradScaler``'s 2, which saves passes and leaves headroom."""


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
            for index, part in enumerate(parts):  # not in place: the caller may still hold the first loss
                self._mean[index] = (self._mean[index] * (1.0 - share)).add_(part, alpha=share)

    def compute_mean(self) -> tuple[torch.Tensor, Gradients]:
        """Return the loss and the gradients of all batches."""
        return self._mean[0], tuple(self._mean[1:])


@final
class Backpropagation:
    """The backward passes of one local training, with ``torch.amp.GradScaler`` for float16.

    The scale persists from step to step, and a step whose gradient overflows is skipped. A local training may be too short
    to spend its first steps on finding the scale, so in its first step the backward pass is repeated until it fits.
    """

    def __init__(self, config: TrainConfig, cached: CachedModule) -> None:
        self._config = config
        self._cached = cached
        self._scaler = None
        if config.autocast == torch.float16 and cached.dtype == torch.float32:
            self._scaler = torch.amp.GradScaler(cached.device.type)

        self._is_first_step = True
        self._has_overflowed = False
        self._reached: set[int] = set()  # the ids of the parameters that have had a gradient in this step

    def compute_gradients(
        self, trainable: Sequence[torch.Tensor], compute_values: Callable[[], Sequence[torch.Tensor]]
    ) -> list[Gradients]:
        """Run a forward pass, and return the gradients of each scalar that it returns; zeros where there are none.

        Raises:
            RuntimeError: the first value, the loss, depends on none of the model's parameters.
        """
        with self._config.make_autocast():
            values = compute_values()

        trains_subset = len(trainable) < len(self._cached.trained)
        results = []
        for index, value in enumerate(values):
            may_be_constant = trains_subset or index > 0
            try:
                if trainable and (value.requires_grad or not may_be_constant):
                    self._run_backward(value, trainable, retain_graph=index < len(values) - 1)
                self._reached.update(id(parameter) for parameter in trainable if parameter.grad is not None)
            finally:
                results.append(_take_gradients(trainable))

        self._cached.sync_storage()
        return results

    def finish_step(self) -> set[int] | None:
        """Return the ids of the parameters that had a gradient in the step; None if it must be skipped."""
        reached = None if self._has_overflowed else self._reached
        self._is_first_step = False
        self._has_overflowed = False
        self._reached = set()
        return reached

    def _run_backward(self, value: torch.Tensor, trainable: Sequence[torch.Tensor], retain_graph: bool) -> None:
        """Leave the true gradients in ``grad``; none after an overflow."""
        scaler = self._scaler
        if scaler is None:
            torch.autograd.backward(value, retain_graph=retain_graph)
            return

        gate = _Gate(trainable, {})
        while True:
            torch.autograd.backward(scaler.scale(value), retain_graph=retain_graph or self._is_first_step)
            if all(parameter.grad is None for parameter in trainable):
                return

            if scaler.step(gate):
                scaler.update()
                return

            if not self._is_first_step:
                scaler.update()
                gate.zero_grad()
                self._has_overflowed = True
                return

            if (
                scaler.get_scale() <= 1
            ):  # the scale is not the cause, so the update must show that training has diverged
                scaler.update(1.0)
                return

            scaler.update(scaler.get_scale() / _FIRST_STEP_BACKOFF)
            gate.zero_grad()


@final
class _Gate(torch.optim.Optimizer):
    """Stands in for the optimizer before ``GradScaler``, which unscales its gradients and calls it only if they are finite.

    The real step comes later, since an algorithm may first combine several gradients.
    """

    def step(self, closure: Any = None) -> Any:
        return True


def differentiate(
    output: torch.Tensor, leaves: Sequence[torch.Tensor], output_grad: torch.Tensor | None = None
) -> Gradients:
    """Return the gradients of ``output`` for the leaves, by ``backward``, which reentrant checkpointing requires.

    That function's checks of its arguments take a twentieth of a small model's step, so an ordinary loss on the CPU goes
    straight to the autograd engine.
    """
    is_ordinary = type(output) is torch.Tensor and output.device.type == "cpu" and output.requires_grad
    try:
        if is_ordinary and output_grad is None and not output.ndim and _can_call_engine():
            _call_engine(output)
        else:
            torch.autograd.backward(output, output_grad)
    finally:  # a cached module must not keep a part of a failed pass
        gradients = _take_gradients(leaves)
    return gradients


def _take_gradients(leaves: Sequence[torch.Tensor]) -> Gradients:
    """Remove and return each leaf's ``grad``; zeros if it has none."""
    gradients = [torch.zeros_like(leaf) if leaf.grad is None else leaf.grad for leaf in leaves]
    for leaf in leaves:
        leaf.grad = None
    return tuple(gradients)


@cache
def _can_call_engine() -> bool:
    """Return whether the autograd engine, whose interface is private, gives the right gradient in a trial."""
    leaf = torch.tensor(3.0, device="cpu", requires_grad=True)
    try:
        _call_engine(leaf * leaf)
    except Exception:  # another version of PyTorch may raise anything
        return False
    return leaf.grad is not None and leaf.grad.item() == 6.0 and not leaf.grad.requires_grad


def _call_engine(loss: torch.Tensor) -> None:
    run_backward((loss,), (_get_one(loss.dtype),), False, False, (), allow_unreachable=True, accumulate_grad=True)


@cache
def _get_one(dtype: torch.dtype) -> torch.Tensor:
    return torch.ones((), dtype=dtype, device="cpu")
