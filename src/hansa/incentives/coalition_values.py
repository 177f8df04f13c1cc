"""Shapley values from the scores of coalitions that were trained, which any member can recompute from a run's record.

The value of player i among n is the mean, over the coalition sizes s, of its mean marginal contribution at that size:

    phi_i = (1 / n) * sum over s of mean of (v(S) - v(S - {i})) over the coalitions S of size s that contain i

With all coalitions this is the exact Shapley value (Shapley 1953) of the game in which v(S) is the score of a model that
S trained, as in Ghorbani and Zou, "Data Shapley", ICML 2019. With sampled ones it is an unbiased estimate.

If no coalition below m members may train, each of those counts as the empty one. The result is the *truncated Shapley
value*: the Shapley value of that other game. It divides the gain of the smallest coalitions equally among their members,
so it pays a free rider too.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from math import sqrt
from statistics import fmean, stdev

from hansa.core.protocol.coalitions import Training
from hansa.core.update import Credit


def compute_values(scores: Mapping[Training, float]) -> dict[str, Credit]:
    """Return each player's mean value over the seeds, with its standard error, which is 0 for a single seed.

    Each seed also samples its own coalitions, so the error covers both. It does not cover the choice of the test rows.

    >>> gloves = {(): 0.0, ("left",): 0.0, ("right",): 0.0, ("left", "right"): 1.0}
    >>> compute_values({Training(0, members): score for members, score in gloves.items()})["left"]
    Credit(value=0.5, error=0.0)

    Args:
        scores: the score of each training of a :class:`~hansa.core.protocol.coalitions.Coalitions`; larger is better.
    """
    games: dict[int, dict[frozenset[str], float]] = defaultdict(dict)
    for training, score in scores.items():
        games[training.seed][frozenset(training.members)] = score
    by_seed = [_solve_game(games[seed]) for seed in sorted(games)]

    credits = {}
    for player in sorted(by_seed[0]):
        values = [solution[player] for solution in by_seed]
        error = stdev(values) / sqrt(len(values)) if len(values) > 1 else 0.0
        credits[player] = Credit(fmean(values), error)
    return credits


def compute_leave_one_out(scores: Mapping[Training, float]) -> dict[str, float]:
    """Return v(N) - v(N - {i}) for each player i for whom both were trained, as the mean over the seeds.

    >>> compute_leave_one_out({Training(0, ("a", "b", "c")): 0.75, Training(0, ("a", "b")): 0.5})
    {'c': 0.25}
    """
    by_coalition = {(training.seed, frozenset(training.members)): score for training, score in scores.items()}
    everyone = frozenset(member for training in scores for member in training.members)

    differences: dict[str, list[float]] = defaultdict(list)
    for (seed, coalition), score in by_coalition.items():
        absent = everyone - coalition
        if len(absent) == 1 and (seed, everyone) in by_coalition:
            differences[min(absent)].append(by_coalition[seed, everyone] - score)
    return {player: fmean(differences[player]) for player in sorted(differences)}


def _solve_game(utilities: Mapping[frozenset[str], float]) -> dict[str, float]:
    """Return each player's value under one seed."""
    min_size = min(len(coalition) for coalition in utilities if coalition)
    players = max(utilities, key=len)

    marginals: dict[tuple[str, int], list[float]] = defaultdict(list)
    for coalition, utility in utilities.items():
        for player in coalition:
            predecessors = frozenset() if len(coalition) == min_size else coalition - {player}
            if predecessors in utilities:
                marginals[player, len(coalition)].append(utility - utilities[predecessors])

    sizes = range(min_size, len(players) + 1)
    return {player: sum(fmean(marginals[player, size]) for size in sizes) / len(players) for player in players}
