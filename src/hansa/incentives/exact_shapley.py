"""The exact Shapley value and leave-one-out value of a cooperative game.

The players are a round's n parties, and a coalition's utility v(S) is that of the model built from its updates:

    phi_i = sum over S not containing i of (v(S + {i}) - v(S)) / (n * C(n - 1, |S|))

Reference: Shapley, "A Value for n-Person Games", Contributions to the Theory of Games II, 1953.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import comb
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from hansa.aggregation.attribution import MOST_PLAYERS
from hansa.errors import ConfigError

Floats: TypeAlias = npt.NDArray[np.float64]
Utility: TypeAlias = Callable[[frozenset[int]], float]
"""A game's characteristic function: the utility of a set of player indices, from 0. Larger is better."""


@dataclass(frozen=True)
class Estimate:
    """Monte Carlo estimates of Shapley values.

    Args:
        values: each player's value, shape (players,).
        errors: their standard errors, shape (players,).
    """

    values: Floats
    errors: Floats


def shapley(players: int, utility: Utility) -> Floats:
    """Return each player's exact Shapley value, shape (players,).

    This is the player's marginal contribution to its predecessors, averaged over all permutations.

    *Guarantees*, up to rounding:

    - Efficiency: the values sum to v(all) - v(empty).
    - Symmetry: players with equal marginal contributions to every coalition get equal values.
    - Null player: a player that adds nothing to any coalition gets 0.
    - Additivity: the values of a sum of two games are the sums of their values.

    It is not replication-robust: a player can gain by splitting into two.

    >>> def pairs(gloves):  # players 0 and 1 have a left glove each, player 2 has a right one
    ...     return min(len(gloves & {0, 1}), len(gloves & {2}))
    >>> shapley(3, pairs).round(3).tolist()
    [0.167, 0.167, 0.667]

    Args:
        players: the number of players, at most :data:`MOST_PLAYERS`.
        utility: evaluated once for each of the ``2**players`` coalitions.

    Raises:
        ConfigError: there are too many players.
    """
    return shapley_from_table(np.array([utility(coalition) for coalition in list_coalitions(players)]))


def list_coalitions(players: int) -> Sequence[frozenset[int]]:
    """Return all coalitions, ordered so that a coalition's index is the bitmask of its players.

    >>> [sorted(coalition) for coalition in list_coalitions(2)]
    [[], [0], [1], [0, 1]]

    Raises:
        ConfigError: there are too many players.
    """
    return [frozenset(np.flatnonzero(row).tolist()) for row in build_membership_matrix(players)]


def build_membership_matrix(players: int) -> npt.NDArray[np.bool_]:
    """Return the membership matrix, shape (2**players, players), in the order of :func:`list_coalitions`.

    Raises:
        ConfigError: there are too many players.
    """
    if players > MOST_PLAYERS:
        raise ConfigError(
            f"an exact Shapley value of {players} players takes 2**{players} coalitions; use gtg_shapley above {MOST_PLAYERS} players"
        )

    bitmasks = np.arange(2**players)[:, None]
    return ((bitmasks >> np.arange(players)) & 1).astype(bool)


def shapley_from_table(utilities: Floats) -> Floats:
    """Return the exact Shapley values from the utilities of all coalitions, indexed by bitmask."""
    players = len(utilities).bit_length() - 1
    bitmasks = np.arange(len(utilities))
    sizes = np.bitwise_count(bitmasks)

    # The fraction of permutations in which exactly one given coalition precedes a player, by the coalition's size.
    weight_by_size = 1 / (players * np.array([comb(players - 1, size) for size in range(players)]))

    values = np.zeros(players)
    for player in range(players):
        player_bit = 1 << player
        without_player = bitmasks[(bitmasks & player_bit) == 0]
        marginals = utilities[without_player | player_bit] - utilities[without_player]
        values[player] = weight_by_size[sizes[without_player]] @ marginals

    return values


def leave_one_out(players: int, utility: Utility) -> Floats:
    """Return each player's leave-one-out value v(all) - v(all - {i}), shape (players,), in ``players + 1`` evaluations.

    A duplicate adds nothing, so two identical players may both get 0, and the values do not satisfy efficiency.

    >>> leave_one_out(3, lambda coalition: len(coalition) ** 2).tolist()
    [5.0, 5.0, 5.0]
    """
    everyone = frozenset(range(players))
    total = utility(everyone)
    return np.array([float(total - utility(everyone - {player})) for player in range(players)])
