"""The sequential engine, which supports every model: parties train one after another in one cached module.

Each party costs one parameter copy, then a forward pass, a backward pass and a fused update per step. No state carries
over between parties. Plain SGD uses one ``foreach`` call; other optimizers work on a flat gradient.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import final

import numpy as np
import numpy.typing as npt
import torch

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork, make_frozen_mask
from hansa.core.rng import Key
from hansa.core.tensor import HALF_DTYPES, Dense, rounded
from hansa.learners.minibatches import Minibatches, batches, padded_batches, rates
from hansa.learners.optimizer_state import OptimizerState, get_optimizer_state
from hansa.learners.optimizers import SGD, AdamW, Optimizer
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.global_rng import forked, seed_from
from hansa.learners.torch.losses.named import count_terms
from hansa.learners.torch.losses.sample_weights import weighted
from hansa.learners.torch.model.device import allow_rnn_backward
from hansa.learners.torch.model.layer_groups import resolve_per_tensor
from hansa.learners.torch.model.module import CachedModule, tensor_of

_MIN_LOSS_SCALE = 1.0
_INITIAL_LOSS_SCALE = 65536.0
_LOSS_SCALE_BACKOFF = 16.0
_CLIP_EPSILON = 1e-6
"""Added to the gradient's norm before dividing by it, as in ``torch.nn.utils.clip_grad_norm_``."""


def fit_sequential(
    config: TrainConfig,
    cached: CachedModule,
    start: torch.Tensor,
    datas: Sequence[Examples],
    works: Sequence[LocalWork],
    schedules: Sequence[Minibatches],
    rngs: Sequence[Key],
) -> tuple[Dense, list[float]]:
    """Train each party from ``start`` or its own row of it; return deltas as rows, and mean training losses."""
    size = start.shape[-1]
    dtype = "float64" if start.dtype == torch.float64 else "float32"
    origins = start.expand(len(datas), size)
    matrix = np.empty((len(datas), size), dtype)  # NumPy asks for huge pages, which torch does not
    deltas = torch.from_numpy(matrix)
    losses = []
    cached.set_training(True)

    # Each party's example indices in the order of training; -1 is padding.
    if all(schedule is schedules[0] for schedule in schedules):
        orders = list(padded_batches(schedules, rngs, schedules[0].batch))
    else:  # a table for all would be as long as the largest party's
        orders = [np.concatenate(batches(schedule, rng)) for schedule, rng in zip(schedules, rngs, strict=True)]

    trainable = cached.select_trainable(works[0].trainable)
    runs_user_code = cached.runs_user_code or config.loss.each is None
    with (
        forked(cached.device, runs_user_code) as seed,
        cached.track_gradients(trainable),
        allow_rnn_backward(cached.module, cached.device),
    ):
        for row, origin, data, work, schedule, rng, order in zip(
            deltas, origins, datas, works, schedules, rngs, orders, strict=True
        ):
            cached.load(origin)
            seed(seed_from(rng.child("torch")))
            losses.append(_train(config, cached, origin, data, work, schedule, order[order >= 0]))

            # The buffers follow the trained parameters in the flat buffer. Local ones get a delta of zero.
            if config.buffers == "local" and not work.statistics:
                cached.flat[cached.trained_size :] = origin[cached.trained_size :]

            if cached.device.type == "cpu":
                torch.sub(cached.flat, origin, out=row)
            else:
                row.copy_(cached.flat - origin)

    half = HALF_DTYPES.get(cached.layout.dtype)
    return Dense(matrix if half is None else rounded(matrix, half)), losses


def _train(
    config: TrainConfig,
    cached: CachedModule,
    origin: torch.Tensor,
    data: Examples,
    work: LocalWork,
    schedule: Minibatches,
    order: npt.NDArray[np.int64],
) -> float:
    """Train the loaded module on the examples in ``order``, and return the mean training loss."""
    loss = config.loss
    x_all = cached.features(data.x)
    y_all = cached.targets(loss, tuple(x_all.shape[1:]), data.y)
    step = make_optimizer_step(config, cached, origin, work)
    trainable = cached.select_trainable(work.trainable)
    indices = torch.from_numpy(order).to(cached.device)
    sizes = schedule.sizes()
    normalized_weights = data.normalized_weights()
    sample_weights = None if normalized_weights is None else torch.from_numpy(normalized_weights)

    def compute_loss(x: torch.Tensor, y: torch.Tensor, rows: torch.Tensor) -> torch.Tensor:
        mean = loss.mean if sample_weights is None else weighted(loss, sample_weights[rows.cpu()])
        return mean(cached.module(x).to(cached.loss_dtype), y)

    def accumulate_gradients(
        x: torch.Tensor, y: torch.Tensor, rows: torch.Tensor
    ) -> tuple[torch.Tensor, tuple[torch.Tensor, ...]]:
        """Return the loss and the gradients of one step's examples, from a pass for each microbatch."""
        accumulator = GradientAccumulator(loss.is_sum)
        microbatches = [torch.split(tensor, config.batch_size) for tensor in (x, y, rows)]
        for micro_x, micro_y, micro_rows in zip(*microbatches, strict=True):
            compute_micro_loss = partial(compute_loss, micro_x, micro_y, micro_rows)
            value, gradients = compute_gradients(config, cached, trainable, compute_micro_loss)
            accumulator.add(value, gradients, count_terms(loss, micro_y))
        return accumulator.compute_mean()

    batches_x = torch.split(x_all[indices], sizes)
    batches_y = torch.split(y_all[indices], sizes)
    batches_rows = torch.split(indices, sizes)
    step_rates = rates(config.optimizer, work, schedule)

    losses = []
    for rate, x, y, rows in zip(step_rates, batches_x, batches_y, batches_rows, strict=True):
        if config.accumulate == 1:
            value, gradients = compute_gradients(config, cached, trainable, partial(compute_loss, x, y, rows))
        else:
            value, gradients = accumulate_gradients(x, y, rows)

        if trainable:
            step(gradients, rate)

        losses.append(value)

    # On a GPU, one transfer of all losses avoids a synchronization for each.
    values = torch.stack(losses).tolist() if cached.device.type != "cpu" else [value.item() for value in losses]
    total: float = sum(value * size for value, size in zip(values, sizes, strict=True))
    return total / max(1, schedule.total_examples)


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

    def add(self, value: torch.Tensor, gradients: tuple[torch.Tensor, ...], terms: float) -> None:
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

    def compute_mean(self) -> tuple[torch.Tensor, tuple[torch.Tensor, ...]]:
        """Return the loss and the gradients of all batches."""
        return self._mean[0], tuple(self._mean[1:])


def compute_gradients(
    config: TrainConfig,
    cached: CachedModule,
    trainable: Sequence[torch.Tensor],
    compute_loss: Callable[[], torch.Tensor],
) -> tuple[torch.Tensor, tuple[torch.Tensor, ...]]:
    """Return a batch's loss and its gradients with respect to ``trainable``, with dynamic loss scaling for float16."""
    if config.autocast is None:
        value = compute_loss()
        return value.detach(), _differentiate(cached, value, trainable)

    scale = _INITIAL_LOSS_SCALE if config.autocast == torch.float16 else 1.0
    while True:
        with config.make_autocast():
            value = compute_loss()

        gradients = _differentiate(cached, value * scale, trainable)
        if scale == 1.0 or not trainable:
            return value.detach(), gradients

        norm = torch.linalg.vector_norm(torch.stack(torch._foreach_norm(gradients)))
        if torch.isfinite(norm) or scale <= _MIN_LOSS_SCALE:
            torch._foreach_div_(gradients, scale)
            return value.detach(), gradients

        # The half-precision gradient overflowed, so the batch is run again with a smaller scale.
        scale = max(scale / _LOSS_SCALE_BACKOFF, _MIN_LOSS_SCALE)


def _differentiate(
    cached: CachedModule, value: torch.Tensor, trainable: Sequence[torch.Tensor]
) -> tuple[torch.Tensor, ...]:
    """Return the gradients of ``value`` with respect to ``trainable``; zeros for a subset that it does not depend on.

    Raises:
        RuntimeError: ``value`` depends on none of the model's parameters.
    """
    trains_subset = not trainable or len(trainable) < len(cached.trained)
    if trains_subset and not value.requires_grad:
        gradients = tuple(torch.zeros_like(part) for part in trainable)
    else:
        gradients = torch.autograd.grad(value, trainable, materialize_grads=True)

    cached.sync_storage()
    return gradients


class _FlatOptimizerStep:
    """An optimizer step on the flat buffer; holds the momentum or moments of one local training.

    A call copies the gradients into one flat vector, adds the algorithm's proximal and linear terms, zeroes the frozen
    elements and clips the result. It then runs SGD or Adam on the module's weights, in place.
    """

    def __init__(self, config: TrainConfig, cached: CachedModule, origin: torch.Tensor, work: LocalWork) -> None:
        size = cached.trained_size
        self.optimizer: Optimizer = config.optimizer
        self.clip = config.clip_gradient
        self.weights = cached.flat[:size]
        self.origin = origin[:size]
        self.proximal = work.proximal
        self.linear = None
        if work.gradient_correction is not None:
            self.linear = tensor_of(np.asarray(work.gradient_correction)).to(cached.device, cached.dtype)[:size]

        frozen = make_frozen_mask(cached.layout, work.trainable)
        self.frozen_mask = None if frozen is None else torch.from_numpy(frozen).to(cached.device)

        # The flat gradient, and its views for the tensors that this work trains.
        self.gradient = torch.zeros_like(self.weights)
        parts = torch.split(self.gradient, [part.numel() for part in cached.trained])
        trainable_ids = {id(part) for part in cached.select_trainable(work.trainable)}
        self.parts = [
            part.view(parameter.shape)
            for part, parameter in zip(parts, cached.trained, strict=True)
            if id(parameter) in trainable_ids
        ]

        self.first_moment: torch.Tensor | None = None
        self.second_moment: torch.Tensor | None = None
        self.count: int | torch.Tensor = 0
        kept = get_optimizer_state(work)
        if kept is not None:
            self._resume(kept)

        # Each element's multiplier on the learning rate, if layers have their own.
        self.factors: torch.Tensor | None = None
        if config.rates:
            names = cached.layout.names[: len(cached.trained)]
            factors = resolve_per_tensor(names, dict(config.rates), 1.0)
            multipliers = [
                torch.full((part.numel(),), factors[name]) for name, part in zip(names, cached.trained, strict=True)
            ]
            self.factors = torch.cat(multipliers).to(self.weights)

    def _resume(self, kept: OptimizerState) -> None:
        """Continue from a party's kept state, which from then on refers to the moments that each step changes in place."""
        size = len(self.weights)
        kept.moments = [torch.as_tensor(moment[:size]).to(self.weights) for moment in kept.moments]
        self.first_moment = kept.moments[0]
        if not isinstance(self.optimizer, SGD):
            self.second_moment = kept.moments[1]

        if isinstance(kept.steps, int):
            self.count = kept.steps
        else:
            self.count = torch.from_numpy(kept.steps[:size]).to(self.weights.device)

    def __call__(self, gradients: tuple[torch.Tensor, ...], rate: float) -> None:
        g = self.gradient
        torch._foreach_copy_(self.parts, gradients)
        if self.proximal:
            g.add_(self.weights - self.origin, alpha=self.proximal)
        if self.linear is not None:
            g.add_(self.linear)
        if self.frozen_mask is not None:
            g.masked_fill_(self.frozen_mask, 0.0)
        if self.clip is not None:
            g.mul_(torch.clamp(self.clip / (torch.linalg.vector_norm(g) + _CLIP_EPSILON), max=1.0))

        self.count += 1
        before = None if self.factors is None else self.weights.clone()

        if isinstance(self.optimizer, SGD):
            self._sgd(self.optimizer, g, rate)
        else:
            self._adam(g, rate)

        if self.frozen_mask is not None:  # weight decay has moved them
            torch.where(self.frozen_mask, self.origin, self.weights, out=self.weights)

        # Each optimizer's step is proportional to its rate, so scaling the step applies the layers' multipliers.
        if before is not None and self.factors is not None:
            torch.lerp(before, self.weights, self.factors, out=self.weights)

    def _sgd(self, sgd: SGD, g: torch.Tensor, rate: float) -> None:
        if sgd.weight_decay:
            g.add_(self.weights, alpha=sgd.weight_decay)

        if sgd.momentum:
            if self.first_moment is None:
                self.first_moment = g.clone()
            else:
                self.first_moment.mul_(sgd.momentum).add_(g)

            if sgd.nesterov:
                g.add_(self.first_moment, alpha=sgd.momentum)
            else:
                g = self.first_moment

        self.weights.add_(g, alpha=-rate)

    def _adam(self, g: torch.Tensor, rate: float) -> None:
        adam = self.optimizer
        assert not isinstance(adam, SGD)

        if adam.weight_decay and isinstance(adam, AdamW):
            self.weights.mul_(1.0 - rate * adam.weight_decay)
        elif adam.weight_decay:
            g.add_(self.weights, alpha=adam.weight_decay)

        if self.first_moment is None or self.second_moment is None:
            self.first_moment = torch.zeros_like(g)
            self.second_moment = torch.zeros_like(g)

        beta_1, beta_2 = adam.betas
        self.first_moment.lerp_(g, 1.0 - beta_1)
        self.second_moment.mul_(beta_2).addcmul_(g, g, value=1.0 - beta_2)

        first_correction = 1.0 - beta_1**self.count
        second_correction = 1.0 - beta_2**self.count
        denominator = self.second_moment.sqrt().div_(second_correction**0.5).add_(adam.eps)
        if isinstance(
            first_correction, torch.Tensor
        ):  # a tensor that was frozen in earlier rounds has taken fewer steps
            self.weights.addcdiv_(self.first_moment, denominator.mul_(first_correction), value=-rate)
        else:
            self.weights.addcdiv_(self.first_moment, denominator, value=-rate / first_correction)


class _PlainSGDStep:
    """One step of plain SGD, without a flat gradient; ``work`` has no linear term."""

    def __init__(self, cached: CachedModule, origin: torch.Tensor, work: LocalWork) -> None:
        size = cached.trained_size
        self.weights = [part.data for part in cached.select_trainable(work.trainable)]
        self.flat = cached.flat[:size]
        self.origin = origin[:size]
        self.proximal = work.proximal

    def __call__(self, gradients: tuple[torch.Tensor, ...], rate: float) -> None:
        if self.proximal:  # w -= rate * proximal * (w - origin)
            self.flat.lerp_(self.origin, rate * self.proximal)
        torch._foreach_add_(self.weights, gradients, alpha=-rate)


def make_optimizer_step(
    config: TrainConfig, cached: CachedModule, origin: torch.Tensor, work: LocalWork
) -> _FlatOptimizerStep | _PlainSGDStep:
    """Return a function ``(gradients, learning_rate)`` that applies one optimizer step to the module."""
    optimizer = config.optimizer
    is_plain_sgd = isinstance(optimizer, SGD) and not optimizer.momentum and not optimizer.weight_decay
    needs_flat_gradient = config.clip_gradient is not None or config.rates or work.gradient_correction is not None
    if is_plain_sgd and not needs_flat_gradient:
        return _PlainSGDStep(cached, origin, work)
    return _FlatOptimizerStep(config, cached, origin, work)
