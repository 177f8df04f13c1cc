"""Krum and Multi-Krum: select updates by their distances to their nearest neighbours.

With N_i the n - f - 2 nearest neighbours of update x_i, its score is

    s_i = sum_{j in N_i} |x_i - x_j|^2

Krum returns the update with the lowest score. Multi-Krum averages the m = n - f lowest-scoring updates. Both require
n >= 2 f + 3. Unlike in the paper, N_i always has at least two members.

Source: Blanchard, El Mhamdi, Guerraoui and Stainer, "Machine Learning with Adversaries: Byzantine Tolerant Gradient
Descent", NIPS 2017.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import ClassVar, final

import numpy as np

from hansa.aggregation.robust.byzantine_count import Byzantine
from hansa.aggregation.robust.compressed_updates import warn_of_single_update
from hansa.aggregation.robust.round_context import RuleContext
from hansa.aggregation.robust.rule import PLAINTEXT_NOTE, Combined, Tolerant, U
from hansa.aggregation.robust.vectors import Floats, Vectors
from hansa.core.capabilities import StageFacts
from hansa.core.protocol import Aggregation
from hansa.core.update import Mean, Update


def krum_scores(squared_distances: Floats, byzantine: int) -> Floats:
    """Return each vector's sum of squared distances to its ``max(2, n - byzantine - 2)`` nearest neighbours.

    With a single neighbour, two mutual nearest neighbours would always tie.

    >>> krum_scores(np.array([[0.0, 1.0, 9.0], [1.0, 0.0, 4.0], [9.0, 4.0, 0.0]]), 0).tolist()
    [10.0, 5.0, 13.0]
    """
    n_neighbours = max(2, len(squared_distances) - byzantine - 2)
    return np.sort(squared_distances, axis=1)[:, 1 : n_neighbours + 1].sum(axis=1)  # column 0 is the distance to itself


def average_lowest_scoring(vectors: Vectors, byzantine: int, m: int) -> Combined:
    """Return the mean of the ``m`` vectors with the lowest Krum scores. Ties go to the lower index."""
    order = np.argsort(krum_scores(vectors.squared_distances, byzantine), kind="stable")
    weights = np.zeros(vectors.count)
    weights[order[:m]] = 1 / m
    return Combined(vectors.weighted_sum(weights), weights)


@final
@dataclass(frozen=True)
class Krum(Tolerant[U]):
    """Krum: the update closest to its nearest neighbours. See :func:`krum`."""

    called: ClassVar[str] = "krum"
    excludes_by_distance: ClassVar[bool] = True
    effect: ClassVar[str] = "selects the update with the lowest Krum score (byzantine = {byzantine})" + PLAINTEXT_NOTE

    warn_after = warn_of_single_update

    def count_min_updates(self, n_byzantine: int) -> int:
        """Return the minimum number of updates that the rule needs."""
        return 2 * n_byzantine + 3

    def combine(self, vectors: Vectors, context: RuleContext) -> Combined:
        return average_lowest_scoring(vectors, context.n_byzantine, 1)

    def facts(self) -> StageFacts:
        return replace(super().facts(), warn_after=self.warn_after)


def krum(byzantine: Byzantine) -> Aggregation[U, Mean[Update]]:
    """Aggregate with Krum: select the update with the smallest sum of squared distances to its nearest neighbours.

    *Guarantees*: the result is always one contributor's update. With at most ``byzantine`` Byzantine contributors, at
    least one of the neighbours in its score is honest. A round with fewer than ``2 * byzantine + 3`` updates is
    rejected.

    On non-IID data a single update represents the cohort poorly; prefer :func:`multi_krum`.

    Args:
        byzantine: f, the maximum number of Byzantine clients per round: a count >= 1, or a fraction below 0.5
            (rounded up).

    Raises:
        ConfigError: ``byzantine`` is out of range.

    >>> import hansa as hs
    >>> pipeline = hs.krum(2)
    """
    return Krum(byzantine)


@final
@dataclass(frozen=True)
class MultiKrum(Tolerant[U]):
    """Multi-Krum: the mean of the updates with the lowest Krum scores. See :func:`multi_krum`."""

    called: ClassVar[str] = "multi_krum"
    excludes_by_distance: ClassVar[bool] = True
    effect: ClassVar[str] = (
        "averages the n - f updates with the lowest Krum scores (byzantine = {byzantine})" + PLAINTEXT_NOTE
    )

    def count_min_updates(self, n_byzantine: int) -> int:
        """Return the minimum number of updates that the rule needs."""
        return 2 * n_byzantine + 3

    def combine(self, vectors: Vectors, context: RuleContext) -> Combined:
        return average_lowest_scoring(vectors, context.n_byzantine, vectors.count - context.n_byzantine)


def multi_krum(byzantine: Byzantine) -> Aggregation[U, Mean[Update]]:
    """Aggregate with Multi-Krum: drop the ``byzantine`` updates with the highest Krum scores and average the rest.

    *Guarantees*: a round with fewer than ``2 * byzantine + 3`` updates is rejected.

    Args:
        byzantine: f, the maximum number of Byzantine clients per round: a count >= 1, or a fraction below 0.5
            (rounded up).

    Raises:
        ConfigError: ``byzantine`` is out of range.

    >>> import hansa as hs
    >>> pipeline = hs.clip(10.0) | hs.multi_krum(0.2)
    """
    return MultiKrum(byzantine)
