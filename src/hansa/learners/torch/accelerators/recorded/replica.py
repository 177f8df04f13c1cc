"""A copy of the model on its own CUDA stream, which trains one party at a time.

Its graphs compute a batch's gradient from a flat vector of weights. The optimizer's step on that vector is not recorded,
since it takes few kernels, and so it may differ from party to party and from step to step.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import final

import torch
from torch import nn

from hansa.client.torch_internals import foreach_copy_
from hansa.learners.torch.accelerators.errors import NotBatchableError
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.cuda_graphs import Recorder
from hansa.learners.torch.engines.step.optimizer import FlatOptimizerStep
from hansa.learners.torch.model.module import CachedModule


@final
@dataclass(frozen=True)
class Training:
    """One party's local training, with its tensors on the device.

    Args:
        origin: the model from which it starts, shape (size,).
        x, y: the party's features and targets.
        order: the indices of the examples of all steps.
        sizes, rates: each step's number of examples and learning rate.
        seed: the seed of dropout.
        optimizer: takes the steps.
        delta, loss_sum: receive the update, and the sum of each step's loss times its number of examples.
    """

    origin: torch.Tensor
    x: torch.Tensor
    y: torch.Tensor
    order: torch.Tensor
    sizes: list[int]
    rates: list[float]
    seed: int
    optimizer: FlatOptimizerStep
    delta: torch.Tensor
    loss_sum: torch.Tensor


@final
class Replica:
    """A copy of a cached module that has passed the probe, with a graph for each size of batch.

    Attributes:
        stream: the stream on which it trains.
    """

    def __init__(self, config: TrainConfig, cached: CachedModule) -> None:
        self._config = config
        self._compute_loss = copy.deepcopy(config.loss.mean)  # a graph holds the address of its class weights
        self._recorder = Recorder(cached.device)
        self.stream = self._recorder.stream

        self._module = copy.deepcopy(cached.module)
        for layer in self._module.modules():
            if isinstance(layer, nn.RNNBase):
                layer.flatten_parameters()  # cuDNN wants a layer's weights packed

        # Kernels depend on the alignment of their tensors, so the module's parameters are not views of the flat vector.
        tensors = dict(self._module.named_parameters()) | dict(self._module.named_buffers())
        n_trained = len(cached.trained)
        self._tensors = [tensors[name] for name in cached.layout.names]
        self._trained = self._tensors[:n_trained]
        self._statistics = self._tensors[n_trained:]

        self._flat = torch.empty(cached.layout.size, dtype=cached.dtype, device=cached.device)
        self._parts = _split_like(self._flat, self._tensors)
        self._weights = self._flat[: cached.trained_size]
        self._gradient = torch.empty_like(self._weights)
        self._gradient_parts = _split_like(self._gradient, self._trained)

        self._loss_sum = self._flat.new_zeros(())
        self._buffers: dict[tuple[object, ...], list[torch.Tensor]] = {}

    def train(self, training: Training) -> Iterator[None]:
        """Launch a party's training, and pause after each step. The replica's stream must be the current one."""
        self._flat.copy_(training.origin)
        self._loss_sum.zero_()
        self._recorder.seed(training.seed)

        # A graph reads its batch from a fixed address. Batches of all sizes up to a power of two share one buffer.
        capacity = 1 << (max(training.sizes, default=1) - 1).bit_length()
        form = capacity, training.x.shape[1:], training.x.dtype, training.y.shape[1:], training.y.dtype
        if form not in self._buffers:
            self._buffers[form] = [tensor.new_empty(capacity, *tensor.shape[1:]) for tensor in (training.x, training.y)]

        for rows, rate in zip(torch.split(training.order, training.sizes), training.rates, strict=True):
            key = len(rows), form
            x, y = (buffer[: len(rows)] for buffer in self._buffers[form])
            torch.index_select(training.x, 0, rows, out=x)
            torch.index_select(training.y, 0, rows, out=y)
            self._recorder.run(key, partial(self._compute_gradient, x, y))
            training.optimizer.apply(self._weights, self._gradient, rate)
            yield

        torch.sub(self._flat, training.origin, out=training.delta)
        training.loss_sum.copy_(self._loss_sum)

    def _compute_gradient(self, x: torch.Tensor, y: torch.Tensor) -> None:
        """Write the gradient of a batch's loss at the flat weights, and update the running statistics among them."""
        with torch.no_grad():
            foreach_copy_(self._tensors, self._parts)

        with torch.enable_grad(), self._config.make_autocast():
            outputs = self._module(x).to(self._flat.dtype)
            loss = self._compute_loss(outputs, y)
        gradients = torch.autograd.grad(loss, self._trained, allow_unused=True)

        # PyTorch's optimizers skip a parameter without a gradient, whereas a step on the flat vector would decay it.
        if self._config.optimizer.weight_decay and any(gradient is None for gradient in gradients):
            raise NotBatchableError("its loss does not depend on all of its parameters")

        with torch.no_grad():
            pairs = zip(gradients, self._gradient_parts, strict=True)
            dense = [torch.zeros_like(part) if gradient is None else gradient.to_dense() for gradient, part in pairs]
            targets = [*self._gradient_parts, *self._parts[len(self._trained) :]]
            foreach_copy_(targets, [*dense, *self._statistics])
            self._loss_sum.add_(loss, alpha=len(x))


def _split_like(vector: torch.Tensor, tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    """Return consecutive views of a vector with the shapes of ``tensors``."""
    parts = torch.split(vector, [tensor.numel() for tensor in tensors])
    return [part.view(tensor.shape) for part, tensor in zip(parts, tensors, strict=True)]
