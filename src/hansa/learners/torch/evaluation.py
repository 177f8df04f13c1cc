"""Inference and per-party metrics for a fixed PyTorch model.

A loss or metric with a per-example form (``each``) is computed batch by batch, and averaged over each party's examples.
One without that form needs all of a party's outputs at once. Where those are too large to hold, the parties are
evaluated one at a time; and if one party's outputs are still too large, its values are accumulated over batches.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import numpy as np
import numpy.typing as npt
import torch

from hansa.core.examples import Examples
from hansa.core.learner import Metrics
from hansa.core.tensor import Array
from hansa.errors import DataError
from hansa.learners.torch.activations import choose_batch_size
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.growing_tensor import GrowingTensor
from hansa.learners.torch.losses.named import Loss, count_terms, labelled_fraction
from hansa.learners.torch.metrics import Metric, compute_dataset_metrics
from hansa.learners.torch.model.module import CachedModule, array_of
from hansa.learners.torch.model.trials import mixes_rows
from hansa.learners.torch.running_metrics import RunningMetrics
from hansa.learners.training.global_rng import Seeding
from hansa.learners.training.minibatches import join_batches

_MAX_HELD_ELEMENTS: Final = 2**26
"""The most output elements that are held in order to call a loss once on a party's entire dataset."""


def evaluate_parties(
    config: TrainConfig, cached: CachedModule, loss: Loss, metrics: tuple[Metric, ...], datas: Sequence[Examples]
) -> list[Metrics]:
    """Return each party's loss and metrics on its local examples; no party may be empty."""
    size = choose_batch_size(config, cached, datas[0].shape)
    cached.set_training(False)

    needs_all_outputs = loss.each is None or any(metric.each is None for metric in metrics)
    if needs_all_outputs and not can_hold_outputs(cached, datas):
        if len(datas) == 1:
            return [_evaluate_by_batch(config, cached, loss, metrics, datas[0], size)]
        return _evaluate_separately(config, cached, loss, metrics, datas)

    results = _evaluate_together(config, cached, loss, metrics, datas, size, hold_outputs=needs_all_outputs)
    return [_sort_metrics(result, metrics) for result in results]


def _evaluate_together(
    config: TrainConfig,
    cached: CachedModule,
    loss: Loss,
    metrics: tuple[Metric, ...],
    datas: Sequence[Examples],
    size: int,
    hold_outputs: bool,
) -> list[dict[str, float]]:
    """Evaluate all parties in one pass over batches of ``size``; ``hold_outputs`` if a function needs them all at once."""
    functions = {"loss": loss.each} | {metric.name: metric.each for metric in metrics}
    per_example_functions = {name: function for name, function in functions.items() if function is not None}

    columns = {name: GrowingTensor() for name in per_example_functions}
    outputs = GrowingTensor()
    targets = GrowingTensor()
    label_fractions = GrowingTensor()
    with torch.no_grad(), forked(cached.device, cached.runs_user_code or hold_outputs) as seed:
        for x, y in iter_batches(cached, loss, datas, size, seed):
            with config.make_autocast():
                output = cached.module(x).to(cached.loss_dtype)

            for name, function in per_example_functions.items():
                columns[name].append(function(output, y))

            label_fractions.append(labelled_fraction(loss, y))
            if hold_outputs:
                outputs.append(output)
                targets.append(y)

        # Party p has the examples from offsets[p] up to offsets[p + 1].
        offsets = np.cumsum([0, *(len(data) for data in datas)])
        means = _means(columns, label_fractions, offsets)
        results = [{name: values[party] for name, values in means.items()} for party in range(len(datas))]

        if hold_outputs:
            all_outputs = outputs.get()
            all_targets = targets.get()
            for result, start, end in zip(results, offsets[:-1], offsets[1:], strict=True):
                party_outputs = all_outputs[start:end]
                party_targets = all_targets[start:end]
                if loss.each is None:
                    result["loss"] = float(loss.mean(party_outputs, party_targets))
                result |= compute_dataset_metrics(metrics, loss, party_outputs, party_targets)

    return results


def _sort_metrics(result: Mapping[str, float], metrics: tuple[Metric, ...]) -> Metrics:
    """Return the values with the loss first, then the declared metrics in their order, and then any others."""
    declared = ["loss", *(metric.name for metric in metrics)]
    names = [*declared, *(result.keys() - declared)]
    return {name: result[name] for name in names}


def can_hold_outputs(cached: CachedModule, datas: Sequence[Examples]) -> bool:
    """Return whether the outputs for all these examples are small enough to hold at once."""
    return sum(map(len, datas)) * math.prod(cached.output_shape(datas[0].shape)) <= _MAX_HELD_ELEMENTS


def _evaluate_separately(
    config: TrainConfig, cached: CachedModule, loss: Loss, metrics: tuple[Metric, ...], datas: Sequence[Examples]
) -> list[Metrics]:
    """Evaluate one party at a time, each from the same model, so that only one party's outputs are held."""
    start = cached.flat.clone()
    results = []
    for data in datas:
        cached.load(start)
        results += evaluate_parties(config, cached, loss, metrics, [data])

    return results


def _evaluate_by_batch(
    config: TrainConfig, cached: CachedModule, loss: Loss, metrics: tuple[Metric, ...], data: Examples, size: int
) -> Metrics:
    """Evaluate a party whose outputs are too large to hold, by accumulating the loss and metrics over batches."""
    running = RunningMetrics(loss, metrics)
    with torch.no_grad(), forked(cached.device, user_code=True) as seed:
        for x, y in iter_batches(cached, loss, [data], size, seed):
            with config.make_autocast():
                output = cached.module(x).to(cached.loss_dtype)
            terms = count_terms(loss, y)
            if terms:
                running.add_loss(float(loss.mean(output, y)), terms)
            running.add_outputs(output, y)
        return running.compute()


def predict_outputs(config: TrainConfig, cached: CachedModule, x: Array) -> Array:
    """Return the loaded model's outputs for features ``x``, in batches."""
    size = choose_batch_size(config, cached, x.shape[1:])
    cached.set_training(False)

    if not len(x):
        return np.zeros((0, *cached.output_shape(x.shape[1:])), np.float32)

    with torch.no_grad(), config.make_autocast(), forked(cached.device, cached.runs_user_code) as seed:
        seed(0)
        batches = (cached.features(x[first : first + size]) for first in range(0, len(x), size))
        return join_batches((array_of(cached.module(batch).to(cached.loss_dtype)) for batch in batches), len(x))


def iter_batches(
    cached: CachedModule, loss: Loss, datas: Sequence[Examples], limit: int, seed: Seeding
) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yield batches of at most ``limit`` examples over all parties' examples in order.

    Parties that share their arrays are gathered together, unless the model's output for a row depends on other rows.
    """
    seed(0)
    base_x, base_y = datas[0].base
    needs_isolation = len(datas) > 1 and mixes_rows(cached, datas[0])
    can_gather = not needs_isolation and all(
        data.rows is not None and data.base[0] is base_x and data.base[1] is base_y for data in datas
    )
    if can_gather:
        rows = np.concatenate([data.rows for data in datas if data.rows is not None])
        for first in range(0, len(rows), limit):
            batch_rows = rows[first : first + limit]
            x = cached.features(np.take(base_x, batch_rows, axis=0))
            yield x, cached.targets(loss, tuple(x.shape[1:]), np.take(base_y, batch_rows, axis=0))
        return

    # An isolated party starts from the same model and the same seed, so that the parties before it have no effect.
    start = cached.flat.clone() if needs_isolation else None
    for data in datas:
        if start is not None:
            cached.load(start)
            seed(0)

        party_x, party_y = data.base
        for first in range(0, len(data), limit):
            batch = slice(first, first + limit)
            selection = batch if data.rows is None else data.rows[batch]
            x = cached.features(party_x[selection])
            yield x, cached.targets(loss, tuple(x.shape[1:]), party_y[selection])


def _means(
    columns: Mapping[str, GrowingTensor], label_fractions: GrowingTensor, offsets: npt.NDArray[np.int64]
) -> dict[str, list[float]]:
    """Return each column's mean per party, weighting each example by its fraction of labelled positions."""
    if not columns:
        return {}

    def sum_by_party(column: GrowingTensor) -> npt.NDArray[np.float64]:
        return np.add.reduceat(column.get().cpu().double().numpy(), offsets[:-1])

    weights = sum_by_party(label_fractions)
    if not weights.all():
        raise DataError("the evaluation examples have no labels; exclude parties without labels")

    return {name: (sum_by_party(column) / weights).tolist() for name, column in columns.items()}
