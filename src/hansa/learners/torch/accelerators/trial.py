"""The trial of a fast engine's kernels against the plain module, which is what the sequential engine trains.

Both train three small parties of real examples, whose sizes produce incomplete batches. These few steps cannot show
what a ``forward`` does only later in training; finding that is the job of :mod:`~hansa.learners.torch.accelerators.probe`.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from typing import TypeAlias

import numpy as np

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.core.update import Update
from hansa.errors import ConfigError, DataError
from hansa.learners.optimizers import SGD
from hansa.learners.torch.accelerators.errors import NotBatchableError
from hansa.learners.torch.engines.client_batch import ClientBatch, TrainedGroup
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.sequential import fit_sequential
from hansa.learners.torch.model.device import disable_tf32
from hansa.learners.torch.model.loading import build
from hansa.learners.torch.model.module import CachedModule
from hansa.learners.torch.model.trials import get_tolerance, perturb_parameters, spread_rows
from hansa.learners.training.minibatches import minibatches

Fit: TypeAlias = Callable[[ClientBatch, list[int]], list[TrainedGroup]]
"""Trains some parties of a call in the way that is on trial."""

_TRIAL_SIZES = (10, 7, 4)
_TRIAL_BATCH = 4
_STEP = 0.1
"""The largest weight change in a trial step, as a fraction of the largest weight."""


def check_engine(
    fit: Fit, config: TrainConfig, seed: int, example: Examples, sizes: Sequence[int] = _TRIAL_SIZES
) -> None:
    """Run the trial on a fresh copy of the model.

    The trial's rows are spread over the base arrays of ``example``. Simulated parties share those, so every worker
    process reaches the same decision. ``sizes`` has the number of examples of each of the trial's parties.

    Raises:
        NotBatchableError: the engine's updates differ from the plain module's.
    """
    cached = CachedModule(build(config.model, example.shape, seed), config.device, seed)
    error = _measure_error(fit, config, cached, example, sizes)
    if error <= get_tolerance(cached):
        return

    # Among a large model's activations, float32 rounding often flips a ReLU or the winner of a max pooling.
    with suppress(ConfigError, RuntimeError):  # the forward or the device may insist on float32
        cached = CachedModule(build(config.model, example.shape, seed).double(), config.device, seed)
        if _measure_error(fit, config, cached, example, sizes) <= get_tolerance(cached):
            return

    raise NotBatchableError(f"its updates differ from the sequential engine's by {error:.1%} in a trial")


@disable_tf32()
def _measure_error(
    fit: Fit, config: TrainConfig, cached: CachedModule, example: Examples, sizes: Sequence[int]
) -> float:
    """Train the trial's parties with ``fit`` and sequentially, and return the relative difference."""
    start = perturb_parameters(cached)
    datas = _choose_trial_parties(config, cached, example, sizes)
    parties = list(range(len(datas)))

    def train(rate: float, work: LocalWork, *, is_fast: bool) -> list[Update]:
        schedules = [
            minibatches(len(data), work, batch_size=_TRIAL_BATCH, epochs=1, steps=None, drop_last=False)
            for data in datas
        ]
        batch = ClientBatch(
            config=replace(config, optimizer=SGD(rate), clip_gradient=None, batch_size=_TRIAL_BATCH),
            cached=cached,
            start=start,
            datas=datas,
            works=[work] * len(datas),
            schedules=schedules,
            rngs=[Key.root(party) for party in parties],
        )
        groups = fit(batch, parties) if is_fast else [TrainedGroup(parties, *fit_sequential(batch))]
        updates = batch.make_updates(groups)
        return [updates[party] for party in parties]

    # One step at a learning rate of 1 measures the gradient, from which a rate that suits the weights follows.
    max_gradient = _max_abs_delta(train(1.0, LocalWork(steps=1), is_fast=False), cached.trained_size)
    if not math.isfinite(max_gradient):
        raise NotBatchableError("its gradient in a trial is not finite")

    max_weight = max(float(start[: cached.trained_size].abs().max()), _STEP)
    rate = _STEP * max_weight / (max_gradient or 1.0)
    expected = train(rate, LocalWork(), is_fast=False)

    with warnings.catch_warnings():
        warnings.filterwarnings("error", "There is a performance drop")  # vmap falls back to a slow loop
        actual = train(rate, LocalWork(), is_fast=True)

    return _relative_error(cached, expected, actual)


def _choose_trial_parties(
    config: TrainConfig, cached: CachedModule, example: Examples, sizes: Sequence[int]
) -> list[Examples]:
    """Return the trial's parties, with their real targets if the loss accepts those, and otherwise with zeros."""
    features, targets = example.base
    datas = _make_trial_parties(features, targets, sizes)
    try:
        cached.targets(config.loss, example.shape, np.concatenate([data.y for data in datas]))
    except DataError:  # a party with such targets gets the error itself
        output_shape = cached.output_shape(example.shape)
        target_shape = output_shape[1:] if config.loss.kind == "classes" else output_shape
        zeros = np.zeros((sum(sizes), *target_shape), np.int64)
        return _make_trial_parties(features, zeros, sizes)

    return datas


def _make_trial_parties(x: Array, y: Array, sizes: Sequence[int]) -> list[Examples]:
    """Return small trial parties with rows spread evenly over ``x`` and ``y``, which may differ in length."""
    x = spread_rows(x, sum(sizes))
    y = spread_rows(y, sum(sizes))
    ends = np.cumsum(sizes)
    return [Examples(x, y, np.arange(end - size, end)) for size, end in zip(sizes, ends, strict=True)]


def _max_abs_delta(updates: Sequence[Update], size: int) -> float:
    return max(float(np.abs(update.delta.array[:size]).max()) for update in updates)


def _relative_error(cached: CachedModule, expected: Sequence[Update], actual: Sequence[Update]) -> float:
    """Return the largest relative error of any tensor's delta or any party's loss."""
    expected_deltas = np.stack([update.delta.array for update in expected])
    actual_deltas = np.stack([update.delta.array for update in actual])
    max_delta = _max_abs_delta(expected, cached.trained_size)

    error = 0.0
    boundaries = np.unique(np.cumsum([0, *map(math.prod, cached.layout.shapes)]))
    for start, end in pairwise(boundaries):
        # The floor on the scale keeps rounding errors in a tensor that hardly moves from counting as a difference.
        scale = max(np.abs(expected_deltas[:, start:end]).max(), _STEP * max_delta) or 1.0
        difference = np.abs(expected_deltas[:, start:end] - actual_deltas[:, start:end]).max()
        error = max(error, float(np.nan_to_num(difference / scale, nan=np.inf)))

    for expected_update, actual_update in zip(expected, actual, strict=True):
        expected_loss = expected_update.scalars["loss"]
        actual_loss = actual_update.scalars["loss"]
        error = max(error, abs(expected_loss - actual_loss) / (1 + abs(expected_loss)))

    return error
