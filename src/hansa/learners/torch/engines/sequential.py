"""The sequential engine, which supports every model: parties train one after another in one cached module.

Each party costs one parameter copy, then a forward pass, a backward pass and a fused update per step. No state carries
over between parties. Plain SGD uses one ``foreach`` call; other optimizers work on a flat gradient.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import final

import numpy as np
import numpy.typing as npt
import torch

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork, make_frozen_mask
from hansa.core.rng import Key
from hansa.core.tensor import HALF_DTYPES, Dense, rounded
from hansa.learners.layer_rates import resolve_per_tensor
from hansa.learners.minibatches import Minibatches, batches, draw_batch, padded_batches, rates
from hansa.learners.optimizer_state import OptimizerState, get_optimizer_state
from hansa.learners.optimizers import SGD, AdamW, Optimizer
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.step.batch import ArrayCaller, Batch
from hansa.learners.torch.engines.step.objective import Objective
from hansa.learners.torch.engines.step.rule import StepGradients
from hansa.learners.torch.global_rng import forked, seed_from
from hansa.learners.torch.model.device import allow_rnn_backward
from hansa.learners.torch.model.module import CachedModule, tensor_of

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
    runs_user_code = cached.runs_user_code or config.loss.each is None or any(work.has_callables for work in works)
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
            losses.append(_train(config, cached, origin, data, work, schedule, order[order >= 0], rng))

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
    rng: Key,
) -> float:
    """Train the loaded module on the examples in ``order``, and return the mean training loss."""
    examples = _TensorExamples(config, cached, data)
    caller = ArrayCaller(cached, config.loss, counts_terms=config.accumulate > 1)
    objective = Objective(config, cached, caller, origin, work)
    gradients = StepGradients(objective, work.step_rule, partial(examples.draw_batches, schedule, rng), rng)
    step = make_optimizer_step(config, cached, origin, work)

    sizes = schedule.sizes()
    step_rates = rates(config.optimizer, work, schedule)
    losses = []
    for index, batches_of_step in enumerate(examples.split_steps(order, sizes)):
        rate = step_rates[index]
        result = gradients.compute(index, batches_of_step, rate)
        if objective.trainable:
            step(result.gradients, rate)
        losses.append(result.loss)

    # On a GPU, one transfer of all losses avoids a synchronization for each.
    values = torch.stack(losses).tolist() if cached.device.type != "cpu" else [value.item() for value in losses]
    total: float = sum(value * size for value, size in zip(values, sizes, strict=True))
    return total / max(1, schedule.total_examples)


@final
class _TensorExamples:
    """A party's examples as tensors on the model's device, from which the batches of its steps are cut."""

    def __init__(self, config: TrainConfig, cached: CachedModule, data: Examples) -> None:
        self._config = config
        self._x = cached.features(data.x)
        self._y = cached.targets(config.loss, tuple(self._x.shape[1:]), data.y)
        self._sample_weights = data.normalized_weights()

    def split_steps(self, order: npt.NDArray[np.int64], sizes: list[int]) -> list[list[Batch]]:
        """Return the batches of each step, which takes as many of the examples in ``order`` as ``sizes`` says."""
        indices = torch.from_numpy(order).to(self._x.device)
        features = torch.split(self._x[indices], sizes)
        targets = torch.split(self._y[indices], sizes)

        weights: Sequence[torch.Tensor | None] = [None] * len(sizes)
        if self._sample_weights is not None:
            weights = torch.split(torch.from_numpy(self._sample_weights[order]), sizes)

        steps = zip(features, targets, sizes, weights, strict=True)
        whole_batches = [Batch((x,), {}, y, size, sample_weights) for x, y, size, sample_weights in steps]
        if self._config.accumulate == 1:
            return [[batch] for batch in whole_batches]
        return [self._split_for_accumulation(batch) for batch in whole_batches]

    def draw_batches(self, schedule: Minibatches, rng: Key, step: int, draw: int) -> list[Batch]:
        """Return a new batch for a step rule, split for accumulation."""
        rows = draw_batch(schedule, rng, step, draw)
        (batches_of_step,) = self.split_steps(rows, [len(rows)])
        return batches_of_step

    def _split_for_accumulation(self, batch: Batch) -> list[Batch]:
        (x,) = batch.args
        parts = []
        for first in range(0, batch.size, self._config.batch_size):
            rows = slice(first, first + self._config.batch_size)
            weights = None if batch.sample_weights is None else batch.sample_weights[rows]
            parts.append(Batch((x[rows],), {}, batch.target[rows], len(x[rows]), weights))
        return parts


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
