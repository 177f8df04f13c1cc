"""Free-rider detection: flag parties that take the global model without contributing an update of their own.

An honest party may have few examples and a low credit, but it does not send a near-zero update or a copy of another's.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from hansa.aggregation.robust import Vectors

MIN_RELATIVE_NORM: Final = 0.01
"""An update is flagged if its norm is below this fraction of the median norm."""
MIN_RELATIVE_DISTANCE: Final = 0.01
"""Two updates count as duplicates if their distance is below this fraction of their norm."""


def free_riders(parties: Sequence[str], vectors: Vectors) -> dict[str, str]:
    """Return the evidence against each suspected free rider. Other parties are omitted.

    Two identical updates do not show which is the copy, so both parties are flagged.

    >>> updates = Vectors([np.array([3.0, 4.0]), np.array([3.0, 4.0]), np.array([0.0, 0.0]), np.array([5.0, 0.0])])
    >>> free_riders(["a", "b", "c", "d"], updates)
    {'a': 'its update duplicates b', 'b': 'its update duplicates a', 'c': 'its update has 0.0% of the median norm'}

    Args:
        parties: the parties' names.
        vectors: their updates.
    """
    norms = vectors.norms
    distances = np.sqrt(vectors.squared_distances)
    np.fill_diagonal(distances, np.inf)

    median_norm = float(np.median(norms))
    evidence = {}
    for i, party in enumerate(parties):
        nearest = int(distances[i].argmin())
        if norms[i] < MIN_RELATIVE_NORM * median_norm:
            evidence[party] = f"its update has {norms[i] / median_norm:.1%} of the median norm"
        elif distances[i, nearest] < MIN_RELATIVE_DISTANCE * norms[i]:
            evidence[party] = f"its update duplicates {parties[nearest]}"

    return evidence
