"""Geometric median (RFA), computed with the smoothed Weiszfeld algorithm.

The aggregate z minimizes sum_i |z - x_i|. Each iteration sets

    w_i = 1 / max(nu, |z - x_i|),    z <- sum_i w_i x_i / sum_i w_i

The iteration runs on the pairwise distances, so its cost does not depend on the model size. Unlike in the paper,
clients are weighted uniformly, nu is relative to the median distance, and there is no secure aggregation.

Source: Pillutla, Kakade and Harchaoui, "Robust Aggregation for Federated Learning", IEEE Transactions on Signal
Processing 70, 2022.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Final, final

import numpy as np

from hansa.aggregation.robust.round_context import RuleContext
from hansa.aggregation.robust.rule import PLAINTEXT_NOTE, Combined, Rule, U
from hansa.aggregation.robust.vectors import Floats, Vectors
from hansa.core.protocol import Aggregation
from hansa.core.update import Mean, Update

_MAX_ITERATIONS: Final = 100
"""The iteration limit. Each iteration costs one n x n matrix-vector product."""
_TOLERANCE: Final = 1e-9
"""The iteration stops when no weight changes by this much."""
_SMOOTHING: Final = 1e-6
"""The smoothing parameter nu, as a fraction of the median distance to the most central update."""
_MAX_DISTANCE_RATIO: Final = 1e8
"""Updates beyond this multiple of the median distance get weight zero, or their rounding error would dominate."""


def weiszfeld(squared_distances: Floats) -> Floats:
    """Return the convex weights that express the geometric median in terms of the vectors.

    >>> weiszfeld(np.array([[0.0, 1.0, 9e12], [1.0, 0.0, 9e12], [9e12, 9e12, 0.0]])).round(3).tolist()
    [0.5, 0.5, 0.0]
    """
    center = int(np.median(squared_distances, axis=1).argmin())
    distances = np.sqrt(squared_distances[center])
    scale = float(np.median(distances))

    # Start from the mean of the half closest to the most central vector, so that outliers cannot bias the start.
    is_close = distances <= scale
    weights: Floats = is_close / np.count_nonzero(is_close)
    if not scale:
        return weights  # A majority of the vectors coincide, and that point is the median.

    in_range = distances <= _MAX_DISTANCE_RATIO * scale
    for _ in range(_MAX_ITERATIONS):
        # With D the squared distances, |x_i - sum_j w_j x_j|^2 = (D w)_i - w^T D w / 2.
        dw = squared_distances @ weights
        distances = np.sqrt(np.maximum(dw - weights @ dw / 2, 0))
        new_weights: Floats = in_range / np.maximum(distances, _SMOOTHING * scale)
        new_weights /= new_weights.sum()
        if np.abs(new_weights - weights).max() < _TOLERANCE:
            return new_weights
        weights = new_weights

    return weights


@final
@dataclass(frozen=True)
class GeometricMedian(Rule[U]):
    """The geometric median of the updates (RFA). See :func:`geometric_median`."""

    called: ClassVar[str] = "geometric_median"
    effect: ClassVar[str] = "takes the geometric median, which tolerates a Byzantine minority" + PLAINTEXT_NOTE

    def combine(self, vectors: Vectors, context: RuleContext) -> Combined:
        weights = weiszfeld(vectors.squared_distances)
        return Combined(vectors.weighted_sum(weights), weights)


def geometric_median() -> Aggregation[U, Mean[Update]]:
    """Aggregate by the geometric median (RFA), the point that minimizes the sum of L2 distances to the updates.

    *Guarantees*: the breakdown point is 1/2. If fewer than half of the contributors are Byzantine, the result stays
    near the honest updates, however far away the others are.

    >>> import hansa as hs
    >>> pipeline = hs.clip(10.0) | hs.geometric_median()
    """
    return GeometricMedian()
