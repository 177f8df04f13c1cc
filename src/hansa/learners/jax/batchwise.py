"""Training step by step: of models with statistics, auxiliary losses or constraints, and of any model under a step rule.

:mod:`hansa.learners.jax.training` pads batches and maps the model over single examples, which would corrupt batch
statistics and activity regularizers. It also compiles the whole loop, which cannot call a step rule. Here each party is trained
alone, with a compiled call for each gradient and each optimizer step.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final

import jax
import jax.numpy as jnp
import numpy as np

from hansa.core.tensor import Array
from hansa.learners.jax.training import Batch, Traced, TrainConfig, take_optimizer_step
from hansa.learners.step_rules import RuleRunner, StepBatch

_FIRST_DRAW_LABEL: Final = 2**31
"""Keeps the keys of a rule's new batches apart from those that a step's key is split into, one per example."""


def train(
    config: TrainConfig, start: Array, batch: Batch, runners: Mapping[int, RuleRunner]
) -> tuple[Array, Array, list[Array] | None]:
    """Return what :func:`hansa.learners.jax.training.train` returns. ``runners`` are those of the parties with a step rule."""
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
            rate = batch.rates[party, index]
            grad, loss, with_new_statistics = _differentiate(config, batch, party, flat, StepBatch(index, 0, rows))
            if party in runners:
                grad = runners[party].apply(index, np.asarray(flat), float(rate), np.asarray(grad))

            flat, state = _step(config, flat, state, terms, grad, with_new_statistics, rate, earlier_steps + index)
            losses[party] += float(loss) * len(rows)

        deltas[party] = flat - origin
        if moments is not None:
            moments[0][party], moments[1][party] = state

    return deltas, losses, moments


def compute_rule_gradient(config: TrainConfig, batch: Batch, party: int, flat: Array, step_batch: StepBatch) -> Array:
    """Return a further gradient that a party's step rule asks for. It leaves the statistics as they are."""
    grad, _, _ = _differentiate(config, batch, party, flat, step_batch)
    return np.array(grad)


def _differentiate(
    config: TrainConfig, batch: Batch, party: int, flat: Traced, step_batch: StepBatch
) -> tuple[Traced, Traced, Traced]:
    """Return the training-mode gradient on one of a party's batches, its loss, and the model with updated statistics."""
    rows = step_batch.indices
    weights = batch.weights[party, rows]
    if not config.structure.is_batchwise:
        # Examples are independent here, so padding with the weight 0 saves compiling for each batch size.
        width = batch.indices.shape[-1]
        padding = (0, width - len(rows))
        weights = np.pad(weights * (width / len(rows)), padding)
        rows = np.pad(rows, padding, mode="edge")

    # All passes over one batch share its key, and so its dropout masks.
    key = None
    if batch.keys is not None:
        key = jax.random.fold_in(batch.keys[party], step_batch.step)
        if step_batch.draw > 0:
            key = jax.random.fold_in(key, _FIRST_DRAW_LABEL + step_batch.draw)

    examples = (batch.x[party, rows], batch.y[party, rows], weights)
    offsets = None if batch.offsets is None else batch.offsets[party]
    results: tuple[Traced, Traced, Traced] = _compute_gradient(config, flat, examples, key, offsets)
    return results


def compute_loss(
    config: TrainConfig, flat: Traced, examples: Traced, key: Traced = None, offsets: Traced = None
) -> tuple[Traced, Traced]:
    """Return a batch's mean loss plus the auxiliary losses, and the flat model with updated statistics."""
    x, y, weights = examples
    structure = config.structure
    if not structure.is_batchwise:
        keys = None if key is None else jax.random.split(key, len(x))
        return jnp.mean(config.losses(flat, x, y, keys, offsets) * weights), flat

    kwargs = {} if key is None else {"rngs": {"dropout": key}, **dict(config.training)}
    output, variables, auxiliary_losses = config.model.call(structure.variables(flat), x, **kwargs)

    mean_loss = jnp.mean(jax.vmap(partial(config.score, offsets=offsets))(output, y) * weights)
    loss = mean_loss + sum(jnp.sum(term) for term in auxiliary_losses)
    return loss, structure.flatten(variables)


@partial(jax.jit, static_argnums=0)
def _compute_gradient(
    config: TrainConfig, flat: Traced, examples: Traced, key: Traced, offsets: Traced
) -> tuple[Traced, Traced, Traced]:
    """Return the gradient of :func:`compute_loss`, with 0 for the statistics, followed by that function's results."""
    differentiate = jax.value_and_grad(partial(compute_loss, config), has_aux=True)
    (loss, with_new_statistics), grad = differentiate(flat, examples, key, offsets)
    return grad.at[config.structure.layout.trained :].set(0), loss, with_new_statistics


@partial(jax.jit, static_argnums=0)
def _step(
    config: TrainConfig,
    flat: Traced,
    state: Traced,
    terms: Traced,
    grad: Traced,
    with_new_statistics: Traced,
    rate: Traced,
    index: Traced,
) -> tuple[Traced, Traced]:
    """Take one optimizer step; return the flat model and the optimizer's state."""
    start, proximal, linear, frozen = terms
    structure = config.structure

    grad = grad + proximal * (flat - start) + linear
    flat, state = take_optimizer_step(config.optimizer, flat, grad, state, rate, index)
    if config.model.keras is not None:
        flat = structure.flatten(config.model.keras.constrain(structure.variables(flat)))

    # The parameters come from the optimizer, and the statistics from the forward pass.
    trained = structure.layout.trained
    parameters = jnp.where(frozen, start, flat)[:trained]
    return jnp.concatenate([parameters, with_new_statistics[trained:]]), state


def gradient(config: TrainConfig, flat: Traced, examples: Traced) -> Traced:
    """Return the gradient of :func:`compute_loss` in evaluation mode, with 0 for the statistics."""
    grad, _, _ = _compute_gradient(config, flat, examples, None, None)
    return grad
