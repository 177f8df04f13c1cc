"""Label recovery from the gradient of the output bias.

With cross-entropy loss, the gradient for class c is

    dL/db_c = mean_i (p_ic - [y_i = c])

For a single example only the true class has a negative gradient. For a batch of n, class c occurs about
n (p_c - dL/db_c) times, where p_c is the model's mean predicted probability.

Sources: Zhao, Mopuri and Bilen, "iDLG: Improved Deep Leakage from Gradients", 2020 (one example); Geng et al., "Towards
General Deep Leakage in Federated Learning", 2021 (batches with repeated labels).
"""

from __future__ import annotations

import numpy as np

from hansa.attacks.observed_updates import ObservedUpdate
from hansa.core.tensor import Array


def recover_labels(seen: ObservedUpdate, probabilities: Array) -> Array:
    """Return the labels of the examples behind an update, sorted in ascending order, shape (examples,).

    *Guarantees*: exact for one step on one example. For a batch it is exact if the model predicts the same
    probabilities for all examples, as a freshly initialized softmax regression does, and some class is absent;
    otherwise approximate.

    >>> from hansa.core.params import Params
    >>> params = Params.of({"weight": np.zeros((3, 2)), "bias": np.zeros(3)})
    >>> gradient = np.array([0, 0, 0, 0, 0, 0, 1 / 3 - 0.5, 1 / 3 - 0.5, 1 / 3])
    >>> recover_labels(ObservedUpdate(("north",), 1, params, -0.1 * gradient, 2), np.full(3, 1 / 3)).tolist()
    [0, 1]

    Args:
        seen: the observed update of a model whose last tensor is the output bias.
        probabilities: the model's expected probability of each class, shape (classes,).
    """
    bias = list(seen.slopes().values())[-1].astype(np.float64)
    if seen.examples == 1:
        return np.array([bias.argmin()])

    # An absent class has gradient p_c, which reveals the update's unknown scale.
    scale = (bias / probabilities).max()
    fractions = probabilities - bias / scale if scale > 0 else probabilities
    counts = _round_to_total(seen.examples * fractions, seen.examples)
    return np.repeat(np.arange(len(counts)), counts)[: seen.examples]


def _round_to_total(counts: Array, total: int) -> Array:
    """Round counts down, and then those with the largest remainders up, while their sum is below ``total``."""
    rounded: Array = np.floor(counts).astype(np.int64).clip(min=0)
    shortfall = max(total - int(rounded.sum()), 0)
    by_remainder = np.argsort(rounded - counts, kind="stable")
    rounded[by_remainder[:shortfall]] += 1
    return rounded
