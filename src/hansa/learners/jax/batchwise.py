"""Training of models that need whole minibatches: those with statistics, auxiliary losses or constraints.

:mod:`hansa.learners.jax.training` pads batches and maps the model over single examples, which would corrupt batch
statistics and activity regularizers. Here each party is trained alone, with one compiled call per step.
"""

from __future__ import annotations

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np

from hansa.core.tensor import Array
from hansa.learners.jax.training import Batch, Traced, TrainConfig, take_optimizer_step


def train(config: TrainConfig, start: Array, batch: Batch) -> tuple[Array, Array, list[Array] | None]:
    """Return what :func:`hansa.learners.jax.training.train` returns."""
    layout = config.structure.layout
    parties = len(batch.x)
    deltas = np.zeros((parties, layout.size), layout.dtype)
    losses = np.zeros(parties)
    moments = None if batch.kept is None else [moment.copy() for moment in batch.kept.moments]
    for party in range(parties):
        origin = start if start.ndim == 1 else start[party]
        zeros = np.zeros(layout.size, layout.dtype)
        linear = zeros if batch.linear is None else batch.linear[party]
        frozen = np.zeros(layout.size, np.bool_) if batch.frozen is None else batch.frozen[party]

        terms = jax.device_put((origin, batch.proximal[party], linear, frozen))
        flat = origin
        state = (zeros, zeros) if moments is None else (moments[0][party], moments[1][party])
        earlier_steps = 0 if batch.kept is None else batch.kept.steps[party]
        for index in range(batch.steps[party]):
            padded_rows = batch.indices[party, index]
            rows = padded_rows[padded_rows >= 0]
            key = None if batch.keys is None else jax.random.fold_in(batch.keys[party], index)
            examples = (batch.x[party, rows], batch.y[party, rows], batch.weights[party, rows])
            rate = batch.rates[party, index]
            flat, state, loss = _step(config, flat, state, terms, examples, key, rate, earlier_steps + index)
            losses[party] += float(loss) * len(rows)

        deltas[party] = flat - origin
        if moments is not None:
            moments[0][party], moments[1][party] = state

    return deltas, losses, moments


def compute_loss(config: TrainConfig, flat: Traced, examples: Traced, key: Traced = None) -> tuple[Traced, Traced]:
    """Return a batch's mean loss plus the auxiliary losses, and the flat model with updated statistics."""
    x, y, weights = examples
    structure = config.structure
    kwargs = {} if key is None else {"rngs": {"dropout": key}, **dict(config.training)}
    output, variables, auxiliary_losses = config.model.call(structure.variables(flat), x, **kwargs)

    mean_loss = jnp.mean(jax.vmap(config.loss.per_example)(output, y) * weights)
    loss = mean_loss + sum(jnp.sum(term) for term in auxiliary_losses)
    return loss, structure.flatten(variables)


@partial(jax.jit, static_argnums=0)
def _step(
    config: TrainConfig,
    flat: Traced,
    state: Traced,
    terms: Traced,
    examples: Traced,
    key: Traced,
    rate: Traced,
    index: Traced,
) -> tuple[Traced, Traced, Traced]:
    """Take one optimizer step; return the flat model, the optimizer's state and the batch's loss."""
    start, proximal, linear, frozen = terms
    structure = config.structure
    (loss, with_new_statistics), grad = jax.value_and_grad(partial(compute_loss, config), has_aux=True)(
        flat, examples, key
    )

    grad = grad + proximal * (flat - start) + linear
    flat, state = take_optimizer_step(config.optimizer, flat, grad, state, rate, index)
    if config.model.keras is not None:
        flat = structure.flatten(config.model.keras.constrain(structure.variables(flat)))

    # The parameters come from the optimizer, and the statistics from the forward pass.
    trained = structure.layout.trained
    parameters = jnp.where(frozen, start, flat)[:trained]
    return jnp.concatenate([parameters, with_new_statistics[trained:]]), state, loss


@partial(jax.jit, static_argnums=0)
def gradient(config: TrainConfig, flat: Traced, examples: Traced) -> Traced:
    """Return the gradient of :func:`compute_loss` in evaluation mode, with 0 for the statistics."""
    grad, _ = jax.grad(partial(compute_loss, config), has_aux=True)(flat, examples)
    return grad.at[config.structure.layout.trained :].set(0)
