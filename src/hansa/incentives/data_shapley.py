"""TMC-Shapley: truncated Monte Carlo estimation of Shapley values.

A player's value is its mean marginal contribution v(S + {i}) - v(S) over random permutations, where S is the set of
its predecessors. A permutation is truncated once v(S) is close to the grand coalition's utility. Unlike in the paper,
the number of permutations is fixed, with no convergence test.

Reference: Ghorbani and Zou, "Data Shapley: Equitable Valuation of Data for Machine Learning", ICML 2019.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cache

import numpy as np

from hansa.core.rng import Key
from hansa.incentives.exact_shapley import Estimate, Floats, Utility


def tmc_shapley(players: int, utility: Utility, rng: Key, *, orders: int = 100, truncation: float = 0.01) -> Estimate:
    """Estimate each player's Shapley value by truncated Monte Carlo sampling of permutations.

    *Guarantees*: with ``truncation=0`` the estimate is unbiased, and the values sum to v(all) - v(empty).

    >>> tmc_shapley(3, lambda coalition: 2.0 * len(coalition), Key.root(0), truncation=0.0).values.tolist()
    [2.0, 2.0, 2.0]

    Args:
        players: the number of players.
        utility: the characteristic function v, evaluated at most once per coalition.
        rng: samples the permutations.
        orders: the number of permutations.
        truncation: stop a permutation once its prefix is within this fraction of the total gain from v(all).
    """
    utility = cache(utility)
    permutations = (rng.permutation(players, i).tolist() for i in range(orders))
    return average_marginals([compute_marginals(order, utility, truncation) for order in permutations])


def compute_marginals(order: Sequence[int], utility: Utility, truncation: float) -> Floats:
    """Return each player's marginal contribution in the permutation ``order``, shape (players,); 0 once truncated."""
    total = utility(frozenset(order))
    before = utility(frozenset())
    tolerance = truncation * abs(total - before)
    contributions = np.zeros(len(order))
    for position, player in enumerate(order):
        if truncation and abs(total - before) <= tolerance:
            break
        after = utility(frozenset(order[: position + 1]))
        contributions[player] = after - before
        before = after

    return contributions


def average_marginals(samples: Iterable[Floats]) -> Estimate:
    """Return the mean of the marginal contributions over permutations, and its standard error (NaN for a single one)."""
    rows = np.array(list(samples))
    std = rows.std(axis=0, ddof=1) if len(rows) > 1 else np.full(rows.shape[1], np.nan)
    return Estimate(rows.mean(axis=0), std / np.sqrt(len(rows)))
