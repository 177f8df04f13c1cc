"""Divide and conquer (DnC): spectral outlier removal on a random subset of the coordinates.

In each of ``repeats`` iterations, sample ``sample`` coordinates, and score each subsampled update by

    s_i = <x_i - mu, v>^2

where mu is the mean and v the top right singular vector of the centered updates. The aggregate is the mean of the
updates that are never among the f highest scores. The paper's filtering fraction c is fixed at 1.

Source: Shejwalkar and Houmansadr, "Manipulating the Byzantine: Optimizing Model Poisoning Attacks and Defenses for
Federated Learning", NDSS 2021.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, final

import numpy as np

from hansa.aggregation.robust.byzantine_count import Byzantine
from hansa.aggregation.robust.round_context import RuleContext
from hansa.aggregation.robust.rule import PLAINTEXT_NOTE, Combined, Tolerant, U
from hansa.aggregation.robust.vectors import Floats, Vectors
from hansa.config import validation
from hansa.core.protocol import Aggregation
from hansa.core.tensor import Array
from hansa.core.update import Mean, Update


def outlier_scores(rows: Array) -> Floats:
    """Return the squared projection of each centered row onto the top right singular vector.

    >>> outlier_scores(np.array([[0.0, 0.0], [0.0, 1.0], [0.0, 8.0]])).round(6).tolist()
    [9.0, 4.0, 25.0]
    """
    centered = rows.astype(np.float64)
    centered -= centered.mean(axis=0)
    # The projections are s_1 u_1, where (s_1^2, u_1) is the top eigenpair of the Gram matrix.
    eigenvalues, eigenvectors = np.linalg.eigh(centered @ centered.T)
    return np.maximum(eigenvalues[-1], 0) * eigenvectors[:, -1] ** 2


@final
@dataclass(frozen=True)
class DnC(Tolerant[U]):
    """Divide and conquer: spectral outlier removal. See :func:`dnc`."""

    sample: int = 10_000
    repeats: int = 1

    called: ClassVar[str] = "dnc"
    excludes_by_distance: ClassVar[bool] = True
    effect: ClassVar[str] = (
        "drops the f largest outliers along the top singular vector in each iteration and averages the rest (byzantine = {byzantine})"
        + PLAINTEXT_NOTE
    )

    def __post_init__(self) -> None:
        Tolerant.__post_init__(self)
        validation.count("dnc: sample", self.sample)
        validation.count("dnc: repeats", self.repeats)

    def count_min_updates(self, n_byzantine: int) -> int:
        """Return the minimum number of updates that the rule needs."""
        return max(2, self.repeats) * n_byzantine + 1

    def combine(self, vectors: Vectors, context: RuleContext) -> Combined:
        good = np.ones(vectors.count, bool)
        for repeat in range(self.repeats):
            rng = context.key.child("dnc", repeat).generator()
            coordinates = rng.choice(vectors.trained, min(self.sample, vectors.trained), replace=False, shuffle=False)
            scores = outlier_scores(vectors.coordinates(np.sort(coordinates)))
            ranking = np.argsort(scores, kind="stable")
            outliers = ranking[vectors.count - context.n_byzantine :]
            good[outliers] = False

        weights = good / np.count_nonzero(good)
        return Combined(vectors.weighted_sum(weights), weights)


def dnc(byzantine: Byzantine, *, sample: int = 10_000, repeats: int = 1) -> Aggregation[U, Mean[Update]]:
    """Aggregate with DnC: drop the outliers along the top principal component and average the rest.

    Updates poisoned towards a common goal deviate in a common direction, even if their norms and distances look benign.
    Large updates in different directions may pass, because one direction exposes only some of them, so clip first.

    Args:
        byzantine: f, the maximum number of Byzantine clients per round: a count >= 1, or a fraction below 0.5
            (rounded up). Each iteration drops f updates.
        sample: the number of coordinates sampled per iteration. Only the aggregator knows which.
        repeats: the number of iterations.

    Raises:
        ConfigError: a setting is out of range.

    >>> import hansa as hs
    >>> pipeline = hs.clip(10.0) | hs.dnc(2)
    """
    return DnC(byzantine, sample, repeats)
