"""JIT-compiled functions for batched training, inference, losses and gradients.

Each function is written for one example or one party, and ``jax.vmap`` maps it over the others. ``flat`` is always a
model's variables as one vector. JAX compiles a function anew for every shape, so callers pad to :func:`bucket_size`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, TypeAlias, final

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt

from hansa.core.tensor import Array
from hansa.learners.jax.losses import Loss
from hansa.learners.jax.model import Form, Model
from hansa.learners.jax.optimizer_state import KeptStates
from hansa.learners.optimizers import SGD, AdamW, Optimizer

Traced: TypeAlias = Any
"""An array inside a compiled function."""


@final
@dataclass(frozen=True)
class TrainConfig:
    """The static arguments of the compiled functions.

    Args:
        model, structure: the model, and the layout of its variables in a flat vector.
        loss, optimizer: the learner's.
        training: extra keyword arguments of ``apply`` in training.
    """

    model: Model
    structure: Form
    loss: Loss
    optimizer: Optimizer
    training: tuple[tuple[str, Any], ...]

    def output(self, flat: Traced, x: Traced, key: Traced = None) -> Traced:
        """Apply the model to a batch of one example, so that no other example can affect the output.

        A ``key`` selects training mode.
        """
        kwargs = {} if key is None else {"rngs": {"dropout": key}, **dict(self.training)}
        return self.model.apply(self.structure.variables(flat), x[None], **kwargs)[0]

    def score(self, output: Traced, y: Traced, offsets: Traced = None) -> Traced:
        """Return the loss of one example's output, with ``offsets`` added to it."""
        if offsets is None:
            return self.loss.per_example(output, y)

        shifted = output + offsets.reshape(output.shape[-1:])
        if self.loss.kind == "free" and offsets.size > 1:
            # A custom loss may take log-probabilities, on which the offsets act only if they are normalized again.
            are_log_probabilities = jnp.all(jnp.abs(jax.nn.logsumexp(output, axis=-1)) < 1e-4)
            shifted = jnp.where(are_log_probabilities, jax.nn.log_softmax(shifted), shifted)
        return self.loss.per_example(shifted, y)

    def losses(self, flat: Traced, x: Traced, y: Traced, keys: Traced = None, offsets: Traced = None) -> Traced:
        """Return the loss of each example, with ``offsets`` added to its outputs."""

        def compute_loss(x: Traced, y: Traced, key: Traced) -> Traced:
            return self.score(self.output(flat, x, key), y, offsets)

        return jax.vmap(compute_loss)(x, y, keys)


@final
@dataclass(frozen=True)
class Batch:
    """The local trainings of several parties, padded to common shapes.

    Args:
        x, y: examples, (parties, max examples, ...).
        weights: per-example loss weights, (parties, max examples).
        indices: the example indices of each step, (parties, max steps, width); -1 is padding.
        steps: step counts, (parties,).
        rates: learning rates, (parties, max steps).
        proximal: proximal coefficients, (parties,).
        linear: the algorithm's corrections, which are added to each gradient, (parties, size); None if no party has one.
        frozen: the mask of frozen parameters, (parties, size); None if all are trained.
        keys: dropout keys, (parties,); None for a deterministic model.
        offsets: added to the outputs in the loss, (parties, outputs); None if no party has any.
        kept: the optimizer states from earlier rounds; None to start new optimizers and discard them.
    """

    x: Array
    y: Array
    weights: Array
    indices: npt.NDArray[np.int32]
    steps: npt.NDArray[np.int32]
    rates: Array
    proximal: Array
    linear: Array | None
    frozen: npt.NDArray[np.bool_] | None
    keys: Any
    offsets: Array | None = None
    kept: KeptStates | None = None


jax.tree_util.register_dataclass(Batch)


@partial(jax.jit, static_argnums=0)
def train(config: TrainConfig, start: Traced, batch: Batch) -> tuple[Traced, Traced, Traced]:
    """Return each party's parameter delta, shape (parties, size), its summed training loss, and its moments if it keeps them.

    ``start`` is shared, shape (size,), or per party, shape (parties, size).
    """
    start_axis = None if start.ndim == 1 else 0
    return jax.vmap(partial(_train_party, config), in_axes=(start_axis, 0))(start, batch)


class _LoopState(NamedTuple):
    """What one step of local training hands to the next."""

    flat: Traced
    optimizer_state: Traced
    loss_sum: Traced


def _train_party(config: TrainConfig, start: Traced, batch: Batch) -> tuple[Traced, Traced, Traced]:
    """Return one party's part of :func:`train`. Under ``vmap``, the arrays of ``batch`` lack their axis of parties."""

    def step(index: Traced, state: _LoopState) -> _LoopState:
        grad, batch_loss = _compute_step_gradient(config, state.flat, batch, index)
        correction = 0 if batch.linear is None else batch.linear
        grad += batch.proximal * (state.flat - start) + correction

        steps_taken = index if batch.kept is None else index + batch.kept.steps
        updated, optimizer_state = take_optimizer_step(
            config.optimizer, state.flat, grad, state.optimizer_state, batch.rates[index], steps_taken
        )
        if batch.frozen is not None:
            updated = jnp.where(batch.frozen, start, updated)
        return _LoopState(updated, optimizer_state, state.loss_sum + batch_loss)

    is_stateless = isinstance(config.optimizer, SGD) and not config.optimizer.momentum
    moments = 0 if is_stateless else jnp.zeros_like(start)
    optimizer_state = (moments, moments) if batch.kept is None else batch.kept.moments
    initial = _LoopState(flat=start, optimizer_state=optimizer_state, loss_sum=jnp.zeros((), start.dtype))

    trained = jax.lax.fori_loop(0, batch.steps, step, initial)
    final_moments = None if batch.kept is None else trained.optimizer_state
    return trained.flat - start, trained.loss_sum, final_moments


def _compute_step_gradient(config: TrainConfig, flat: Traced, batch: Batch, step: Traced) -> tuple[Traced, Traced]:
    """Return the gradient of the mean loss on one party's minibatch of this step, and the sum of its losses."""
    indices = batch.indices[step]
    is_example = indices >= 0  # the others are padding
    weights = jnp.where(is_example, batch.weights[indices], 0)

    keys = None
    if batch.keys is not None:
        keys = jax.random.split(jax.random.fold_in(batch.keys, step), len(indices))

    def objective(flat: Traced) -> tuple[Traced, Traced]:
        losses = config.losses(flat, batch.x[indices], batch.y[indices], keys, batch.offsets)
        total = jnp.sum(losses * weights)
        return total / jnp.maximum(jnp.sum(is_example), 1), total

    grad, loss_sum = jax.grad(objective, has_aux=True)(flat)
    return grad, loss_sum


def take_optimizer_step(
    optimizer: Optimizer, flat: Traced, grad: Traced, state: Traced, rate: Traced, index: Traced
) -> tuple[Traced, Traced]:
    """Return the parameters and the optimizer's state after one step, by the formulas of ``hansa.learners.optimizers``.

    ``state`` is (m, v): Adam's two moments, of which SGD uses only m, as its momentum. ``index`` counts steps from 0.
    """
    m, v = state
    if isinstance(optimizer, AdamW):
        flat = flat - rate * optimizer.weight_decay * flat
    elif optimizer.weight_decay:
        grad = grad + optimizer.weight_decay * flat

    if isinstance(optimizer, SGD):
        if not optimizer.momentum:
            return flat - rate * grad, state
        m = optimizer.momentum * m + grad
        direction = grad + optimizer.momentum * m if optimizer.nesterov else m
        return flat - rate * direction, (m, v)

    beta_1, beta_2 = optimizer.betas
    m = beta_1 * m + (1 - beta_1) * grad
    v = beta_2 * v + (1 - beta_2) * jnp.square(grad)
    denominator = jnp.sqrt(v / (1 - beta_2 ** (index + 1))) + optimizer.eps

    return flat - rate * m / (1 - beta_1 ** (index + 1)) / denominator, (m, v)


@partial(jax.jit, static_argnums=0)
def outputs(config: TrainConfig, flat: Traced, x: Traced, keys: Traced = None) -> Traced:
    """Return the model's output for each of ``x``, (n, ...); with ``keys`` that of training."""
    return jax.vmap(partial(config.output, flat))(x, keys)


@partial(jax.jit, static_argnums=0)
def losses(config: TrainConfig, output: Traced, y: Traced) -> Traced:
    """Return the loss of each output."""
    return jax.vmap(config.loss.per_example)(output, y)


@partial(jax.jit, static_argnums=0)
def gradients(config: TrainConfig, flat: Traced, x: Traced, y: Traced, example_weights: Traced) -> Traced:
    """Return each party's gradient of its weighted loss sum: shape (parties, size)."""

    def objective(flat: Traced, x: Traced, y: Traced, example_weights: Traced) -> Traced:
        return jnp.sum(config.losses(flat, x, y) * example_weights)

    return jax.vmap(jax.grad(objective), in_axes=(None, 0, 0, 0))(flat, x, y, example_weights)


@partial(jax.jit, static_argnums=0)
def backpropagate(
    config: TrainConfig, flat: Traced, x: Traced, keys: Traced, grad_output: Traced
) -> tuple[Traced, Traced]:
    """Return the vector-Jacobian products of the training-mode outputs for the parameters and for ``x``."""

    def objective(flat: Traced, x: Traced) -> Traced:
        return jnp.sum(jax.vmap(partial(config.output, flat))(x, keys) * grad_output)

    return jax.grad(objective, argnums=(0, 1), allow_int=True)(flat, x)


def bucket_size(count: int, digits: int = 3) -> int:
    """Round ``count`` up to ``digits`` significant bits, so that few distinct shapes need compiling.

    >>> [bucket_size(count) for count in (1, 7, 9, 100, 1000)], bucket_size(100, digits=1)
    ([1, 7, 10, 112, 1024], 128)
    """
    grain = 2 ** max(0, count.bit_length() - digits)
    return int((count + grain - 1) // grain * grain)


def pad_and_stack(arrays: Sequence[Array], parties: int, length: int) -> Array:
    """Stack arrays of different lengths into shape (parties, length, ...), padded with zeros."""
    stacked = np.zeros((parties, length, *arrays[0].shape[1:]), np.result_type(*arrays))
    for row, array in zip(stacked, arrays, strict=False):
        row[: len(array)] = array
    return stacked
