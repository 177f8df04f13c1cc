"""Bends: further inputs with which a linear model can follow a risk that rises on both sides of a normal range.

The bend of a standardized feature z is its distance from the mean, centred and scaled:

    bend = SCALE * (|z| - CENTRE)

With z and its bend, a linear model has one slope below the mean and another above it. This is a linear spline with a single
knot. Each row is treated by itself, so bends spend no privacy budget.

Sites may agree on the mean only once their tables are encoded. So the bends belong to the model, as its
:mod:`~hansa.core.model.scaling` does: :attr:`~hansa.core.params.Layout.bends` lists their features, and the learner appends
them to each scaled row. All other code pairs the model with examples that have no bends.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol, runtime_checkable

import numpy as np

from hansa.core.params import Params
from hansa.core.tensor import Array

# Stored models depend on these two constants.
CENTRE: Final = 0.8
"""About the mean of |z| for a normal distribution. Uncentred bends would all move with the intercept, and slow the descent."""
SCALE: Final = 0.7
"""A compromise for DP-SGD. A smaller bend is learned more slowly, and a larger one that is of no use passes on more noise."""


@runtime_checkable
class SupportsBends(Protocol):
    """A learner whose models can have bends."""

    def add_bends(self, model: Params, bends: tuple[int, ...]) -> Params:
        """Return a model that predicts as ``model`` does, and has a bend for each of these features."""
        ...


def add_bends(learner: object, model: Params, bends: tuple[int, ...]) -> Params:
    """Return a model with these bends, unless it has some already or the learner supports none."""
    if not bends or model.layout.bends or not isinstance(learner, SupportsBends):
        return model
    return learner.add_bends(model, bends)


def append_bends(x: Array, bends: Sequence[int]) -> Array:
    """Return standardized rows, followed by the bends of the features with these indices.

    >>> append_bends(np.array([[1.0, -2.8], [0.0, 0.8]]), [1]).round(2).tolist()
    [[1.0, -2.8, 1.4], [0.0, 0.8, 0.0]]
    """
    if not bends:
        return x

    distances = np.abs(x[:, list(bends)])
    return np.hstack([x, SCALE * (distances - CENTRE)])


def name_bends(features: Sequence[str], bends: Sequence[int]) -> list[str]:
    """Return the names of a model's bends, given those of its features.

    >>> name_bends(["age", "sodium"], [1])
    ['sodium (distance from the mean)']
    """
    return [f"{features[index]} (distance from the mean)" for index in bends]
