"""In-place SGD, Adam and AdamW steps for the NumPy learners.

Each buffer holds one party's flat parameters per row.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import numpy as np

from hansa.core.learner import LocalWork
from hansa.core.tensor import Array
from hansa.learners.optimizers import SGD, Adam, AdamW, Optimizer
from hansa.learners.training.optimizer_state import get_optimizer_state, is_state_loaded

State: TypeAlias = tuple[Array, ...]
"""The optimizer's state, as matrices of the weights' shape: SGD's momentum buffer, if any, or Adam's two moments."""


def start(optimizer: Optimizer, weights: Array) -> State:
    """Return the state before the first step."""
    if isinstance(optimizer, SGD):
        return (np.zeros_like(weights),) if optimizer.momentum else ()
    return np.zeros_like(weights), np.zeros_like(weights)


def resume(optimizer: Optimizer, weights: Array, works: Sequence[LocalWork]) -> tuple[State, Array | None]:
    """Return the state from which the parties continue, and the number of steps that each has taken in earlier trainings.

    The steps have shape (parties, 1), or that of ``weights`` if they differ between a party's tensors; they are None if
    the learner keeps no state. A party's kept state becomes a view of its rows, so that it follows each :func:`step`.
    """
    state = start(optimizer, weights)
    if not is_state_loaded(works):
        return state, None

    earlier_steps = np.zeros((len(works), 1), np.int64)
    for row, work in enumerate(works):
        kept = get_optimizer_state(work)
        if kept is None:
            continue

        for buffer, moment in zip(state, kept.moments, strict=True):
            buffer[row] = moment
        kept.moments = [buffer[row] for buffer in state]

        if np.size(kept.steps) > earlier_steps.shape[1]:
            earlier_steps = np.repeat(earlier_steps, weights.shape[1], axis=1)
        earlier_steps[row] = kept.steps

    return state, earlier_steps


def is_plain(optimizer: Optimizer) -> bool:
    """Return whether this is SGD without momentum or weight decay."""
    return isinstance(optimizer, SGD) and not optimizer.momentum and not optimizer.weight_decay


def apply_proximal_step(weights: Array, centre: Array, fraction: float) -> None:
    """Apply the proximal part of a plain SGD step in place: ``w += fraction * (centre - w)``."""
    weights *= 1.0 - fraction
    weights += fraction * centre


def step(
    optimizer: Optimizer, weights: Array, gradient: Array, state: State, rate: Array | float, index: Array | int
) -> None:
    """Change ``weights`` and ``state`` in place; ``gradient`` is overwritten.

    Args:
        optimizer: the rule.
        weights, gradient: shape (parties, size).
        state: from :func:`start`, sliced to the same parties.
        rate: the learning rate, or one for each party with shape (parties, 1).
        index: the number of steps that ``state`` has seen; an array if that differs between parties or elements.
    """
    # AdamW shrinks the weights directly, whereas the other optimizers treat weight decay as an L2 penalty.
    if optimizer.weight_decay and isinstance(optimizer, AdamW):
        weights -= rate * optimizer.weight_decay * weights
    elif optimizer.weight_decay:
        gradient += optimizer.weight_decay * weights

    if isinstance(optimizer, SGD):
        direction = _momentum(optimizer, gradient, state)
        weights -= np.multiply(rate, direction, out=gradient)
    else:
        weights -= rate * _adam_direction(optimizer, gradient, state, index)


def _momentum(optimizer: SGD, gradient: Array, state: State) -> Array:
    """Update the momentum buffer, and return SGD's direction of descent."""
    if not optimizer.momentum:
        return gradient

    (buffer,) = state
    buffer *= optimizer.momentum
    buffer += gradient
    if not optimizer.nesterov:
        return buffer

    gradient += optimizer.momentum * buffer
    return gradient


def _adam_direction(optimizer: Adam | AdamW, gradient: Array, state: State, index: Array | int) -> Array:
    """Update Adam's moments, and return the bias-corrected ``m / (sqrt(v) + eps)`` (Kingma and Ba, 2015)."""
    first_moment, second_moment = state
    beta_1, beta_2 = optimizer.betas
    first_moment *= beta_1
    first_moment += (1.0 - beta_1) * gradient
    second_moment *= beta_2
    second_moment += (1.0 - beta_2) * np.square(gradient)

    # Both bias corrections are applied to the denominator, which can be changed in place.
    denominator = np.sqrt(second_moment)
    denominator /= (1.0 - beta_2 ** (index + 1)) ** 0.5
    denominator += optimizer.eps
    denominator *= 1.0 - beta_1 ** (index + 1)

    return first_moment / denominator
