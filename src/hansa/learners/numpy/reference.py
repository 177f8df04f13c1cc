"""Reference implementation of local training, one party and one batch at a time; the batched engine is tested against it."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from hansa.core.examples import UNKNOWN_LABEL
from hansa.core.learner import LocalWork, make_frozen_mask
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array, sigmoid
from hansa.learners import survival
from hansa.learners.numpy import optimizer_step
from hansa.learners.numpy.network import Network
from hansa.learners.numpy.training import TrainConfig
from hansa.learners.optimizers import learning_rate
from hansa.learners.training.logit_offsets import check_offsets
from hansa.learners.training.step_rules import RuleRunner


def train(
    config: TrainConfig,
    params: Params,
    x: Array,
    y: Array,
    work: LocalWork,
    rng: Key,
    weights: Array | None = None,
    runner: RuleRunner | None = None,
) -> tuple[Array, float, int]:
    """Train one party; return its parameter delta, mean loss and step count.

    Args:
        config: the learner's network and settings.
        params: the received model.
        x: features, shape (n, features).
        y: class indices, shape (n,), or regression targets or labels, shape (n, outputs).
        work: the algorithm's settings.
        rng: the key that shuffles the minibatches.
        weights: per-example loss weights, shape (n,); None for 1.
        runner: applies the work's step rule, if it has one.
    """
    n = len(x)
    start = params.flat
    frozen = make_frozen_mask(params.layout, work.trainable)
    if n == 0:
        return np.zeros_like(start), 0.0, 0

    batch_size = n if work.full_batch else work.batch_size or config.batch_size
    steps_per_epoch = math.ceil(n / batch_size)
    epochs = config.epochs if work.epochs is None else work.epochs
    steps = steps_per_epoch * epochs if work.steps is None else work.steps

    offsets = check_offsets(work.logit_offsets, config.network.widths[-1])

    flat = start.copy()
    state, earlier_steps = optimizer_step.resume(config.optimizer, flat[None], [work])
    loss_sum = 0.0
    examples_seen = 0
    for index in range(steps):
        epoch, batch_index = divmod(index, steps_per_epoch)
        indices = rng.permutation(n, epoch)[batch_index * batch_size : (batch_index + 1) * batch_size]
        if work.batches_per_step is not None:
            indices = rng.permutation(n, index)[: min(batch_size, max(1, n // work.batches_per_step))]

        factors = None if weights is None else weights[indices]
        rate = learning_rate(config.optimizer, work, epoch, index)

        losses, grad = value_and_gradient(
            config.network, params.replaced(flat), x[indices], y[indices], factors, offsets
        )
        if runner is not None:
            grad = runner.apply(index, flat, rate, grad.astype(flat.dtype))

        grad = grad + work.proximal * (flat - start)
        if work.gradient_correction is not None:
            grad = grad + work.gradient_correction

        # The optimizer works on a stack of parties. flat[None] is a stack of one and a view, so flat changes in place.
        steps_taken = index if earlier_steps is None else index + earlier_steps
        optimizer_step.step(config.optimizer, flat[None], grad.astype(flat.dtype)[None], state, rate, steps_taken)
        if frozen is not None:
            flat[frozen] = start[frozen]

        loss_sum += float(losses.sum())
        examples_seen += len(indices)

    return flat - start, loss_sum / max(examples_seen, 1), steps


def clipped_sum(network: Network, flat: Array, x: Array, y: Array, factors: Array | None, bound: float) -> Array:
    """Compute each per-sample gradient explicitly, clip it to L2 norm ``bound``, and return the sum."""
    network = replace(network, l2=0.0)
    total = np.zeros_like(flat)
    params = Params(flat, network.layout(flat.dtype.name))
    for index in range(len(x)):
        row = slice(index, index + 1)
        row_factors = None if factors is None else factors[row]
        _, gradient = value_and_gradient(network, params, x[row], y[row], row_factors)
        norm = float(np.linalg.norm(gradient))
        if math.isfinite(norm):
            total += gradient * min(1.0, bound / max(norm, 1e-30))

    return total


def value_and_gradient(
    network: Network, params: Params, x: Array, y: Array, factors: Array | None = None, offsets: Array | None = None
) -> tuple[Array, Array]:
    """Return the per-example losses without penalties, and the flat gradient of their mean plus the L2 penalty.

    ``factors`` are per-example loss weights, shape (n,), and ``offsets`` are added to the outputs.
    """
    tensors = list(params.tensors().values())
    weights = tensors[0::2]
    biases = tensors[1::2]

    # The forward pass keeps each layer's input, which the backward pass needs.
    inputs: list[Array] = []
    z = x.astype(params.flat.dtype)
    for weight, bias in zip(weights, biases, strict=True):
        if inputs:
            z = np.maximum(z, 0) if network.activation == "relu" else np.tanh(z)
        inputs.append(z)
        z = z @ weight.T + bias

    if offsets is not None:
        z = z + offsets.astype(z.dtype)

    losses, grad = _loss(network, z, y)
    if factors is not None:
        losses = losses * factors
        grad = (grad * factors[:, None]).astype(grad.dtype)

    # The layers are visited from last to first, so each one's gradients are put in front.
    grad = grad / len(x)
    parts: list[Array] = []
    for index in reversed(range(len(weights))):
        weight_grad = grad.T @ inputs[index] + network.l2 * weights[index]
        bias_grad = grad.sum(axis=0)
        parts = [weight_grad.ravel(), bias_grad, *parts]
        if index > 0:
            derivative = (inputs[index] > 0) if network.activation == "relu" else 1 - inputs[index] ** 2
            grad = (grad @ weights[index]) * derivative

    return losses, np.concatenate(parts)


def _loss(network: Network, z: Array, y: Array) -> tuple[Array, Array]:
    """Return the per-example losses, and their gradients with respect to the outputs ``z``."""
    if network.loss == "mse":
        error = z - y
        return np.mean(error**2, axis=1), 2 * error / z.shape[1]

    if network.loss == "survival":
        terms = survival.compute_terms(z, y)
        return terms.losses, terms.gradients.astype(z.dtype)

    if network.loss == "logistic":
        is_known = y != UNKNOWN_LABEL
        labels = np.where(is_known, y, 0).astype(z.dtype)
        label_losses = np.logaddexp(0, z) - labels * z
        return np.where(is_known, label_losses, 0).sum(axis=1), np.where(is_known, sigmoid(z) - labels, 0)

    shifted = z - z.max(axis=1, keepdims=True)
    probabilities = np.exp(shifted) / np.exp(shifted).sum(axis=1, keepdims=True)
    losses = np.log(np.exp(shifted).sum(axis=1)) - shifted[np.arange(len(y)), y]
    return losses, probabilities - np.eye(z.shape[1], dtype=z.dtype)[y]
