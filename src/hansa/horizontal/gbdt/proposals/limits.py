"""The limits that proposed trees put on a learner's settings, and the notes that report them before round 1."""

from __future__ import annotations

from typing import Final

from hansa.horizontal.gbdt.proposals import MIN_PEOPLE
from hansa.learners.boosting.boosted_trees import BoostedTrees

CORRECTIONS_PER_ROUND: Final = 3
"""The number of trees that the server adds to the proposed ones, each of which corrects one column."""
_MIN_PROPOSED_TREES: Final = 3
_MAX_PROPOSED_TREES: Final = 10
_MAX_TOTAL_RATE: Final = 2.0
"""A bound on the sum of a round's learning rates. Trees that all took the same step would diverge beyond it."""


def count_proposed_trees(n_sites: int) -> int:
    """Return the number of trees that this many sites propose in a round: one each, within limits."""
    return min(max(n_sites, _MIN_PROPOSED_TREES), _MAX_PROPOSED_TREES)


def limit_learning_rate(learning_rate: float, n_proposed_trees: int) -> float:
    """Return the learning rate of a round in which the sites have proposed this many trees for each output."""
    return min(learning_rate, _MAX_TOTAL_RATE / (n_proposed_trees + CORRECTIONS_PER_ROUND))


def describe_limits(learner: BoostedTrees, n_sites: int) -> dict[str, str]:
    """Return a note for each setting of the learner that a run with this many sites limits, by the setting's name.

    >>> describe_limits(BoostedTrees(learning_rate=0.5), n_sites=10)
    {'learning_rate': 'each of the 13 trees of a round uses 0.154, because their steps add up'}
    """
    notes = {}

    n_proposed_trees = count_proposed_trees(n_sites)
    rate = limit_learning_rate(learner.learning_rate, n_proposed_trees)
    if rate < learner.learning_rate:
        n_trees = n_proposed_trees + CORRECTIONS_PER_ROUND

        # From four sites on, even the default rate exceeds the limit, so the note gives only the rate that is used.
        notes["learning_rate"] = f"each of the {n_trees} trees of a round uses {rate:.3g}, because their steps add up"

    if learner.min_samples_leaf < MIN_PEOPLE:
        notes["min_samples_leaf"] = (
            f"{learner.min_samples_leaf} is raised to {MIN_PEOPLE}, because each leaf must cover that many people"
        )
    return notes
