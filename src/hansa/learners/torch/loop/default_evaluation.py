"""Evaluation and prediction on a party's own batches, one at a time, for a loop without a ``test`` function."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import nn

from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError
from hansa.learners.torch.loop.pairs import PairDict
from hansa.learners.torch.losses.named import Loss, labelled_fraction, prepare_target
from hansa.learners.torch.metrics import Metric, compute_dataset_metrics
from hansa.learners.torch.model.loading import name_of
from hansa.learners.torch.model.module import array_of

_REMEDY = "pass your own function as TorchLoop.test, and call run.model() yourself for predictions"


def evaluate_batches(
    module: nn.Module, batches: Iterable[Any], loss: Loss, metrics: Sequence[Metric]
) -> dict[str, float]:
    """Return ``loss``, the metrics and ``examples``. Outputs are kept only for metrics that need all of them, like AUC.

    Raises:
        ConfigError: a batch is neither ``(x, y)`` nor a dict with ``labels``, or the model's output is not a tensor.
        DataError: there is no labelled example.
    """
    functions = {"loss": loss.each} | {metric.name: metric.each for metric in metrics}
    sums, weight, examples = defaultdict[str, float](float), 0.0, 0
    outputs, targets = [], []
    for batch in batches:
        output, labels = _forward(module, batch)
        if not isinstance(labels, torch.Tensor):
            raise ConfigError(f"the default evaluation needs batches (x, y) or dicts with 'labels'; {_REMEDY}")
        examples += len(output)
        if hasattr(module, "config") and output.ndim == 3 and output.shape[:2] == labels.shape:
            output, labels = _align_tokens(module, output, labels)
        target = prepare_target(loss, labels, tuple(output.shape[1:]), output.dtype)
        weight += float(labelled_fraction(loss, target).sum())
        for name, function in functions.items():
            if function is not None:
                sums[name] += float(function(output, target).cpu().double().sum())
        if None in functions.values():
            outputs.append(output.cpu())
            targets.append(target.cpu())
    if not weight:
        raise DataError("TorchLoop has no labelled examples to evaluate on; exclude parties with an empty test set")
    results = {name: total / weight for name, total in sums.items()}
    if outputs:
        output, target = torch.cat(outputs), torch.cat(targets)
        results |= {"loss": float(loss.mean(output, target))} if loss.each is None else {}
        results |= compute_dataset_metrics(metrics, loss, output, target)
    return {"loss": results["loss"], **results, "examples": float(examples)}


def _align_tokens(module: nn.Module, logits: torch.Tensor, labels: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return one row per token, so that padding has no effect; a causal language model's labels are shifted by one."""
    can_generate = getattr(module, "can_generate", None)
    is_encoder_decoder = getattr(getattr(module, "config", None), "is_encoder_decoder", False)
    if callable(can_generate) and can_generate() and not is_encoder_decoder:
        logits, labels = logits[:, :-1], labels[:, 1:]
    return logits.flatten(0, 1), labels.flatten()


def predict_batches(module: nn.Module, batches: Iterable[Any]) -> Array:
    """Return the model's outputs for all batches, in their order: shape (n, ...)."""
    outputs = [array_of(_forward(module, batch)[0]) for batch in batches]
    return np.concatenate(outputs) if outputs else np.zeros(0, np.float32)


def _forward(module: nn.Module, batch: Any) -> tuple[torch.Tensor, Any]:
    """Return the output for ``x``, ``(x, y)`` or a dict of keyword arguments, and the batch's targets or None."""
    batch = tuple(batch) if isinstance(batch, PairDict) else batch
    if isinstance(batch, Mapping):
        inputs = dict(batch)
        labels = inputs.pop("labels", inputs.pop("label", None))
    else:
        inputs, labels = batch[:2] if isinstance(batch, list | tuple) and len(batch) == 2 else (batch, None)
        inputs = inputs[0] if isinstance(inputs, list | tuple) and len(inputs) == 1 else inputs
    try:
        output = module(**inputs) if isinstance(inputs, Mapping) else module(inputs)
    except TypeError as error:
        raise ConfigError(f"model {name_of(module)} cannot be called on a batch ({error}); {_REMEDY}") from error
    output = getattr(output, "logits", output)
    if not isinstance(output, torch.Tensor):
        raise ConfigError(f"model {name_of(module)} returns {type(output).__name__}, not one tensor; {_REMEDY}")
    return output.float() if output.itemsize == 2 else output, labels
