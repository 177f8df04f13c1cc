"""Bends: further inputs with which a linear model can follow a U-shaped effect, such as that of a sodium level.

The bend of a standardized feature z is its distance from the mean, centred and scaled:

    bend = SCALE * (|z| - CENTRE)

With z and its bend, a linear model has one slope below the mean and another above it. This is a linear spline with a single
knot. Each row is treated by itself, so bends spend no privacy budget.

A site may not know the federation's mean yet when it encodes its table, so it cannot compute the bends then. They therefore
belong to the model, as its :mod:`~hansa.core.model.scaling` does: :attr:`~hansa.core.params.Layout.bends` lists their features,
and the learner appends them to each scaled row. All other code passes rows without the bends' columns.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol, runtime_checkable

import numpy as np

from hansa.core.params import Params
from hansa.core.tensor import Array

# Stored models depend on these two constants.
CENTRE: Final = 0.8
"""About the mean of |z| for a normal distribution. Uncentred bends would be correlated with the intercept, which slows SGD."""
SCALE: Final = 0.7
"""A compromise for DP-SGD, found by trials on tables. The weight of a smaller bend is learned more slowly. A larger bend
multiplies the noise in its weight, which harms the predictions if the feature's effect is linear."""


@runtime_checkable
class SupportsBends(Protocol):
    """A learner whose models can have bends."""

    def add_bends(self, model: Params, bends: tuple[int, ...]) -> Params:
        """Return a model that predicts as ``model`` does, and has a bend for each of these features."""
        ...


def add_bends(learner: object, model: Params, bends: tuple[int, ...]) -> Params:
    """Return a model with these bends, if the learner supports them.

    A model that has bends keeps its own, because its weights were trained for them.
    """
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
