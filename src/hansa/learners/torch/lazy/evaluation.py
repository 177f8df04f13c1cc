"""Evaluation, prediction and the full-batch gradient on a party's own loader."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from hansa._start_method import forking_by_default
from hansa.core.examples import LocalData
from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.step.autograd import GradientAccumulator, differentiate
from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.growing_tensor import GrowingTensor
from hansa.learners.torch.lazy.forward import ModelCaller
from hansa.learners.torch.loop.batches import open_batches
from hansa.learners.torch.metrics import Metric, name_for_tokens
from hansa.learners.torch.model.device import allow_rnn_backward
from hansa.learners.torch.model.loading import name_of
from hansa.learners.torch.model.module import CachedModule, array_of
from hansa.learners.torch.running_metrics import RunningMetrics


def evaluate_batches(
    caller: ModelCaller, batches: Iterable[Any], metrics: Sequence[Metric], optional: bool
) -> dict[str, float]:
    """Return ``loss``, the metrics and ``examples``.

    Args:
        caller: the model, in evaluation mode, and its loss.
        batches, metrics: what a loader yields, and what to compute on it.
        optional: whether to omit the metrics if the model computes its own loss and they do not apply to its outputs.

    Raises:
        ConfigError: the metrics are not optional, and do not apply.
    """
    running = RunningMetrics(caller.loss, metrics)
    examples = 0
    for batch in map(caller.prepare, batches):
        prediction = caller.run(batch)
        examples += batch.size
        if prediction.terms:
            running.add_loss(float(prediction.loss), prediction.terms)

        if prediction.pair is not None:
            running.add_outputs(*prediction.pair)
        elif metrics and not optional:
            raise ConfigError(
                f"the learner's metrics need logits and targets that fit its loss {caller.loss.name!r}, which model"
                f" {name_of(caller.module)} and its batches do not give; set loss for the task, or metrics=()"
            )

    results = running.compute()
    if caller.is_causal:
        results = {name_for_tokens(name): value for name, value in results.items()}
    return results | {"examples": float(examples)}


@forking_by_default()  # a user also predicts outside any run
def predict_batches(caller: ModelCaller, batches: Iterable[Any]) -> Array:
    """Return the model's logits for all batches, in their order: shape (n, ...)."""
    outputs = GrowingTensor()
    for batch in map(caller.prepare, batches):
        _, logits = caller.call(batch)
        if logits is None:
            raise ConfigError(f"model {name_of(caller.module)} returns no logits; call run.model() yourself")
        outputs.append(logits.detach().cpu())

    return array_of(outputs.get())


def evaluate_lazy(
    config: TrainConfig, cached: CachedModule, metrics: Sequence[Metric], data: LocalData, optional: bool
) -> dict[str, float]:
    """Run :func:`evaluate_batches` with a managed learner's settings and loaded model."""
    size = config.evaluation_batch_size or config.batch_size
    with torch.no_grad(), config.make_autocast(), _open(config, cached, data, size) as (caller, batches):
        return evaluate_batches(caller, batches, metrics, optional)


def predict_lazy(config: TrainConfig, cached: CachedModule, data: LocalData) -> Array:
    """Run :func:`predict_batches` with a managed learner's settings and loaded model."""
    size = config.evaluation_batch_size or config.batch_size
    with torch.no_grad(), config.make_autocast(), _open(config, cached, data, size) as (caller, batches):
        return predict_batches(caller, batches)


def compute_lazy_gradient(config: TrainConfig, cached: CachedModule, data: LocalData) -> Array:
    """Return the gradient of the evaluation loss with respect to the trainable parameters."""
    accumulator = GradientAccumulator(config.loss.is_sum)
    with torch.enable_grad(), _open(config, cached, data, config.batch_size) as (caller, batches):
        for batch in map(caller.prepare, batches):
            prediction = caller.run(batch)
            if prediction.terms:
                gradients = differentiate(prediction.loss, cached.trained)
                accumulator.add(prediction.loss.detach(), gradients, prediction.terms)

    if not accumulator.batches:
        raise DataError("the party has no labelled examples to compute a gradient on; exclude it")

    _, mean_gradients = accumulator.compute_mean()
    return array_of(torch.cat([part.reshape(-1) for part in mean_gradients]))


@contextmanager
def _open(
    config: TrainConfig, cached: CachedModule, data: LocalData, batch_size: int
) -> Iterator[tuple[ModelCaller, Iterable[Any]]]:
    """Put the model in evaluation mode and yield the batches, under a fixed seed in case the loader is random."""
    cached.set_training(False)
    caller = ModelCaller(cached, config.loss)
    with forked(cached.device, user_code=True) as seed, allow_rnn_backward(cached.module, cached.device):
        seed(0)
        batches, _ = open_batches(cached.module, data, batch_size, shuffle=False)
        yield caller, batches
