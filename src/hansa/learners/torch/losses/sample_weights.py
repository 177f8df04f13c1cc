"""Sample weights in losses and metrics, and a party's aggregation weight."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, final

import numpy as np
import torch

from hansa.core.examples import Examples
from hansa.errors import ConfigError
from hansa.learners.torch.losses.named import Loss
from hansa.learners.torch.losses.probing import Function


def require_per_example(part: Any) -> Function:
    """Return the per-example function of a loss or metric, which sample weights require.

    Raises:
        ConfigError: it has none.
    """
    if part.each is None:
        raise ConfigError(
            f"sample weights need per-example values, which {part.name!r} does not have; remove it or the sample weights"
            " (class weights can be multiplied into the sample weights)"
        )
    return part.each


def weighted(loss: Loss, sample_weights: torch.Tensor) -> Function:
    """Return a batch loss that applies ``sample_weights``, shape (n,)."""
    each = require_per_example(loss)
    return lambda output, target: (each(output, target) * sample_weights.to(output)).mean()


def aggregation_weight(loss: Loss, data: Examples) -> float:
    """Return a party's aggregation weight: the sum of its sample weights.

    A class-weighted loss is normalized by the sum of the class weights, so that sum is used instead. Otherwise the class
    weights would have no effect at a party with a single class.
    """
    if not loss.normalizing_weights or not len(data) or data.y.dtype.kind not in "iu":
        return data.total

    # An unlabelled position has the weight 0. It looks up class 0 only because ignore_index is not a valid index.
    class_weights = np.asarray(loss.normalizing_weights)
    is_labelled = data.y != loss.ignore_index
    class_indices = np.where(is_labelled, np.maximum(data.y, 0), 0)
    label_weights = np.where(is_labelled, class_weights[class_indices], 0.0)
    example_weights = label_weights.reshape(len(data), -1).mean(axis=1)
    return float(example_weights.sum())


def with_sample_weights[Part: Any](part: Part, datas: Sequence[Examples]) -> Part:
    """Return a sample-weighted loss or metric, valid for one pass over ``datas`` in order.

    A loss or metric sees only outputs and targets, not which examples they belong to. The returned functions therefore
    count the examples that they have been given, and each call takes the next weights. Create new ones for each pass.
    ``part`` is a dataclass with a ``name`` and a per-example function ``each``, which may be None.
    """
    party_weights = [data.normalized_weights() for data in datas]
    if all(weights is None for weights in party_weights):
        return part

    filled_weights = [
        np.ones(len(data)) if weights is None else weights for data, weights in zip(datas, party_weights, strict=True)
    ]
    sample_weights = np.concatenate(filled_weights)
    function = require_per_example(part)

    # A loss's two functions count separately, so each may make its own pass.
    changes: dict[str, Any] = {"each": _SampleWeighted(function, sample_weights)}
    if isinstance(part, Loss):
        changes["mean"] = _Mean(_SampleWeighted(function, sample_weights))
    return replace(part, **changes)


@final
class _SampleWeighted:
    """A per-example function times the sample weights. Each call consumes the weights of the next batch."""

    def __init__(self, function: Function, sample_weights: Any) -> None:
        self._function = function
        self._sample_weights = torch.from_numpy(sample_weights)
        self._examples_seen = 0

    def __call__(self, output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        values = self._function(output, target)
        batch = slice(self._examples_seen, self._examples_seen + len(values))
        self._examples_seen = batch.stop
        return values * self._sample_weights[batch].to(values.device, values.dtype)


@final
class _Mean:
    """The batch mean of sample-weighted losses."""

    def __init__(self, each: _SampleWeighted) -> None:
        self._each = each

    def __call__(self, output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        return self._each(output, target).mean()
