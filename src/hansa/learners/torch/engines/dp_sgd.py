"""DP-SGD for PyTorch modules.

The weights live outside the module, and only an optimizer step on the clipped, noised gradient changes them. The module
is a scratch copy: whatever a forward pass or a hook writes to it is discarded.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import final

import torch

from hansa._noise import SecretStream
from hansa.client.torch.noise import add_steps, draw_steps
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.run_scope import cache_for_run
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.cuda_graphs import can_record, get_recordings
from hansa.learners.torch.engines.device_rows import make_rows
from hansa.learners.torch.engines.dp_batches import BatchReader, Group, open_reader
from hansa.learners.torch.engines.dp_trials import check_model, select_method
from hansa.learners.torch.engines.per_sample_gradients import LOOP, Method, Objective, clip_batch
from hansa.learners.torch.engines.recorded_clipping import RecordedClipping
from hansa.learners.torch.engines.step.optimizer import FlatOptimizerStep
from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.model.device import supports_float64
from hansa.learners.torch.model.module import CachedModule, array_of, tensor_of
from hansa.learners.training.minibatches import Minibatches, rates
from hansa.privacy.dp_sgd import DPSGDConfig, PrivateSteps, training_key

_log = logging.getLogger(__name__)


def fit_private(
    config: TrainConfig,
    cached: CachedModule,
    privacy: DPSGDConfig,
    start: Array,
    datas: Sequence[Examples],
    works: Sequence[LocalWork],
    schedules: Sequence[Minibatches | None],
    rngs: Sequence[Key],
    use_loop: bool,
) -> list[Update]:
    """Train each party with DP-SGD.

    Running statistics are not updated and the training loss is not reported, because the DP guarantee would cover neither.

    Args:
        config, cached: the training settings and the isolated module.
        privacy: the noise and the per-sample clip norm.
        start: the received model: shared, shape (size,), or per party, shape (parties, size).
        datas, works, schedules, rngs: one per party; the schedule is None for a party without examples.
        use_loop: whether to run one backward pass per example.

    Raises:
        ConfigError: the model or the loss is not defined per example, or a work or key would void the guarantee.
    """
    origins = tensor_of(start).to(cached.device).expand(len(datas), start.shape[-1])
    deltas = origins.new_zeros(origins.shape)
    for index, (data, work, schedule, rng) in enumerate(zip(datas, works, schedules, rngs, strict=True)):
        if schedule is None:
            continue

        origin = origins[index]
        key = training_key("Torch", start if start.ndim == 1 else start[index], data, work, rng)
        reader = open_reader(cached, config.loss, data)
        check_model(cached, origin, reader.example)
        method = select_method(config.loss, cached, origin, reader.example, use_loop)
        private_steps = PrivateSteps(
            privacy, data.public_size, config.batch_size, schedule.steps, share_step=work.share_step
        ).for_data(data)
        weights = _train(config, cached, private_steps, origin, reader, work, schedule, key, method)
        torch.sub(weights, origin, out=deltas[index])

    rows = make_rows(deltas)
    updates = []
    for index, (data, schedule) in enumerate(zip(datas, schedules, strict=True)):
        steps = 0 if schedule is None else schedule.steps
        updates.append(Update(Tensor(None, rows, index), float(data.public_size), {"steps": float(steps)}))

    return updates


def _train(
    config: TrainConfig,
    cached: CachedModule,
    private_steps: PrivateSteps,
    origin: torch.Tensor,
    reader: BatchReader,
    work: LocalWork,
    schedule: Minibatches,
    key: bytes,
    method: Method,
) -> torch.Tensor:
    """Return one party's weights after its local training.

    Args:
        config, cached: the training settings and the isolated module.
        private_steps: draws each step's batch and noise from ``key``.
        origin: the received weights, shape (size,).
        reader, work, schedule: the party's examples, the algorithm's settings and the steps to run.
        key: the secret key of this training.
        method: computes the sum of a batch's clipped per-sample gradients.
    """
    objective = Objective(cached, config.loss, cached.output_shape(reader.example.shape), origin.clone())
    optimizer = FlatOptimizerStep(config, cached, origin, work)
    clipping = _Clipping(method, objective, private_steps)
    for index, rate in enumerate(rates(config.optimizer, work, schedule)):
        # With shared noise, other simulated parties use the module and the generators between two steps.
        with forked(cached.device, user_code=True) as seed:
            # Invalid examples are dropped after sampling, so that they do not affect which others are drawn.
            sampled = private_steps.batch(key, index, rows=len(reader))
            groups = reader.read(sampled, seed, partial(private_steps.augmentation_seed, key, index))

            model_seed = private_steps.model_seed(key, index)
            seed(model_seed)
            wait_for_sum = clipping.start(groups, model_seed)
            add_noise = _prepare_noise(cached, private_steps, key, index)
            clipped_sum = wait_for_sum()

        optimizer.apply(objective.weights[: cached.trained_size], add_noise(clipped_sum), rate)

    objective.restore()

    # The errors depend on the data, so they go only to the party's own log.
    errors = clipping.errors
    if errors:
        _log.warning("DP-SGD dropped %d sampled examples on which the model or loss raised %s", len(errors), errors[0])
    reader.log_skipped()

    return objective.weights


def _prepare_noise(
    cached: CachedModule, private_steps: PrivateSteps, key: bytes, step: int
) -> Callable[[torch.Tensor], torch.Tensor]:
    """Return the function from a step's clipped sum to its noisy mean. An accelerator draws the noise meanwhile."""
    device = cached.device
    if device.type == "cpu" or not supports_float64(device) or private_steps.share_step is not None:
        return lambda total: tensor_of(private_steps.mean(array_of(total), key, step)).to(device)

    noise_steps = draw_steps(SecretStream(private_steps.noise_key(key, step)), cached.trained_size, device)
    return lambda total: add_steps(total, private_steps.stddev, noise_steps).div_(private_steps.divisor)


@final
class _Clipping:
    """Sums the clipped gradients of one party's batches, by a recorded graph where it can.

    Attributes:
        errors: the error of each example on which the model or the loss raised.
    """

    def __init__(self, method: Method, objective: Objective, private_steps: PrivateSteps) -> None:
        self._method = method
        self._objective = objective
        self._bound = private_steps.privacy.max_grad_norm
        self.errors: list[str] = []

        # With shared noise, each training has a thread and so a module of its own, whose graphs would hardly be replayed.
        cached = objective.cached
        self._recorded = None
        if method is not LOOP and can_record(cached.device) and private_steps.share_step is None:
            key = "recorded clipping", method, objective.loss, self._bound
            recordings: list[RecordedClipping] = cache_for_run(get_recordings(cached, key))
            if not recordings:
                recordings.append(RecordedClipping(method, objective, self._bound))
            (self._recorded,) = recordings

    def start(self, groups: list[Group], seed: int) -> Callable[[], torch.Tensor]:
        """Start the sum of a batch, and return the function that finishes it. ``seed`` is that of dropout."""
        if self._recorded is None or len(groups) != 1:  # examples of many shapes would need as many graphs
            total = self._sum(groups)
            return lambda: total

        wait = self._recorded.start(self._objective.weights, *groups[0], seed)

        def finish() -> torch.Tensor:
            total = wait()
            return self._sum(groups) if total is None else total

        return finish

    def _sum(self, groups: list[Group]) -> torch.Tensor:
        objective = self._objective
        total = objective.weights.new_zeros(objective.cached.trained_size)
        for x, y in groups:
            group_sum, group_errors = clip_batch(self._method, objective, x, y, self._bound)
            total += group_sum
            self.errors += group_errors

        return total
