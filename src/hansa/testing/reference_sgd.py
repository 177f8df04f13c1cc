"""Local SGD in plain NumPy, with which :func:`~hansa.testing.check_learner` compares a learner."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

import numpy as np

from hansa.core.tensor import Array

Gradient: TypeAlias = Callable[[Array], Array]
"""Maps a flat model to the gradient of one batch's loss."""


class Descent(NamedTuple):
    """The model after some steps, the mean gradient of their losses, and the momentum buffer."""

    model: Array
    mean_gradient: Array
    velocity: Array


@dataclass(frozen=True)
class ReferenceSGD:
    """SGD with a constant learning rate, and momentum in the form of ``torch.optim.SGD``."""

    learning_rate: float
    momentum: float = 0.0

    def descend(
        self,
        received: Array,
        gradients: Sequence[Gradient],
        *,
        start: Array | None = None,
        proximal: float = 0.0,
        correction: Array | float = 0.0,
        lr_scale: float = 1.0,
        is_trained: Array | bool = True,
        velocity: Array | None = None,
    ) -> Descent:
        """Take one step for each of ``gradients``, on the objective that :class:`~hansa.core.learner.LocalWork` defines.

        >>> ReferenceSGD(0.5).descend(np.array([8.0]), [lambda w: w] * 2).model.tolist()
        [2.0]

        Args:
            received: the model that the client received, on which the proximal term is centred.
            gradients: the gradient of each step's batch.
            start: the model from which to train; None for ``received``.
            proximal, correction, lr_scale: as in ``LocalWork``.
            is_trained: the mask of the elements that may move.
            velocity: the momentum buffer of an earlier training; None for 0.
        """
        model = np.array(received if start is None else start, np.float64)
        if velocity is None:
            velocity = np.zeros_like(model)

        loss_gradients = []
        for gradient in gradients:
            loss_gradient = gradient(model)
            loss_gradients.append(loss_gradient)

            velocity = self.momentum * velocity + loss_gradient + proximal * (model - received) + correction
            model = model - self.learning_rate * lr_scale * velocity * is_trained

        return Descent(model, np.mean(loss_gradients, axis=0), velocity)
