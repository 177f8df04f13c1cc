"""DP-SGD for the NumPy learners, with ghost clipping. Parties train sequentially.

In a dense layer with input a_i and output gradient d_i, the per-sample weight gradient is the outer product d_i a_i^T.
With the bias, its squared norm is ``|d_i|^2 (1 + |a_i|^2)``, so per-sample gradients are never materialized.

Source: Goodfellow, "Efficient Per-Example Gradient Computations", 2015 (arXiv 1510.01799).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TypeAlias

import numpy as np

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.privacy.events import DPSGDEvent
from hansa.core.rng import Key
from hansa.core.tensor import Array, Dense, Tensor
from hansa.core.update import Update
from hansa.learners.numpy import inputs, optimizer_step
from hansa.learners.numpy.batches import Pool
from hansa.learners.numpy.network import Network, forward, loss_and_grad
from hansa.learners.numpy.training import TrainConfig
from hansa.learners.optimizers import learning_rate
from hansa.privacy.dp_sgd import DPSGDConfig, PrivateSteps, log_invalid_examples, training_key

ClipAndSum: TypeAlias = Callable[[Network, Array, Array, Array, Array | None, float], Array]
"""Maps (network, parameters, x, y, loss weights, clip norm) to the sum of the clipped per-sample gradients."""


def release(privacy: DPSGDConfig | None, examples: int, batch_size: int, epochs: int) -> DPSGDEvent | None:
    """Return the privacy event of one local training, or None without ``privacy``."""
    if privacy is None:
        return None
    return _plan_steps(privacy, examples, batch_size, epochs).release


def fit(
    name: str,
    config: TrainConfig,
    privacy: DPSGDConfig,
    clip_and_sum: ClipAndSum,
    flat: Array,
    datas: Sequence[Examples],
    works: Sequence[LocalWork],
    rngs: Sequence[Key],
) -> list[Update]:
    """Train each party with DP-SGD from ``flat``: shared, shape (size,), or per party, shape (parties, size).

    ``name`` identifies the learner in errors. ``datas``, ``works`` and ``rngs`` have an entry for each party.

    The updates omit the training loss, which the DP guarantee would not cover. An invalid example has a zero gradient.

    Raises:
        ConfigError: a ``LocalWork`` or a key would void the guarantee.
    """
    starts = np.broadcast_to(flat, (len(datas), flat.shape[-1]))
    deltas = np.empty_like(starts)
    scalars = []
    for index, (data, work, rng) in enumerate(zip(datas, works, rngs, strict=True)):
        key = training_key(name, starts[index], data, work, rng)
        private_steps = _plan_steps(privacy, data.public_size, config.batch_size, config.epochs).for_data(data)
        private_steps = replace(private_steps, share_step=work.share_step)
        pool = _pool_valid_examples(name, config.network, data)
        with np.errstate(over="ignore", invalid="ignore"):
            deltas[index] = _train_party(
                config, private_steps, start=starts[index], pool=pool, work=work, key=key, clip_and_sum=clip_and_sum
            )

        scalars.append({"steps": float(private_steps.steps)})

    # Each update is a view of its row of the one matrix.
    dense = Dense(deltas)
    return [
        Update(Tensor(None, dense, index), float(data.public_size), party_scalars)
        for index, (data, party_scalars) in enumerate(zip(datas, scalars, strict=True))
    ]


def _pool_valid_examples(name: str, network: Network, data: Examples) -> Pool:
    """Pool one party's examples; those with a non-finite value or an invalid label become zeros of loss weight 0."""
    x = data.x
    y = data.y
    is_numeric = x.dtype.kind in "biuf" and y.dtype.kind in "biuf"
    if not is_numeric:
        return inputs.pool(name, network, [data])  # this raises an error that depends only on the dtypes

    if network.loss in ("mse", "survival"):
        valid_targets = np.isfinite(y)
    elif network.loss == "logistic":
        valid_targets = inputs.are_labels(y)
    else:
        valid_targets = (y >= 0) & (y < network.widths[-1]) & (y == np.floor(y))

    has_valid_features = np.isfinite(x).all(axis=tuple(range(1, x.ndim)))
    has_valid_target = valid_targets.all(axis=tuple(range(1, y.ndim)))
    valid = np.asarray(has_valid_features & has_valid_target)
    if valid.all():
        return inputs.pool(name, network, [data])

    log_invalid_examples(valid)
    x = x.copy()
    y = y.copy()
    x[~valid] = 0
    y[~valid] = 0

    pool = inputs.pool(name, network, [Examples(x, y)])
    loss_weights = valid.astype(np.float64)
    if pool.weights is not None:
        loss_weights *= pool.weights[0]
    return Pool(pool.x, pool.y, pool.rows, [loss_weights])


def _plan_steps(privacy: DPSGDConfig, examples: int, batch_size: int, epochs: int) -> PrivateSteps:
    """Return the schedule of one local training, which has as many steps as ``epochs`` ordinary epochs."""
    return PrivateSteps(privacy, examples, batch_size, epochs * math.ceil(examples / batch_size))


def _train_party(
    config: TrainConfig,
    private_steps: PrivateSteps,
    start: Array,
    pool: Pool,
    work: LocalWork,
    key: bytes,
    clip_and_sum: ClipAndSum,
) -> Array:
    """Run DP-SGD for the one party in ``pool``, and return its parameter delta. ``key`` draws the batches and noise."""
    (rows,) = pool.rows
    loss_weights = None if pool.weights is None else pool.weights[0]

    # ``layers`` are views of ``flat``, which each step changes in place.
    flat = start.copy()
    state, earlier_steps = optimizer_step.resume(config.optimizer, flat[None], [work])
    layers = config.network.layers(flat[None])
    per_epoch = math.ceil(private_steps.examples / config.batch_size)
    clip_norm = private_steps.privacy.max_grad_norm

    for step in range(private_steps.steps):
        batch = private_steps.batch(key, step, rows=len(rows))
        x = pool.x[rows[batch]].astype(flat.dtype, copy=False)
        y = pool.y[rows[batch]]
        batch_weights = None if loss_weights is None else loss_weights[batch]

        total = clip_and_sum(config.network, flat, x, y, batch_weights, clip_norm)
        gradient = private_steps.mean(total, key, step)  # this adds the noise

        # The L2 penalty, the proximal term and the correction do not depend on the batch, so they need no noise.
        for layer, layer_grad in zip(layers, config.network.layers(gradient[None]), strict=True):
            layer_grad.weight[...] += config.network.l2 * layer.weight
        gradient += work.proximal * (flat - start)
        if work.gradient_correction is not None:
            gradient += work.gradient_correction

        rate = learning_rate(config.optimizer, work, step // per_epoch, step)
        steps_taken = step if earlier_steps is None else step + earlier_steps
        optimizer_step.step(config.optimizer, flat[None], gradient[None], state, rate, steps_taken)

    return flat - start


def clipped_sum(network: Network, flat: Array, x: Array, y: Array, factors: Array | None, bound: float) -> Array:
    """Return the sum of the per-sample gradients, each clipped to L2 norm ``bound``: shape (size,).

    Examples with a non-finite gradient norm are dropped, because no scaling can bound them.

    Args:
        network, flat: the architecture, and its parameters of shape (size,).
        x, y: the batch's features, shape (n, features), and targets.
        factors: each example's loss weight, shape (n,), which applies before clipping; None for 1.
        bound: the clip norm.
    """
    # The network's functions work on a stack of parties, hence the leading axis of length 1.
    layers = network.layers(flat[None])
    *activations, output = (activation[0] for activation in forward(network, layers, x[None]))
    targets = y if y.dtype.kind == "i" else y.astype(flat.dtype)
    _, stacked_grad = loss_and_grad(network.loss, output[None], targets[None])
    grad = stacked_grad[0]
    if factors is not None:
        grad = grad * factors.astype(flat.dtype)[:, None]

    # Backpropagate each layer's output gradient, and add up the squared norms of the per-sample gradients.
    output_grads = [grad]
    squared_norms = np.zeros(len(x))
    for index in reversed(range(len(layers))):
        activation = activations[index]
        grad = output_grads[0]

        # The 1 is the bias input. Use float64: a tiny gradient's square would underflow against a huge input.
        grad_squares = np.einsum("ni,ni->n", grad, grad, dtype=np.float64)
        input_squares = np.einsum("ni,ni->n", activation, activation, dtype=np.float64)
        squared_norms += grad_squares * (1.0 + input_squares)
        if index:
            derivative = (activation > 0) if network.activation == "relu" else 1.0 - np.square(activation)
            output_grads.insert(0, (grad @ layers[index].weight[0]) * derivative)

    finite = np.isfinite(squared_norms.astype(flat.dtype))
    if not finite.all():
        finite_factors = None if factors is None else factors[finite]
        return clipped_sum(network, flat, x=x[finite], y=y[finite], factors=finite_factors, bound=bound)

    # Scaling an example's output gradients scales its whole gradient.
    total = np.zeros_like(flat)
    scale = (bound / np.maximum(np.sqrt(squared_norms), bound)).astype(flat.dtype)[:, None]
    for layer_sum, grad, activation in zip(network.layers(total[None]), output_grads, activations, strict=True):
        grad *= scale
        layer_sum.weight[0] = grad.T @ activation
        layer_sum.bias[0] = grad.sum(axis=0)

    return total
