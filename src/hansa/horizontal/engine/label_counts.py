"""A client's label distribution and its model's number of logits, whether its data is arrays or read lazily."""

from __future__ import annotations

from typing import Any

import numpy as np

from hansa.core.examples import Examples, LocalData
from hansa.core.learner import Learner, SupportsPredict
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.errors import ConfigError


def count_labels(data: Examples, classes: int) -> Array:
    """Return the number of examples of each class, shape (classes,). Sample weights, scaled to a mean of 1, count as fractions.

    Lazy data is read once for this, unless its dataset lists its labels in ``targets``.

    >>> count_labels(Examples(np.zeros((3, 1)), np.array([2, 0, 2])), classes=4).tolist()
    [1.0, 0.0, 2.0, 0.0]

    Raises:
        ConfigError: the examples do not have one class index each.
    """
    if isinstance(data, LocalData):
        from hansa.data.lazy.labels import read_source_labels  # it imports torch

        labels = read_source_labels(data.open())
    else:
        labels = data.y

    has_scalar_labels = labels.size == len(labels) > 0 and labels.dtype.kind in "biuf"
    if not has_scalar_labels or (labels % 1).any():
        raise ConfigError(
            "the algorithm counts each party's labels, so every example needs one class index as its target; use FedAvg"
        )

    indices = labels.ravel().astype(np.int64)
    weights = data.normalized_weights()
    if weights is None:
        weights = np.ones(len(indices))

    # The learner's loss ignores or rejects any other label, such as -100.
    is_class = (indices >= 0) & (indices < classes)
    return np.bincount(indices[is_class], weights[is_class], classes)


def count_logits(learner: Learner, params: Params, data: Examples) -> int:
    """Return the number of a classifier's outputs: one per class, or a single one for the log odds of class 1.

    Raises:
        ConfigError: the model does not return one vector per example.
    """
    if not isinstance(learner, SupportsPredict):
        # Without predictions, the output layer's bias or weight has to tell.
        layout = params.layout
        last_shape = layout.shapes[len(layout.names) - len(layout.buffers) - 1]
        return last_shape[0]

    sample: Any
    if isinstance(data, LocalData):
        from hansa.data.lazy.labels import take_first_batch  # it imports torch

        sample = data.derive(take_first_batch)
    else:
        sample = data.subset(np.arange(1)).x

    outputs = learner.predict(params, sample)
    if outputs.ndim > 2:
        raise ConfigError(
            f"the algorithm needs a classifier with one logit per class, but the model returns shape {outputs.shape[1:]}"
            " per example; use FedAvg"
        )

    return int(outputs[0].size)
