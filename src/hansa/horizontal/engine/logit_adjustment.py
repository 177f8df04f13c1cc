"""Logit adjustment: shift a classifier's logits through its output biases."""

from __future__ import annotations

from itertools import pairwise

import numpy as np

from hansa.core.examples import Examples
from hansa.core.learner import Learner, SupportsPredict
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.errors import ConfigError


def shift_logits(params: Params, offsets: Array, *, end: int | None = None) -> Params:
    """Return the classifier with ``offsets`` added to its output biases.

    ``end`` is the index after those biases, from :func:`find_output_bias`; None for the last trainable parameters.

    >>> shift_logits(Params.of({"weight": np.ones((2, 1)), "bias": np.zeros(2)}), np.array([3.0, 4.0])).flat.tolist()
    [1.0, 1.0, 3.0, 4.0]
    """
    flat = params.flat.copy()
    last = end or params.layout.trained
    flat[last - len(offsets) : last] += offsets.astype(flat.dtype)
    return params.replaced(flat)


def to_output_offsets(offsets: Array, outputs: int) -> Array:
    """Convert per-class offsets to a model's outputs; a single output is the log odds of class 1.

    >>> to_output_offsets(np.array([1.0, 3.0]), 1).tolist()
    [2.0]
    """
    return offsets[1:2] - offsets[:1] if outputs == 1 else offsets


def count_classes(learner: Learner, params: Params, data: Examples, feature: str) -> int:
    """Return the number of classes of a classifier with output biases; see :func:`find_output_bias`."""
    return find_output_bias(learner, params, data, feature)[0]


def find_output_bias(learner: Learner, params: Params, data: Examples, feature: str) -> tuple[int, int]:
    """Return the number of classes and the flat index after the output biases, which are found by their effect.

    Args:
        learner, params: the classifier.
        data: at least one labelled example.
        feature: the name of the feature that needs this, for the error message.

    Raises:
        ConfigError: no tensor adds a bias to each class's logit.
    """
    if isinstance(learner, SupportsPredict) and data.y.dtype.kind in "iu" and data.y.ndim == 1:
        blank = params.flat.copy()
        blank[: params.layout.trained] = 0  # large logits would absorb the offsets in rounding
        params = params.replaced(blank)
        logits = learner.predict(params, data.x[:1])
        classes = logits.shape[-1]

        # Any trainable tensor with one element per class may be the bias. It is if shifting it shifts the logits alike.
        offsets = np.arange(1.0, classes + 1)
        layout = params.layout
        ends = {end for start, end in pairwise(layout.offsets) if end - start == classes and end <= layout.trained}
        if logits.ndim == 2 and layout.trained > classes:
            for end in sorted(ends | {layout.trained}, reverse=True):
                shift = learner.predict(shift_logits(params, offsets, end=end), data.x[:1]) - logits
                if np.allclose(shift, offsets, atol=1e-2):
                    return int(classes), end
    raise ConfigError(f"{feature} needs a classifier whose last layer has a bias for each class")
