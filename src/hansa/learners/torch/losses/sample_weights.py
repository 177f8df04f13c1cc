"""Sample weights in losses and metrics, and a party's aggregation weight."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, TypeVar, final

import numpy as np
import torch

from hansa.core.examples import Examples
from hansa.errors import ConfigError
from hansa.learners.torch.losses.named import Loss
from hansa.learners.torch.losses.probing import Function

Part = TypeVar("Part", bound=Any)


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
    label_weights = np.asarray(loss.normalizing_weights)[np.maximum(data.y, 0)] * (data.y != loss.ignore_index)
    return float(label_weights.reshape(len(data), -1).mean(axis=1).sum())


def with_sample_weights(part: Part, datas: Sequence[Examples]) -> Part:
    """Return a sample-weighted loss or metric, valid for one pass over ``datas`` in order."""
    sample_weights = [data.normalized_weights() for data in datas]
    if all(weights is None for weights in sample_weights):
        return part

    factors = np.concatenate(
        [np.ones(len(data)) if s is None else s for data, s in zip(datas, sample_weights, strict=True)]
    )
    overrides = {"mean": _Mean(_SampleWeighted(require_per_example(part), factors))} if isinstance(part, Loss) else {}
    return replace(part, each=_SampleWeighted(require_per_example(part), factors), **overrides)


@final
class _SampleWeighted:
    """Multiply a per-example function by the sample weights, over consecutive batches."""

    def __init__(self, function: Function, factors: Any) -> None:
        self._function = function
        self._factors = torch.from_numpy(factors)
        self._offset = 0

    def __call__(self, output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        values = self._function(output, target)
        first = self._offset
        self._offset = self._offset + len(values)
        return values * self._factors[first : self._offset].to(values.device, values.dtype)


@final
class _Mean:
    def __init__(self, each: _SampleWeighted) -> None:
        self._each = each

    def __call__(self, output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        return self._each(output, target).mean()
