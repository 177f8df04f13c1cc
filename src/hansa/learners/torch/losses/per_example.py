"""The loss of one example, which DP-SGD differentiates: the learner's loss on a batch that holds only that example.

For cross-entropy and NLL with class weights w, over the example's labelled positions T, it is

    sum_{t in T} w[y_t] l_t / max(|T|, 1)

PyTorch divides by ``sum_t w[y_t]`` instead, which would cancel the weight of an example with a single label.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, final

import torch
import torch.nn.functional as F
from torch.overrides import TorchFunctionMode

from hansa.errors import ConfigError
from hansa.learners.torch.losses.named import Loss
from hansa.learners.torch.losses.probing import Function


def make_stateless(loss: Loss) -> Loss:
    """Return ``loss`` with every call made on a fresh copy, so that a loss object cannot remember examples.

    Raises:
        ConfigError: the loss cannot be copied.
    """
    if loss.kind != "free":
        return loss
    try:
        return replace(loss, mean=_Stateless(copy.deepcopy(loss.mean)))
    except Exception as error:  # an object of the user: copying it may raise anything
        raise ConfigError(
            f"Torch.dp_sgd runs a fresh copy of loss {loss.name!r} for each example, but it cannot be copied ({error});"
            " use a function or a copyable module"
        ) from error


def make_example_loss(loss: Loss, output_shape: tuple[int, ...]) -> Function:
    """Return a fresh function from the output and the target of a batch of one example to its scalar loss."""
    function = copy.deepcopy(loss.mean.function if isinstance(loss.mean, _Stateless) else loss.mean)

    def example_loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        if output.ndim <= len(output_shape):  # a squeeze() in the model has removed the batch axis too
            output = output.reshape(1, *output_shape)
        with _MeanOverLabels():
            return function(output, target).sum()

    return example_loss


@final
class _Stateless:
    """A loss that runs a fresh copy of ``function`` in each call."""

    def __init__(self, function: Function) -> None:
        self.function = function

    def __call__(self, output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        return copy.deepcopy(self.function)(output, target)


@final
class _MeanOverLabels(TorchFunctionMode):
    """Make cross-entropy and NLL divide by the number of labels, also where a custom loss calls them."""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if func not in (F.cross_entropy, F.nll_loss) or kwargs["reduction"] != "mean":
            return func(*args, **kwargs)

        target = args[1]
        if target.is_floating_point():  # class probabilities, for which PyTorch does not divide by the weights
            return func(*args, **kwargs)

        n_labels = (target != kwargs["ignore_index"]).sum()
        return func(*args, **{**kwargs, "reduction": "sum"}) / n_labels.clamp(min=1)
