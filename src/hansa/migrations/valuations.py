"""The values by retraining that a hub of 0.6.0 logged, which cannot be converted because the log is signed.

If no site trained alone, that release gave exactly 0 to a site that it took for a free rider, and divided that site's value
equally among the others.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from math import fsum

from hansa.core.protocol.coalitions import Training


def find_null_players(trainings: Collection[Training], logged_values: Mapping[str, float | None]) -> list[str]:
    """Return the parties that a logged valuation took for free riders."""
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
