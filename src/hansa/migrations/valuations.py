"""Lets ``hansa payouts`` verify the Shapley values that a hub of 0.6.0 logged. The log is signed, so it cannot be converted.

In a valuation without coalitions of one party, that release took some parties for free riders, which it called null players.
It logged exactly 0 for each, and divided the value that the coalitions' scores gave it equally among the others.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from math import fsum

from hansa.core.protocol.coalitions import Training


def find_null_players(trainings: Collection[Training], logged_values: Mapping[str, float | None]) -> list[str]:
    """Return the null players of a logged valuation."""
    if any(len(training.members) == 1 for training in trainings):
        return []
    return sorted(party for party, value in logged_values.items() if value == 0)


def redistribute(values: Mapping[str, float], null_players: Collection[str]) -> dict[str, float]:
    """Return the values after those of the null players have been divided equally among the others.

    >>> redistribute({"a": 0.5, "b": 0.25, "c": 0.25}, ["c"])
    {'a': 0.625, 'b': 0.375, 'c': 0.0}
    """
    earners = [player for player in values if player not in null_players]
    forfeited = fsum(value for player, value in values.items() if player in null_players)
    return dict.fromkeys(values, 0.0) | {player: values[player] + forfeited / len(earners) for player in earners}
