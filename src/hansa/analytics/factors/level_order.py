"""The order of discovered levels. Only the sites know whether their files or the codebook declare one.

Sites may declare different parts of an order, as when a file has no label for a grade that never occurs in it. Positions could
then not be added up, so each site votes on every pair of levels that it declares.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hansa.analytics.factors.labels import sort_levels
from hansa.core.tensor import Array


def vote_on_order(declared: Sequence[int], size: int) -> Array:
    """Return a matrix whose entry (i, j) is 1 if level i is declared no later than level j.

    Args:
        declared: the indices of the levels that a site declares, lowest first.
        size: the number of levels.
    """
    votes = np.zeros((size, size))
    indices = np.array(declared, np.intp)
    votes[np.ix_(indices, indices)] = np.triu(np.ones((len(indices), len(indices))))
    return votes


def order_levels(labels: Sequence[str], votes: Array) -> tuple[list[str], bool]:
    """Return the levels in their declared order, and whether the sites contradict each other, so that the majority decided.

    Levels that no site declares come last. They are sorted, and so are those whose order no site's declaration settles.

    >>> votes = vote_on_order([1, 0], 4) + vote_on_order([1, 2, 0], 4)
    >>> order_levels(["high", "low", "medium", "unknown"], votes)
    (['low', 'medium', 'high', 'unknown'], False)
    """
    votes = np.rint(votes)
    index_of = {label: index for index, label in enumerate(labels)}
    sorted_indices = [index_of[label] for label in sort_levels(labels)]
    remaining = [index for index in sorted_indices if votes[index, index]]
    undeclared = [index for index in sorted_indices if not votes[index, index]]

    # A topological sort, which takes the level with the fewest predecessors so that it also ends on a cycle.
    precedes = votes > votes.T
    ordered = []
    while remaining:
        predecessors = precedes[np.ix_(remaining, remaining)].sum(axis=0)
        ordered.append(remaining.pop(int(predecessors.argmin())))

    has_contradiction = bool(np.tril(votes[np.ix_(ordered, ordered)], -1).any())
    return [labels[index] for index in [*ordered, *undeclared]], has_contradiction
