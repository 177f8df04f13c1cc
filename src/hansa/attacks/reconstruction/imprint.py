"""Imprint attack (Robbing the Fed): a malicious server's first layer separates the examples of a large batch.

Unit k computes ReLU(h(x) - c_k), where h is the mean of the features (the brightness) and the c_k are quantiles of its
distribution. Adjacent units differ only by the examples with c_k < h(x) <= c_{k+1}. If that bin holds one example,

    x = (dL/dW_k - dL/dW_{k+1}) / (dL/db_k - dL/db_{k+1})

Secure aggregation does not help, because the identity also holds for a sum of updates. The paper inserts an imprint
module; here the server changes only the weights, which no plan forbids.

Source: Fowl, Geiping, Czaja, Goldblum and Goldstein, "Robbing the Fed: Directly Obtaining Private Data in Federated
Learning with Modified Models", ICLR 2022.
"""

from __future__ import annotations

import math
from statistics import NormalDist
from typing import Final

import numpy as np

from hansa.attacks.observed_updates import Knowledge, ObservedUpdate
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array

_MIN_RELATIVE_GRADIENT: Final = 1e-6
"""Bins whose bias gradient is below this fraction of the largest unit's are treated as empty."""


def imprinted(params: Params, shape: tuple[int, ...], brightness: NormalDist) -> Params | None:
    """Return the model with an imprint in its first layer, or None unless its first two layers are dense.

    Args:
        params: the model.
        shape: the shape of one example.
        brightness: the distribution of an example's mean feature value, which an attacker can estimate from public
            data.
    """
    altered = params.replaced(params.flat.copy())
    tensors = list(altered.tensors().values())
    if len(tensors) < 4:  # the weights and biases of two layers
        return None

    n_features = math.prod(shape)
    weight, bias, next_weight = tensors[:3]
    first_is_dense = weight.ndim == 2 and weight.shape[1] == n_features and bias.shape == weight.shape[:1]
    if not first_is_dense or next_weight.ndim != 2 or next_weight.shape[1] != len(bias):
        return None

    thresholds = [brightness.inv_cdf((unit + 0.5) / len(bias)) for unit in range(len(bias))]
    weight[...] = 1 / n_features
    bias[...] = -np.array(thresholds)
    next_weight[...] = next_weight[:, :1]  # gives every active unit the same upstream gradient
    return altered


def read_imprint(seen: ObservedUpdate, known: Knowledge, key: Key) -> Array:
    """Return candidate reconstructions from an update of an imprinted model, shape (candidates, \\*shape).

    *Guarantees*: from a sum of single full-batch steps, every example that is alone in its brightness bin is recovered.

    Args:
        seen: the observed update.
        known: the attacker's knowledge.
        key: unused; the attack is deterministic.
    """
    weight, bias, *_ = seen.slopes().values()
    bin_weight = np.diff(weight.astype(np.float64), axis=0, append=0)
    bin_bias = np.diff(bias.astype(np.float64), append=0)
    usable = np.abs(bin_bias) > _MIN_RELATIVE_GRADIENT * np.abs(bias).max()
    candidates: Array = bin_weight[usable] / bin_bias[usable, None]

    return candidates.reshape(-1, *known.shape)
