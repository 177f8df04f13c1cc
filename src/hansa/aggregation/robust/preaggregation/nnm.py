"""Nearest-neighbour mixing (NNM): replace each update by the mean of its n - f nearest neighbours.

    y_i = sum_{j in N_i} x_j / (n - f)

N_i holds the n - f updates closest to x_i in L2 distance, including x_i itself.

Source: Allouah, Farhadkhani, Guerraoui, Gupta, Pinot and Stephan, "Fixing by Mixing: A Recipe for Optimal Byzantine ML
under Heterogeneity", AISTATS 2023.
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
class NNM(Mixing[M]):
    """Nearest-neighbour mixing. See :func:`nnm`."""

    byzantine: Byzantine

    effect: ClassVar[str] = "replaces each update by the mean of its n - f nearest neighbours (byzantine = {byzantine})"

    def __post_init__(self) -> None:
        coerce_fields(self)
        check_byzantine("nnm", self.byzantine)

    def coefficients(self, vectors: Vectors, key: Key) -> Floats:
        n_neighbours = max(1, vectors.count - resolve_byzantine(self.byzantine, vectors.origin.count))
        coefficients = np.zeros((vectors.count, vectors.count))
        nearest = np.argsort(vectors.squared_distances, axis=1, kind="stable")[:, :n_neighbours]
        np.put_along_axis(coefficients, nearest, 1 / n_neighbours, axis=1)
        return coefficients


def nnm(byzantine: Byzantine) -> ClientStage[M, Mixed]:
    """Apply nearest-neighbour mixing (NNM) before a robust rule.

    On non-IID data honest updates are far apart, and a rule alone discards some of them. Mixing reduces their variance,
    so the rule represents all of them. The paper proves order-optimal error for the standard rules when they follow
    NNM.

    Args:
        byzantine: f, the maximum number of Byzantine clients per round: a count >= 1, or a fraction below 0.5
            (rounded up). Each mean covers n - f updates.

    Raises:
        ConfigError: ``byzantine`` is out of range.

    >>> import hansa as hs
    >>> pipeline = hs.nnm(2) | hs.trimmed_mean(2)
    """
    return NNM(byzantine)
