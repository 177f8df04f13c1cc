"""The choice of the function that fine-tunes a client's personalized model."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeAlias

import numpy as np
from msgspec.structs import replace

from hansa.core.examples import Examples
from hansa.core.learner import Learner, LocalWork
from hansa.core.local_step import StepContext
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.horizontal.engine.algorithm import Algorithm, get_optimizer
from hansa.horizontal.engine.emulation import select_fit

Fit: TypeAlias = Callable[[Params, Examples, LocalWork, Key], Update]


def select_tuning_fit(algorithm: Algorithm, learner: Learner) -> Fit:
    """Return the function that carries out the work of :attr:`Algorithm.tune`."""
    if algorithm.tune is None or not algorithm.tunes_with_plain_step:
        return learner.fit

    optimizer = get_optimizer(learner)
    if not optimizer.has_state and not optimizer.weight_decay:
        return learner.fit
    return partial(_take_plain_step, algorithm, learner, optimizer.learning_rate)


def _take_plain_step(
    algorithm: Algorithm,
    learner: Learner,
    learning_rate: float,
    params: Params,
    data: Examples,
    work: LocalWork,
    rng: Key,
) -> Update:
    """Take the one step of ``work`` by plain SGD, whatever the learner's optimizer is.

    The learner runs the step at a rate of 0, which yields the gradient and updates the running statistics.
    """
    gradients = []

    def record_gradient(step: StepContext) -> Array:
        gradients.append(np.array(step.gradient()))
        return np.zeros_like(step.params)

    recording = replace(work, lr_scale=0.0, step_rule=record_gradient)
    fit = algorithm.fit or select_fit(learner, recording)
    update = fit(params, data, recording, rng)
    delta = update.delta.array
    if gradients:  # a client without examples takes no step
        delta = delta - learning_rate * work.lr_scale * gradients[0]

    return Update(Tensor(delta), update.weight, update.scalars)
