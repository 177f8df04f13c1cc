"""Centered clipping: iteratively average the updates clipped around the current estimate.

Starting from the previous round's aggregate v (zero in the first round), repeat ``steps`` times, with tau = ``radius``:

    v <- v + (1 / n) sum_i (x_i - v) min(1, tau / |x_i - v|)

Source: Karimireddy, He and Jaggi, "Learning from History for Byzantine Robust Optimization", ICML 2021.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Final, final

import numpy as np

from hansa.aggregation.robust.round_context import RuleContext
from hansa.aggregation.robust.rule import PLAINTEXT_NOTE, Combined, Rule, U
from hansa.aggregation.robust.vectors import Vectors
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.pipeline import Projection
from hansa.core.protocol import Aggregation
from hansa.core.tensor import Tensor
from hansa.core.terms import Terms
from hansa.core.update import Mean, Update
from hansa.errors import ConfigError

_PREVIOUS_AGGREGATE_KEY: Final = "last"


@final
@dataclass(frozen=True)
class CenteredClip(Rule[U]):
    """Centered clipping around the previous aggregate. See :func:`centered_clip`."""

    radius: float
    steps: int = 3

    called: ClassVar[str] = "centered_clip"
    effect: ClassVar[str] = (
        "runs {steps} iterations of centered clipping with radius {radius:g}, starting from the previous aggregate"
        + PLAINTEXT_NOTE
    )

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.positive("centered_clip: radius", self.radius)
        validation.count("centered_clip: steps", self.steps)

    @property
    def needs_synchronous_rounds(self) -> bool:
        """Whether all updates must come from one synchronous round."""
        return True

    def check(self, terms: Terms, *, before: Sequence[Any] = ()) -> None:
        Rule.check(self, terms, before=before)
        if any(isinstance(stage, Projection) for stage in before):
            raise ConfigError(
                "centered_clip starts from the previous aggregate, so it cannot follow a projection such as random_k;"
                " remove one of them"
            )

    def combine(self, vectors: Vectors, context: RuleContext) -> Combined:
        if _PREVIOUS_AGGREGATE_KEY in context.memory:
            previous = context.memory[_PREVIOUS_AGGREGATE_KEY].array
        else:
            previous = np.zeros(vectors.size, vectors.dtype)
        count = vectors.count
        products = vectors.products(previous)

        # Append the previous aggregate to the Gram matrix, and track v by its coefficients in these n + 1 vectors.
        square = float(np.dot(previous.astype(np.float64), previous))
        gram = np.block([[vectors.gram, products[:, None]], [products, np.array([square])]])
        v = np.eye(count + 1)[-1]
        for _ in range(self.steps):
            v_products = gram @ v
            squared_distances = gram.diagonal() - 2 * v_products + v @ v_products  # |x_i - v|^2
            distances = np.sqrt(np.maximum(squared_distances, 0))[:count]
            clip_factors = np.minimum(1, self.radius / np.maximum(distances, self.radius))
            v *= 1 - clip_factors.mean()
            v[:count] += clip_factors / count

        delta = vectors.weighted_sum(v[:count]) + previous.dtype.type(v[count]) * previous
        next_center = delta.copy()
        next_center[vectors.trained :] = 0  # a change in running statistics must be applied only once
        return Combined(delta, memory={_PREVIOUS_AGGREGATE_KEY: Tensor(next_center)})


def centered_clip(radius: float, *, steps: int = 3) -> Aggregation[U, Mean[Update]]:
    """Aggregate by centered clipping: average the updates clipped to ``radius`` around the previous aggregate.

    *Guarantees*: each of ``n`` updates moves the aggregate by at most ``steps * radius / n``. If all updates are within
    ``radius`` of the previous aggregate, the result is their mean.

    A Byzantine bias in a fixed direction accumulates over rounds. :func:`worker_momentum` reduces the variance of
    honest updates, so that a small radius suffices.

    Args:
        radius: the clipping radius tau: an L2 distance from the current estimate, in the units of the parameters.
        steps: the number of iterations, each centred on the result of the previous one.

    Raises:
        ConfigError: a setting is not positive.

    >>> import hansa as hs
    >>> pipeline = hs.centered_clip(1.0)
    """
    return CenteredClip(radius, steps)
