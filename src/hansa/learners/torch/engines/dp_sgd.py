"""DP-SGD for PyTorch modules.

The weights live outside the module, and only an optimizer step on the clipped, noised gradient changes them. The module
is a scratch copy: whatever a forward pass or a hook writes to it is discarded.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial

import torch

from hansa._noise import SecretStream
from hansa.client.torch.noise import add_steps, draw_steps
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.device_rows import make_rows
from hansa.learners.torch.engines.dp_batches import BatchReader, open_reader
from hansa.learners.torch.engines.dp_trials import check_model, select_method
from hansa.learners.torch.engines.per_sample_gradients import Method, Objective, clip_batch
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
    max_grad_norm = private_steps.privacy.max_grad_norm
    errors: list[str] = []
    for index, rate in enumerate(rates(config.optimizer, work, schedule)):
        # With shared noise, other simulated parties use the module and the generators between two steps.
        with forked(cached.device, user_code=True) as seed:
            # Invalid examples are dropped after sampling, so that they do not affect which others are drawn.
            sampled = private_steps.batch(key, index, rows=len(reader))
            groups = reader.read(sampled, seed, partial(private_steps.augmentation_seed, key, index))

            seed(private_steps.model_seed(key, index))
            clipped_sum = objective.weights.new_zeros(cached.trained_size)
            for x, y in groups:
                group_sum, group_errors = clip_batch(method, objective, x, y, max_grad_norm)
                clipped_sum += group_sum
                errors += group_errors

        gradient = _compute_noisy_mean(clipped_sum, private_steps, key, index)
        optimizer.apply(objective.weights[: cached.trained_size], gradient, rate)

    objective.restore()

    # The errors depend on the data, so they go only to the party's own log.
    if errors:
        _log.warning("DP-SGD dropped %d sampled examples on which the model or loss raised %s", len(errors), errors[0])
    reader.log_skipped()

    return objective.weights


def _compute_noisy_mean(total: torch.Tensor, private_steps: PrivateSteps, key: bytes, step: int) -> torch.Tensor:
    """Return :meth:`PrivateSteps.mean` of a step's clipped sum, which stays on an accelerator where it can."""
    device = total.device
    if device.type == "cpu" or not supports_float64(device) or private_steps.share_step is not None:
        return tensor_of(private_steps.mean(array_of(total), key, step)).to(device)

    noise_steps = draw_steps(SecretStream(private_steps.noise_key(key, step)), len(total), device)
    return add_steps(total, private_steps.stddev, noise_steps).div_(private_steps.divisor)
