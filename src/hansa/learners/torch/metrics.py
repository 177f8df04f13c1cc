"""Metrics of a module's outputs: common ones run on its device, the rest through :mod:`hansa.learners.metrics`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np
import torch

from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError
from hansa.learners import metrics as measures
from hansa.learners.metric_calls import call_metric
from hansa.learners.metrics import MetricSpec, resolved
from hansa.learners.torch.losses.named import Loss
from hansa.learners.torch.losses.probing import Function, Outputs

_PROBABILITY_TOLERANCE: Final = 1e-3
"""The tolerance on probabilities summing to 1, which allows for 16-bit arithmetic."""
_MAX_LOGIT: Final = 700.0
"""Logits are clipped to this magnitude, at which ``exp`` does not yet overflow in float64."""


@final
@dataclass(frozen=True)
class Metric:
    """A metric of outputs and targets; exactly one of its functions is set.

    Args:
        name: its key in the results.
        each: a per-example function, with output shape (n,), whose mean is the metric.
        on_dataset: a user function ``(output, target) -> number`` on a party's entire dataset.
        standard: a metric from :mod:`hansa.learners.metrics`.
    """

    name: str
    each: Function | None = None
    on_dataset: Callable[[torch.Tensor, torch.Tensor], Any] | None = None
    standard: measures.Metric | None = None


def accuracy(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    """Return each example's fraction of correct labels; the prediction is the argmax over axis 1.

    >>> accuracy(torch.tensor([[1.0, 2.0], [3.0, 0.0]]), torch.tensor([1, 1])).tolist()
    [1.0, 0.0]
    """
    if target.is_floating_point():
        target = target.argmax(1)
    return _per_example((output.argmax(1) == target).to(torch.float32))


def top5_accuracy(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    """Return for each example whether the right class is among the five largest outputs."""
    best = output.topk(min(5, output.shape[1]), dim=1).indices
    return _per_example((best == target.unsqueeze(1)).any(1).to(torch.float32))


def binary_accuracy(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    """Return each example's fraction of correct binary labels; a logit above 0 is positive."""
    return _per_example(((output > 0) == (target > 0.5)).to(torch.float32))


def mae(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    """Return the mean absolute error of each example."""
    return _per_example((output.reshape(target.shape) - target).abs())


def mse(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    """Return the mean squared error of each example."""
    return _per_example((output.reshape(target.shape) - target).square())


_PER_EXAMPLE_METRICS: Final[dict[str, dict[str, Function]]] = {
    "classes": {"accuracy": accuracy, "top5_accuracy": top5_accuracy},
    "binary": {"accuracy": binary_accuracy},
    "values": {"mae": mae, "mse": mse, "mean_absolute_error": mae, "mean_squared_error": mse},
}
"""By loss kind, the metrics computed batch by batch on the device, without retaining outputs."""

_BY_TASK: Final = {"classes": ("accuracy",), "binary": ("accuracy",), "values": ("mae",), "free": ()}
"""The default metrics, by loss kind."""


def resolve_metrics(metrics: tuple[MetricSpec, ...] | None, loss: Loss) -> tuple[Metric, ...]:
    """Return the metrics of these names and callables; None selects them by the loss's kind.

    Raises:
        ConfigError: no metric has this name, two have the same, or one does not apply to the loss's task.
    """
    specs = _BY_TASK[loss.kind] if metrics is None else metrics
    is_regression = None if loss.kind == "free" else loss.kind == "values"  # a custom loss does not tell the task
    standard_metrics = resolved("Torch.metrics", specs, numbers=is_regression)
    per_example_functions = _PER_EXAMPLE_METRICS.get(loss.kind, {})

    # The metrics for which "auto" stands come first.
    named = [spec for spec in specs if spec not in measures.AUTO_METRICS]
    implied = list(standard_metrics)[: len(standard_metrics) - len(named)]

    chosen = []
    for (name, metric), spec in zip(standard_metrics.items(), [*implied, *named], strict=True):
        each = per_example_functions.get(name) if isinstance(spec, str) else None
        if each is not None:
            chosen.append(Metric(name, each=each))
        elif callable(spec) and not isinstance(spec, measures.Metric):
            chosen.append(Metric(name, on_dataset=spec))
        else:
            chosen.append(Metric(name, standard=metric))

    return tuple(chosen)


def name_for_tokens(name: str) -> str:
    """Return a metric's name for a language model, whose accuracy is that of the next token and not of a whole answer."""
    return "token_accuracy" if name == "accuracy" else name


def compute_dataset_metrics(
    metrics: Sequence[Metric], loss: Loss, output: torch.Tensor, target: torch.Tensor
) -> dict[str, float]:
    """Compute the metrics that need a party's entire dataset, with their sufficient statistics."""
    results = {m.name: call_metric(m.name, m.on_dataset, output, target) for m in metrics if m.on_dataset is not None}
    standard = {m.name: m.standard for m in metrics if m.standard is not None}
    if not standard:
        return results

    kind = loss.outputs(output, target)
    is_regression = kind == "numbers" or all(metric.reads == "numbers" for metric in standard.values())
    if is_regression:
        y, score = _regression_arrays(output, target)
    elif kind == "classes":
        y, score = _class_scores(output, target, loss.ignore_index)
    else:
        y, score = _binary_scores(kind, output, target)

    return results | measures.measure(standard, y, score, numbers=is_regression)


def _per_example(values: torch.Tensor) -> torch.Tensor:
    return values if values.ndim == 1 else values.flatten(1).mean(1)


def _regression_arrays(output: torch.Tensor, target: torch.Tensor) -> tuple[Array, Array]:
    """Return targets and predictions of a regression, in one shape."""
    if output.numel() != target.numel():
        raise ConfigError(
            f"Torch.metrics compare outputs of shape {tuple(output.shape)} with targets of shape {tuple(target.shape)};"
            f" the model needs one output per target"
        )

    shape = (len(target), -1) if target.numel() > len(target) else (len(target),)
    y = target.reshape(shape).cpu().numpy()
    score = output.reshape(shape).cpu().double().numpy()
    return y, score


def _class_scores(output: torch.Tensor, target: torch.Tensor, ignore_index: int) -> tuple[Array, Array]:
    """Return labels and probabilities at the labelled positions, in the format of :mod:`hansa.learners.metrics`."""
    labels = (target.argmax(1) if target.is_floating_point() else target).reshape(-1).cpu().numpy()
    score = output.movedim(1, -1).reshape(-1, output.shape[1]).cpu().double().numpy()
    labelled = labels != ignore_index
    if not labelled.all():
        labels = labels[labelled]
        score = score[labelled]

    # The model may already end in a softmax.
    is_probability = (score >= 0).all() and np.abs(score.sum(axis=1) - 1.0).max(initial=0.0) < _PROBABILITY_TOLERANCE
    if not is_probability:
        return labels, measures.probabilities(score)
    if score.shape[1] == 2:  # for two classes, the metrics take the probability of the second
        return labels, score[:, 1]
    return labels, score


def _binary_scores(kind: Outputs, output: torch.Tensor, target: torch.Tensor) -> tuple[Array, Array]:
    """Return binary labels and the probabilities of the label 1, from outputs that are logits or probabilities."""
    y, score = _regression_arrays(output, target)
    if not ((y >= 0) & (y <= 1)).all():
        invalid = y[(y < 0) | (y > 1)].flat[0]
        raise DataError(f"binary targets must be between 0 and 1, got {invalid:g}; encode the labels as 0 and 1")

    if kind == "logits":
        score = 1.0 / (1.0 + np.exp(-np.clip(score, -_MAX_LOGIT, _MAX_LOGIT)))
    return (y > 0.5).astype(np.int64), score
