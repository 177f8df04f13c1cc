"""Inference and per-party metrics for a fixed PyTorch model."""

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
from hansa.learners.global_rng import Seeding
from hansa.learners.torch.activations import choose_batch_size
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.engines.equivalence_check import mixes_rows
from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.losses.named import Loss, count_terms, labelled_fraction
from hansa.learners.torch.metrics import Metric, compute_dataset_metrics
from hansa.learners.torch.model.module import CachedModule, array_of
from hansa.learners.torch.running_metrics import RunningMetrics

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
        start = cached.flat.clone()
        separate = []
        for data in datas:
            cached.load(start)
            separate += evaluate_parties(config, cached, loss, metrics, [data])
        return separate

    per_example = {"loss": loss.each} | {metric.name: metric.each for metric in metrics}
    columns: dict[str, list[torch.Tensor]] = {
        name: [] for name, function in per_example.items() if function is not None
    }

    outputs: list[torch.Tensor] = []
    targets: list[torch.Tensor] = []
    label_fractions: list[torch.Tensor] = []
    with torch.no_grad(), forked(cached.device, cached.runs_user_code or needs_all_outputs) as seed:
        for x, y in iter_batches(cached, loss, datas, size, seed):
            with config.make_autocast():
                output = cached.module(x).to(cached.loss_dtype)

            for name, function in per_example.items():
                if function is not None:
                    columns[name].append(function(output, y))

            label_fractions.append(labelled_fraction(loss, y))
            if needs_all_outputs:
                outputs.append(output)
                targets.append(y)

        starts = np.cumsum([0, *(len(data) for data in datas)])
        means = _means(columns, label_fractions, starts)

        results = [{name: values[party] for name, values in means.items()} for party in range(len(datas))]
        if needs_all_outputs:
            output = torch.cat(outputs)
            target = torch.cat(targets)
            for values, first, last in zip(results, starts, starts[1:], strict=False):
                if loss.each is None:
                    values["loss"] = float(loss.mean(output[first:last], target[first:last]))
                values |= compute_dataset_metrics(metrics, loss, output[first:last], target[first:last])

    order = ["loss", *(metric.name for metric in metrics)]
    return [{name: values[name] for name in (*order, *(values.keys() - order))} for values in results]


def can_hold_outputs(cached: CachedModule, datas: Sequence[Examples]) -> bool:
    """Return whether the outputs for all these examples are small enough to hold at once."""
    return sum(map(len, datas)) * math.prod(cached.output_shape(datas[0].shape)) <= _MAX_HELD_ELEMENTS


def _evaluate_by_batch(
    config: TrainConfig, cached: CachedModule, loss: Loss, metrics: tuple[Metric, ...], data: Examples, size: int
) -> Metrics:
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

    outputs = np.zeros((0, *cached.output_shape(x.shape[1:])), np.float32)
    with torch.no_grad(), config.make_autocast(), forked(cached.device, cached.runs_user_code) as seed:
        seed(0)
        for first in range(0, len(x), size):
            output = array_of(cached.module(cached.features(x[first : first + size])).to(cached.loss_dtype))
            if not first:
                outputs = np.empty((len(x), *output.shape[1:]), output.dtype)
            outputs[first : first + size] = output

    return outputs


def iter_batches(
    cached: CachedModule, loss: Loss, datas: Sequence[Examples], limit: int, seed: Seeding
) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yield batches of at most ``limit`` examples over all parties' examples in order.

    Parties that share their arrays are gathered together, unless the model's output for a row depends on other rows.
    """
    seed(0)
    base_x, base_y = datas[0].base
    separate = len(datas) > 1 and mixes_rows(cached, datas[0])
    shared = not separate and all(d.rows is not None and d.base[0] is base_x and d.base[1] is base_y for d in datas)
    if shared:
        rows = np.concatenate([d.rows for d in datas if d.rows is not None])
        for first in range(0, len(rows), limit):
            x = cached.features(np.take(base_x, rows[first : first + limit], axis=0))
            yield x, cached.targets(loss, tuple(x.shape[1:]), np.take(base_y, rows[first : first + limit], axis=0))
        return

    start = cached.flat.clone() if separate else None
    for data in datas:
        if start is not None:
            cached.load(start)
            seed(0)
        for first in range(0, len(data), limit):
            part = slice(first, first + limit)
            x_base, y_base = data.base
            pick = part if data.rows is None else data.rows[part]
            x = cached.features(x_base[pick])
            yield x, cached.targets(loss, tuple(x.shape[1:]), y_base[pick])


def _means(
    columns: Mapping[str, list[torch.Tensor]], label_fractions: list[torch.Tensor], starts: npt.NDArray[np.int64]
) -> dict[str, list[float]]:
    """Return each column's mean per party, weighting each example by its fraction of labelled positions."""
    if not columns:
        return {}

    weights = np.add.reduceat(torch.cat(label_fractions).cpu().double().numpy(), starts[:-1])
    if not weights.all():
        raise DataError("the evaluation examples have no labels; exclude parties without labels")

    return {
        name: (np.add.reduceat(torch.cat(parts).cpu().double().numpy(), starts[:-1]) / weights).tolist()
        for name, parts in columns.items()
    }
