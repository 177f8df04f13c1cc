"""Minimum-diameter averaging (MDA): the mean of the n - f updates with the smallest diameter.

    S = argmin_{|S| = n - f} max_{i, j in S} |x_i - x_j|

The search enumerates all C(n, f) subsets.

Source: El Mhamdi, Guerraoui, Guirguis, Hoang and Rouault, "Genuinely Distributed Byzantine Machine Learning",
PODC 2020.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import combinations, islice
from math import comb
from typing import ClassVar, Final, final

import numpy as np

from hansa.aggregation.robust.byzantine_count import Byzantine
from hansa.aggregation.robust.round_context import RuleContext
from hansa.aggregation.robust.rule import PLAINTEXT_NOTE, Combined, Tolerant, U
from hansa.aggregation.robust.vectors import Floats, Vectors
from hansa.core.protocol import Aggregation
from hansa.core.update import Mean, Update
from hansa.errors import ConfigError

_MAX_SUBSETS: Final = 100_000
"""The limit on the number of subsets searched. For scale, C(20, 10) = 184,756."""
_BATCH_SIZE: Final = 1000
"""Subsets evaluated per vectorized batch."""


def find_min_diameter_subset(squared_distances: Floats, n_excluded: int) -> list[int]:
    """Return the minimum-diameter subset of ``n - n_excluded`` vectors. Ties go to the lowest sum of squared distances.

    >>> find_min_diameter_subset(np.array([[0.0, 1.0, 9.0], [1.0, 0.0, 4.0], [9.0, 4.0, 0.0]]), 1)
    [0, 1]
    """
    subsets = combinations(range(len(squared_distances)), len(squared_distances) - n_excluded)
    # The diameter, the sum and the members of the best subset so far; tuples compare in that order.
    best: tuple[float, float, list[int]] = (np.inf, np.inf, [])
    while batch := list(islice(subsets, _BATCH_SIZE)):
        members = np.array(batch)
        within = squared_distances[members[:, :, None], members[:, None, :]].reshape(len(batch), -1)
        diameters = within.max(axis=1)
        sums = within.sum(axis=1)

        index = int(np.lexsort((sums, diameters))[0])
        best_in_batch = (float(diameters[index]), float(sums[index]), members[index].tolist())
        best = min(best, best_in_batch)

    _, _, subset = best
    return subset


@final
@dataclass(frozen=True)
class MDA(Tolerant[U]):
    """Minimum-diameter averaging. See :func:`mda`."""

    called: ClassVar[str] = "mda"
    excludes_by_distance: ClassVar[bool] = True
    effect: ClassVar[str] = (
        "averages the subset of n - f updates with the smallest diameter (byzantine = {byzantine})" + PLAINTEXT_NOTE
    )

    def combine(self, vectors: Vectors, context: RuleContext) -> Combined:
        n_subsets = comb(vectors.count, context.n_byzantine)
        if n_subsets > _MAX_SUBSETS:
            raise ConfigError(
                f"mda: too many subsets to search ({n_subsets:,}, limit {_MAX_SUBSETS:,}); use multi_krum,"
                " or apply 'bucketing' first"
            )

        subset = find_min_diameter_subset(vectors.squared_distances, context.n_byzantine)
        weights = np.zeros(vectors.count)
        weights[subset] = 1 / len(subset)
        return Combined(vectors.weighted_sum(weights), weights)


def mda(byzantine: Byzantine) -> Aggregation[U, Mean[Update]]:
    """Aggregate by minimum-diameter averaging (MDA) over subsets of ``n - byzantine`` updates.

    *Guarantees*: no subset of that size has a smaller diameter. A round is rejected if it has fewer than
    ``2 * byzantine + 1`` updates or, because the search is exhaustive, more than 100,000 subsets.

    Args:
        byzantine: f, the maximum number of Byzantine clients per round: a count >= 1, or a fraction below 0.5
            (rounded up).

    Raises:
        ConfigError: ``byzantine`` is out of range.

    >>> import hansa as hs
    >>> pipeline = hs.mda(2)
    """
    return MDA(byzantine)
