"""GTG-Shapley: guided truncation gradient Shapley, an estimate of a round's Shapley values from few evaluations.

Coalition models are reconstructed from the round's updates, without retraining. Between-round truncation skips a round
with little total gain, within-round truncation cuts a permutation short, and guided sampling lets every player lead
equally many permutations. Unlike in the paper, the number of permutations is fixed, with no convergence test.

Reference: Liu, Chen, Zhao, Yu, Liu, Bao, Jiang, Nie, Xu and Yang, "GTG-Shapley: Efficient and Accurate Participant
Contribution Evaluation in Federated Learning", ACM Transactions on Intelligent Systems and Technology 13, 2022.
"""

from __future__ import annotations

from functools import cache

import numpy as np

from hansa.core.rng import Key
from hansa.incentives.data_shapley import average_marginals, compute_marginals
from hansa.incentives.exact_shapley import Estimate, Utility


def gtg_shapley(
    players: int, utility: Utility, rng: Key, *, passes: int = 3, between: float = 0.0, within: float = 0.05
) -> Estimate:
    """Estimate each player's Shapley value by guided sampling and truncation.

    The first positions of a permutation matter most, so each player leads equally many and the rest follow at random.

    >>> gtg_shapley(3, lambda coalition: 2.0 * len(coalition), Key.root(0), within=0.0).values.tolist()
    [2.0, 2.0, 2.0]

    Args:
        players: the number of players.
        utility: the characteristic function v, evaluated at most once per coalition.
        rng: samples the permutations.
        passes: the number of permutations that each player leads.
        between: between-round truncation: all values are 0 if ``|v(all) - v(empty)|`` is at most this.
        within: within-round truncation: stop a permutation once its prefix is within this fraction of the total gain
            from v(all).
    """
    utility = cache(utility)
    total_gain = utility(frozenset(range(players))) - utility(frozenset())
    if abs(total_gain) <= between:
        return Estimate(np.zeros(players), np.zeros(players))

    permutations = []
    for i in range(passes):
        for leader in range(players):
            rest = rng.child("led by", leader).permutation(players, i).tolist()
            permutations.append([leader, *(player for player in rest if player != leader)])

    return average_marginals(compute_marginals(order, utility, within) for order in permutations)
