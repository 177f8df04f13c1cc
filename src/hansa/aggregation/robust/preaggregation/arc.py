"""Adaptive robust clipping (ARC): clip the largest updates to a threshold taken from the same round.

With n updates, f of them Byzantine, let k = floor(2 f (n - f) / n) and let C be the (k + 1)-th largest L2 norm:

    x_i <- min(1, C / |x_i|) x_i

Source: Allouah, Guerraoui, Gupta, Jellouli, Rizk and Stephan, "Adaptive Gradient Clipping for Robust Federated
Learning", ICLR 2025.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, final

import numpy as np

from hansa.aggregation.robust.byzantine_count import Byzantine, check_byzantine, resolve_byzantine
from hansa.aggregation.robust.mixing import M, Mixing
from hansa.aggregation.robust.vectors import Floats, Vectors
from hansa.config.settings import coerce_fields
from hansa.core.pipeline import ClientStage
from hansa.core.rng import Key
from hansa.core.update import Mixed


@final
@dataclass(frozen=True)
class ARC(Mixing[M]):
    """Adaptive robust clipping. See :func:`arc`."""

    byzantine: Byzantine

    effect: ClassVar[str] = "clips the largest updates to the next-largest L2 norm (byzantine = {byzantine})"

    def __post_init__(self) -> None:
        coerce_fields(self)
        check_byzantine("arc", self.byzantine)

    def coefficients(self, vectors: Vectors, key: Key) -> Floats:
        count = vectors.count
        norms = vectors.norms
        byzantine = min(resolve_byzantine(self.byzantine, vectors.origin.count), count - 1)
        n_clipped = int(2 * byzantine * (count - byzantine) / count)
        bound = np.sort(norms)[count - n_clipped - 1]

        return np.diag(np.minimum(1, bound / np.where(norms, norms, 1)))


def arc(byzantine: Byzantine) -> ClientStage[M, Mixed]:
    """Apply adaptive robust clipping (ARC) before a robust rule.

    The ``floor(2 f (n - f) / n)`` largest of ``n`` updates are clipped to the next-largest L2 norm. The threshold
    adapts to each round, so there is no clip norm to tune.

    Args:
        byzantine: f, the maximum number of Byzantine clients per round: a count >= 1, or a fraction below 0.5
            (rounded up).

    Raises:
        ConfigError: ``byzantine`` is out of range.

    >>> import hansa as hs
    >>> pipeline = hs.arc(2) | hs.nnm(2) | hs.trimmed_mean(2)
    """
    return ARC(byzantine)
