"""A task's local training on a flat parameter vector: its minibatches, and SGD, Adam and AdamW with PyTorch's formulas."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final, final

import numpy as np

from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.device.norm import compute_norm
from hansa.device.task import LocalTraining
from hansa.learners.training.minibatches import batches, minibatches

_CLIP_EPSILON: Final = 1e-6
"""The term by which ``torch.nn.utils.clip_grad_norm_`` avoids a division by zero."""


def iterate_steps(training: LocalTraining, n_examples: int, rows: int, key: Key) -> Iterator[tuple[Array, float]]:
    """Yield the example indices and the learning rate of each step, for at least one example and batches of ``rows``."""
    schedule = minibatches(
        n_examples,
        LocalWork(),
        batch_size=rows,
        epochs=training.epochs,
        steps=training.steps,
        drop_last=training.drop_last,
    )
    rates = training.learning_rates

    for step, indices in enumerate(batches(schedule, key)):
        position = step if training.rates_per == "step" else step // schedule.per_epoch
        yield indices, rates[min(position, len(rates) - 1)]


@final
class Optimizer:
    """The optimizer of one local training. It starts without momentum.

    :mod:`hansa.learners.optimizers` gives the formulas and their sources.

    Args:
        parameters: float32 of shape (size,), which each step changes in place.
        training: the settings.
    """

    def __init__(self, parameters: Array, training: LocalTraining) -> None:
        self._parameters = parameters
        self._training = training
        self._steps = 0

        is_sgd = training.optimizer == "sgd"
        self._first_moment = np.zeros(0 if is_sgd and not training.momentum else parameters.size, np.float32)
        self._second_moment = np.zeros(0 if is_sgd else parameters.size, np.float32)

    def step(self, gradient: Array, learning_rate: float) -> None:
        """Take one step. The gradient is overwritten, which saves a copy of the model."""
        training = self._training
        self._steps += 1
        self._clip(gradient)

        if training.weight_decay and training.optimizer != "adamw":
            gradient += training.weight_decay * self._parameters

        direction = self._apply_momentum(gradient) if training.optimizer == "sgd" else self._apply_adam(gradient)
        if training.weight_decay and training.optimizer == "adamw":
            direction += training.weight_decay * self._parameters

        direction *= learning_rate
        for part in training.rate_scales:
            if part.scale == 0:  # with eps = 0, Adam's direction for a frozen parameter is NaN
                direction[part.start : part.stop] = 0
            else:
                direction[part.start : part.stop] *= part.scale
        self._parameters -= direction

    def _clip(self, gradient: Array) -> None:
        """Zero the gradient of the frozen parameters, and clip the rest."""
        for part in self._training.rate_scales:
            if part.scale == 0:
                gradient[part.start : part.stop] = 0

        if self._training.max_grad_norm is not None:
            factor = self._training.max_grad_norm / (compute_norm(gradient) + _CLIP_EPSILON)
            if factor < 1:
                gradient *= factor

    def _apply_momentum(self, gradient: Array) -> Array:
        """Return SGD's direction, in the gradient's memory."""
        momentum = self._training.momentum
        if not momentum:
            return gradient

        velocity = self._first_moment
        velocity *= momentum
        velocity += gradient

        if self._training.nesterov:
            gradient += momentum * velocity
        else:
            gradient[:] = velocity
        return gradient

    def _apply_adam(self, gradient: Array) -> Array:
        """Return Adam's direction m / (sqrt(v) + eps) for the bias-corrected moments m and v, in the gradient's memory."""
        beta_1 = self._training.beta_1
        beta_2 = self._training.beta_2

        self._first_moment *= beta_1
        self._first_moment += (1 - beta_1) * gradient

        squares = np.square(gradient, out=gradient)
        squares *= 1 - beta_2
        self._second_moment *= beta_2
        self._second_moment += squares

        denominator = np.sqrt(self._second_moment, out=gradient)
        denominator /= math.sqrt(1 - beta_2**self._steps)
        denominator += self._training.eps
        denominator *= 1 - beta_1**self._steps
        return np.divide(self._first_moment, denominator, out=gradient)
