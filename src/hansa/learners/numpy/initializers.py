"""Weight initialization for the NumPy learners."""

from __future__ import annotations

import numpy as np

from hansa.core.examples import Examples
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.errors import DataError
from hansa.learners.numpy import inputs
from hansa.learners.numpy.network import Network


def init_params(name: str, network: Network, dtype: str, rng: Key, example: Examples) -> Params:
    """Return zeros for a single-layer model; otherwise He-uniform (ReLU) or Glorot-uniform weights and zero biases.

    Raises:
        DataError: the examples have no features, or invalid values.
    """
    if network.widths[0] == 0:
        raise DataError(f"{name} needs at least one feature; the examples have none")

    if example.labelled:
        inputs.check_finite(name, inputs.pool(name, network, [example]))

    layout = network.layout(dtype)
    params = Params(np.zeros(layout.size, dtype), layout)
    has_hidden_layers = len(network.widths) > 2
    if not has_hidden_layers:
        return params

    generator = rng.generator()
    weights = list(params.tensors().values())[0::2]  # weights and biases alternate
    for weight in weights:
        fan_out, fan_in = weight.shape
        fan = fan_in if network.activation == "relu" else fan_in + fan_out
        limit = (6.0 / fan) ** 0.5
        weight[...] = generator.uniform(-limit, limit, weight.shape)

    return params
