"""The sequential engine, which supports every model: parties train one after another in one cached module.

Each party costs one parameter copy, then a forward pass, a backward pass and a fused update per step. No state carries
over between parties.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import final

import numpy as np
import numpy.typing as npt
import torch

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.tensor import HALF_DTYPES, Dense, rounded
from hansa.learners.minibatches import Minibatches, batches, draw_batch, padded_batches, rates
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.step.batch import ArrayCaller, Batch
from hansa.learners.torch.engines.step.objective import Objective
from hansa.learners.torch.engines.step.optimizer import make_optimizer_step
from hansa.learners.torch.engines.step.rule import StepGradients
from hansa.learners.torch.global_rng import forked, seed_from
from hansa.learners.torch.model.device import allow_rnn_backward
from hansa.learners.torch.model.module import CachedModule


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
