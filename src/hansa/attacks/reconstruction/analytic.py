"""Analytic gradient inversion: recover inputs from a dense first layer with one division.

With delta_ik the gradient at unit k's pre-activation for example x_i:

    dL/dW_k = sum_i delta_ik x_i,    dL/db_k = sum_i delta_ik

Their ratio equals x_i whenever x_i is the only example with a non-zero delta_ik.

Source: Phong, Aono, Hayashi, Wang and Moriai, "Privacy-Preserving Deep Learning via Additively Homomorphic Encryption",
IEEE Transactions on Information Forensics and Security 13(5), 2018.
"""

from __future__ import annotations

import math
from itertools import pairwise
from typing import Final

import numpy as np

from hansa.attacks.observed_updates import Knowledge, ObservedUpdate
from hansa.core.rng import Key
from hansa.core.tensor import Array

_MIN_RELATIVE_GRADIENT: Final = 1e-6
"""Bias gradients below this fraction of the largest are skipped, because rounding error would dominate the ratio."""


def invert_first_layer(seen: ObservedUpdate, known: Knowledge, key: Key) -> Array:
    """Return candidate reconstructions, shape (candidates, \\*shape); none if the first layer is not dense.

    *Guarantees*: for one step on one example, every candidate equals that example up to rounding. The ratio is
    invariant to clipping and to the learning rate.

    In a batch, a candidate is exact if only one example activates its unit. Differences of two units are tried as well;
    in softmax regression they isolate the examples of one class.

    Args:
        seen: the observed update.
        known: the attacker's knowledge; only the shape is used.
        key: unused; the attack is deterministic.
    """
    n_features = math.prod(known.shape)
    for weight, bias in pairwise(seen.slopes().values()):
        reads_inputs = weight.ndim == 2 and weight.shape[1] == n_features
        if reads_inputs and bias.shape == weight.shape[:1]:
            return _divide_gradients(weight, bias).reshape(-1, *known.shape)

    return np.zeros((0, *known.shape))


def _divide_gradients(weight: Array, bias: Array) -> Array:
    """Return the ratio of a dense layer's gradients for each unit, and for its difference from a reference unit."""
    # The unit with the largest bias gradient corresponds to a class that is absent from the batch.
    reference = int(bias.argmax())
    weights = np.concatenate([weight, weight - weight[reference]]).astype(np.float64)
    biases = np.concatenate([bias, bias - bias[reference]]).astype(np.float64)

    usable = np.abs(biases) > _MIN_RELATIVE_GRADIENT * np.abs(biases).max()
    candidates: Array = weights[usable] / biases[usable, None]
    return candidates
