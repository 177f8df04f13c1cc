"""The configuration of all compiled functions, and those for inference, losses and gradients.

Each function is written for one example or one party, and ``jax.vmap`` maps it over the others. ``flat`` is always a
model's variables as one vector. JAX compiles a function anew for every shape, so callers pad to :func:`bucket_size`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias, final

import jax
import jax.numpy as jnp
import numpy as np

from hansa.core.tensor import Array
from hansa.learners.jax.losses import Loss
from hansa.learners.jax.model import Form, Model
from hansa.learners.optimizers import Optimizer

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

    def output(self, variables: Traced, x: Traced, key: Traced = None) -> Traced:
        """Apply the model to a batch of one example, so that no other example can affect the output.

        A ``key`` selects training mode.
        """
        kwargs = {} if key is None else {"rngs": {"dropout": key}, **dict(self.training)}
        return self.model.apply(variables, x[None], **kwargs)[0]

    def score(self, output: Traced, y: Traced, offsets: Traced = None) -> Traced:
        """Return the loss of one example's output, with ``offsets`` added to it."""
        if offsets is None:
            return jnp.reshape(self.loss.per_example(output, y), ())

        shifted = output + offsets.reshape(output.shape[-1:])
        if self.loss.kind == "free" and offsets.size > 1:
            # A custom loss may take log-probabilities, on which the offsets act only if they are normalized again.
            are_log_probabilities = jnp.all(jnp.abs(jax.nn.logsumexp(output, axis=-1)) < 1e-4)
            shifted = jnp.where(are_log_probabilities, jax.nn.log_softmax(shifted), shifted)
        return self.score(shifted, y)

    def losses(self, variables: Traced, x: Traced, y: Traced, keys: Traced = None, offsets: Traced = None) -> Traced:
        """Return the loss of each example, with ``offsets`` added to its outputs."""

        def compute_loss(x: Traced, y: Traced, key: Traced) -> Traced:
            return self.score(self.output(variables, x, key), y, offsets)

        return jax.vmap(compute_loss)(x, y, keys)


@partial(jax.jit, static_argnums=0)
def outputs(config: TrainConfig, flat: Traced, x: Traced, keys: Traced = None) -> Traced:
    """Return the model's output for each of ``x``, (n, ...); with ``keys`` that of training."""
    return jax.vmap(partial(config.output, config.structure.variables(flat)))(x, keys)


@partial(jax.jit, static_argnums=0)
def losses(config: TrainConfig, output: Traced, y: Traced) -> Traced:
    """Return the loss of each output."""
    return jax.vmap(config.loss.per_example)(output, y)


@partial(jax.jit, static_argnums=0)
def gradients(config: TrainConfig, flat: Traced, x: Traced, y: Traced, example_weights: Traced) -> Traced:
    """Return each party's gradient of its weighted loss sum: shape (parties, size)."""
    structure = config.structure

    def objective(tensors: Traced, x: Traced, y: Traced, example_weights: Traced) -> Traced:
        return jnp.sum(config.losses(structure.to_variables(tensors), x, y) * example_weights)

    def differentiate(x: Traced, y: Traced, example_weights: Traced) -> Traced:
        return structure.flatten(jax.grad(objective)(structure.layout.views(flat), x, y, example_weights))

    return jax.vmap(differentiate)(x, y, example_weights)


@partial(jax.jit, static_argnums=0)
def backpropagate(
    config: TrainConfig, flat: Traced, x: Traced, keys: Traced, grad_output: Traced
) -> tuple[Traced, Traced]:
    """Return the vector-Jacobian products of the training-mode outputs for the parameters and for ``x``."""
    structure = config.structure

    def objective(tensors: Traced, x: Traced) -> Traced:
        return jnp.sum(jax.vmap(partial(config.output, structure.to_variables(tensors)))(x, keys) * grad_output)

    grads, grad_input = jax.grad(objective, argnums=(0, 1), allow_int=True)(structure.layout.views(flat), x)
    return structure.flatten(grads), grad_input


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
