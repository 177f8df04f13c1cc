"""Training and scoring of linear models that differ only in their penalty, side by side.

Most of the cost of a linear model's step is that of reading the features. The models are therefore joined into one whose
weight matrix has the rows of all of them, so that each batch is read once. In every function, ``models`` has the flat
parameters of one model in each row, and ``data`` is scaled already.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array, all_finite
from hansa.learners.numpy import inputs, reference
from hansa.learners.numpy.learner import NetworkLearner
from hansa.learners.numpy.network import Network, forward, loss_and_grad_by_model
from hansa.learners.numpy.training import TrainConfig, train

_BATCH_SIZE: Final = 8192


def train_side_by_side(
    learner: NetworkLearner,
    network: Network,
    models: Array,
    penalties: Sequence[float],
    data: Examples,
    work: LocalWork,
    rng: Key,
) -> tuple[Array, int]:
    """Return each model's delta after the learner's local training with its own penalty, and the number of steps.

    Raises:
        DataError: the examples do not fit the network, or hold NaN or infinity.
    """
    name = type(learner).__name__
    pool = inputs.pool(name, network, [data])
    config = TrainConfig(network, learner.optimizer, learner.batch_size, learner.epochs)

    if learner.engine == "book":
        (rows,) = pool.rows
        weights = None if pool.weights is None else pool.weights[0]
        results = []
        for model, penalty in zip(models, penalties, strict=True):
            own_config = replace(config, network=replace(network, l2=penalty))
            params = Params(model, network.layout(learner.dtype))
            results.append(reference.train(own_config, params, pool.x[rows], pool.y[rows], work, rng, weights))
        deltas = np.stack([delta for delta, _, _ in results])
        _, _, steps = results[0]
    else:
        wide_network, wide_model = _join(network, models, penalties)
        trained = train(replace(config, network=wide_network), wide_model, pool, [work], [rng])
        ((weight, bias),) = wide_network.layers(trained.delta)
        deltas = np.hstack([weight.reshape(len(models), -1), bias.reshape(len(models), -1)])
        steps = int(trained.steps[0])

    if not all_finite(deltas):  # if training has merely diverged, the protocol checks the update
        inputs.check_finite(name, pool)
    return deltas, steps


def measure_losses(learner: NetworkLearner, network: Network, models: Array, data: Examples) -> Array:
    """Return each model's mean loss on some examples, without its penalty; 0 if there are none."""
    pool = inputs.pool(type(learner).__name__, network, [data])
    (rows,) = pool.rows
    weights = np.ones(len(rows)) if pool.weights is None else pool.weights[0]

    wide_network, wide_model = _join(network, models, [0.0] * len(models))
    layers = wide_network.layers(wide_model[None])

    sums = np.zeros(len(models))
    for start in range(0, len(rows), _BATCH_SIZE):
        batch = slice(start, start + _BATCH_SIZE)
        x = pool.x[rows[batch]].astype(models.dtype, copy=False)
        with np.errstate(over="ignore", invalid="ignore"):
            output = forward(wide_network, layers, x[None])[-1]
            losses, _ = loss_and_grad_by_model(wide_network, output, pool.y[rows[batch]][None])
        sums += weights[batch] @ losses[0]

    return sums / max(len(rows), 1)


def _join(network: Network, models: Array, penalties: Sequence[float]) -> tuple[Network, Array]:
    """Return the network that holds all the models, and its flat parameters."""
    features, outputs = network.widths
    ((weight, bias),) = network.layers(models)
    wide_network = replace(network, widths=(features, len(models) * outputs), penalties=tuple(penalties))
    return wide_network, np.concatenate([weight.ravel(), bias.ravel()])
