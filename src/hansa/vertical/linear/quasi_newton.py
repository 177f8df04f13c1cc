"""BFGS for weights that are split among parties, from the inner products of the gradients alone.

Every iterate is a linear combination of the gradients g_0, ..., g_t evaluated so far. Vectors are therefore represented
by their coefficients in that basis, and the two-loop recursion needs only the Gram matrix g_i . g_j, which is a sum
over the parties. For a quadratic loss, interpolating two gradients gives an exact line search, and the iterates are
those of the conjugate gradient method. Otherwise a step is shortened until the directional derivative at its end shows
that it has not overshot.

Reference: Chen, Wang and Zhou, "Large-scale L-BFGS using MapReduce", NeurIPS 2014 (vector-free L-BFGS).
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, final

import numpy as np

from hansa.core.tensor import Array

_GRADIENT_TOLERANCE: Final = 1e-6
"""The norm of a preconditioned gradient at which the solver stops; fixed-point rounding is 30 times smaller."""
_MIN_RADIUS: Final = 0.5
"""A non-quadratic step is at most this long, or as long as the current point's norm."""


@final
@dataclass(frozen=True, eq=False)
class Iterate:
    """The solver's next point.

    Args:
        coefficients: its coefficients in the basis of the gradients.
        is_optimal: whether the gradient vanishes there.
        change: the norm of the last steps, relative to the point's.
    """

    coefficients: Array
    is_optimal: bool
    change: float


def find_next_point(gram: Array, points: Array, rate: float, *, is_quadratic: bool) -> Iterate:
    """Return the next point to evaluate.

    Args:
        gram: the inner products of the gradients, shape (t, t).
        points: row i holds the coefficients of the point at which gradient i was evaluated; the first is 0.
        rate: the initial inverse Hessian is ``rate * I``.
        is_quadratic: whether the loss is quadratic.
    """

    def dot(a: Array, b: Array) -> float:
        return float(a @ gram @ b)

    def norm(a: Array) -> float:
        return math.sqrt(max(dot(a, a), 0.0))

    units = np.eye(len(gram))
    pairs = list[tuple[Array, Array]]()
    point = points[0]

    gradient = units[0]
    last_step = 0.0
    shortened = None
    for trial, trial_gradient in zip(points[1:], units[1:], strict=True):
        s = trial - point
        y = trial_gradient - gradient
        descent = -dot(gradient, s)
        curvature = dot(s, y)
        shortened = None
        if curvature <= 0:  # the step is below the fixed-point resolution
            continue

        if not is_quadratic and curvature > 2 * descent:
            shortened = s * max(descent / curvature, 0.3)
            continue

        length = descent / curvature if is_quadratic else 1.0
        pairs.append((s, y))
        point = point + length * s
        gradient = gradient + length * y
        last_step = abs(length) * norm(s)

    if rate * norm(gradient) <= _GRADIENT_TOLERANCE:
        return Iterate(point, True, 0.0)

    step = -gradient
    alphas = []
    for s, y in reversed(pairs):
        alphas.append(dot(s, step) / dot(s, y))
        step = step - alphas[-1] * y

    step = step * rate
    for (s, y), alpha in zip(pairs, reversed(alphas), strict=True):
        step = step + (alpha - dot(y, step) / dot(s, y)) * s

    change = max(norm(step), last_step)
    if not is_quadratic:
        step = step * min(1.0, max(_MIN_RADIUS, norm(point)) / norm(step)) if shortened is None else shortened

    return Iterate(point + step, False, change / norm(point + step))
