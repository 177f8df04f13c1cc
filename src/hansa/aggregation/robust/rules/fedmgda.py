"""FedMGDA+: multiple-gradient descent, which seeks a common descent direction for all clients' losses.

With normalized updates u_i = x_i / |x_i|:

    lambda = argmin |sum_i lambda_i u_i|^2   over the simplex, subject to |lambda_i - 1 / n| <= epsilon

The aggregate is sum_i lambda_i u_i, scaled by the median update norm, which takes the role of the paper's global step
size. Zero updates are ignored.

Source: Hu, Shaloudegi, Zhang and Yu, "Federated Learning Meets Multi-Objective Optimization", IEEE Transactions on
Network Science and Engineering, 2022.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Final, final

import numpy as np

from hansa.aggregation.robust.round_context import RuleContext
from hansa.aggregation.robust.rule import PLAINTEXT_NOTE, Combined, Rule, U
from hansa.aggregation.robust.vectors import Floats, Vectors
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.protocol import Aggregation
from hansa.core.update import Mean, Update

_MAX_ITERATIONS_PER_VECTOR: Final = 100
"""The iteration limit per vector. Each iteration costs O(n)."""
_TOLERANCE: Final = 1e-12
"""The convergence tolerance on the gradient gap, relative to the largest squared norm."""


def solve_min_norm(gram: Floats, spread: float) -> Floats:
    """Return the weights of the minimum-norm convex combination of the vectors.

    >>> solve_min_norm(np.array([[1.0, 0.0], [0.0, 4.0]]), 1.0).round(6).tolist()
    [0.8, 0.2]

    Args:
        gram: the Gram matrix, shape (count, count).
        spread: the maximum deviation of a weight from ``1 / count``.
    """
    count = len(gram)
    weights = np.full(count, 1 / count)

    low = max(0.0, 1 / count - spread)
    high = min(1.0, 1 / count + spread)
    gradient = gram @ weights
    for _ in range(_MAX_ITERATIONS_PER_VECTOR * count):
        # Shift weight between the feasible pair with the steepest descent, with exact line search (as in SMO).
        i = int(np.where(weights < high, gradient, np.inf).argmin())
        j = int(np.where(weights > low, gradient, -np.inf).argmax())
        gap = gradient[j] - gradient[i]
        if not gap > _TOLERANCE * gram.diagonal().max():
            break

        curvature = gram[i, i] + gram[j, j] - 2 * gram[i, j]
        step = min(gap / curvature, high - weights[i], weights[j] - low)
        weights[i] += step
        weights[j] -= step
        gradient += step * (gram[i] - gram[j])

    return weights


@final
@dataclass(frozen=True)
class FedMGDA(Rule[U]):
    """FedMGDA+: a common descent direction for all parties. See :func:`fed_mgda`."""

    epsilon: float = 1.0

    called: ClassVar[str] = "fed_mgda"
    effect: ClassVar[str] = (
        "takes the min-norm convex combination of the normalized updates, a common descent direction, with weights"
        " within {epsilon:g} of uniform" + PLAINTEXT_NOTE
    )

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.in_unit("fed_mgda: epsilon", self.epsilon)

    def combine(self, vectors: Vectors, context: RuleContext) -> Combined:
        norms = vectors.norms
        weights = np.zeros(vectors.count)
        nonzero = np.flatnonzero(norms)  # a zero update has no direction and imposes no constraint
        if len(nonzero):
            cosines = vectors.cosines[np.ix_(nonzero, nonzero)]
            weights[nonzero] = solve_min_norm(cosines, self.epsilon) * np.median(norms[nonzero]) / norms[nonzero]

        return Combined(vectors.weighted_sum(weights), weights)


def fed_mgda(epsilon: float = 1.0) -> Aggregation[U, Mean[Update]]:
    """Aggregate with FedMGDA+: step along a direction that decreases every party's loss, if one exists.

    The direction is the minimum-norm convex combination of the normalized updates, scaled by their median norm. It is
    zero when the parties' objectives conflict, so no party's loss is traded for another's. Training may end at any
    Pareto-stationary point, including the optimum of a single party; a small ``epsilon`` keeps it closer to the mean.
    The rule is no defence against Byzantine parties.

    >>> import hansa as hs
    >>> pipeline = hs.fed_mgda(epsilon=0.5)

    Args:
        epsilon: the paper's epsilon, the maximum deviation of a weight from uniform; 0 averages the normalized updates.

    Raises:
        ConfigError: ``epsilon`` is not between 0 and 1.
    """
    return FedMGDA(epsilon)
