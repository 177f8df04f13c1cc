"""Plain SGD for a single dense layer with the cross-entropy loss, for many parties at once, in NumPy.

The layerwise engine hands such a model over when its weights are smaller than their factors. Its arithmetic then takes
less time than PyTorch needs to dispatch the operations.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise

import numpy as np
import torch

from hansa.core.learner import LocalWork
from hansa.core.tensor import Dense
from hansa.learners.optimizers import SGD
from hansa.learners.torch.accelerators.layerwise.graph import Layer
from hansa.learners.torch.accelerators.layerwise.minibatches import PaddedBatches
from hansa.learners.torch.losses.named import Loss


def is_softmax_regression(
    layer: Layer, loss: Loss, sgd: SGD, start: torch.Tensor, works: Sequence[LocalWork], data: PaddedBatches
) -> bool:
    """Return whether :func:`fit_softmax_regression` applies to a model that is only ``layer``, and beats low-rank factors."""
    if layer.weight.offset or not start.is_cpu:  # the weight must precede the bias
        return False
    if loss.name != "cross_entropy" or not data.has_integer_targets:
        return False
    if sgd.momentum or sgd.weight_decay or any([work.proximal for work in works]):  # noqa: C419 - faster
        return False

    factor_elements = sum(data.widths) * sum(layer.weight.shape)
    return factor_elements > start.shape[0]


def fit_softmax_regression(layer: Layer, start: torch.Tensor, data: PaddedBatches) -> tuple[Dense, list[float]]:
    """Train each party from ``start``; return their deltas and their mean training losses.

    With the logits ``z = W x + b``, an example's gradient at ``z`` is ``softmax(z) - onehot(y)``.
    """
    origin = start.numpy()
    parties = data.parties
    classes, inputs = layer.weight.shape
    size = classes * inputs  # of the weight matrix, which the bias follows

    # Each party's examples of all steps lie side by side, so step_sizes and losses have the shape (parties, examples).
    # A step size is -rate times the example's weight in its batch.
    step_sizes = data.pack(data.example_weights * -data.rates[:, :, None]).astype(origin.dtype)
    losses = np.empty(step_sizes.shape, origin.dtype)

    # These have a row of flat parameters for each party.
    deltas = np.empty((parties, len(origin)), origin.dtype)  # the change in the current step
    total = None  # the sum of the steps so far
    models = origin[None]  # a single row, shared by all parties, until the first step
    with np.errstate(all="ignore"):  # a diverged party's update is rejected later
        bounds = pairwise([0, *accumulate(data.widths)])
        for (first, last), (x, y) in zip(bounds, data.iter_arrays(), strict=True):
            features = x.reshape(parties, -1, inputs)
            scales = step_sizes[:, first:last]

            # The logits, shape (classes, parties, batch). Classes come first, as NumPy reduces short last axes slowly.
            z = np.empty((classes, *scales.shape), origin.dtype)
            weights = models[:, :size].reshape(-1, classes, inputs)
            np.matmul(weights, features.swapaxes(1, 2), out=z.swapaxes(0, 1))
            if layer.bias is not None:
                z += models[:, size:].T[:, :, None]

            # The cross-entropy. ``labels`` holds the flat index in z of each example's true class.
            z -= z.max(0)
            labels = y * scales.size + np.arange(scales.size).reshape(scales.shape)
            label_logits = z.take(labels)
            partition = np.exp(z, out=z).sum(0)
            losses[:, first:last] = np.log(partition) - label_logits

            # z becomes its own gradient times each example's step size, from which this step's deltas follow.
            z *= scales / partition
            z.ravel()[labels] -= scales
            np.matmul(z.swapaxes(0, 1), features, out=deltas[:, :size].reshape(parties, classes, -1))
            if layer.bias is not None:
                deltas[:, size:] = (z @ np.ones(last - first, origin.dtype)).T

            if total is None:
                total = deltas.copy()
            else:
                total += deltas
            if last < losses.shape[1]:  # another step follows, whose models can use the buffer of the deltas
                models = np.add(total, origin, out=deltas)

    assert total is not None
    return Dense(total), data.average_losses(losses)
