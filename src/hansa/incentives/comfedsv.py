"""ComFedSV: the completed federated Shapley value, for runs with partial participation.

Summing per-round Shapley values gives a party nothing for the rounds in which it was not sampled, so two parties with
identical data get different values. The utility matrix U[round, coalition] is approximately low-rank, so ComFedSV
imputes its unobserved entries by matrix completion, here with alternating least squares (ALS), and returns the Shapley
value of the game sum_t U[t, S]. Unlike in the paper, observed entries are kept as they are.

Reference: Fan, Fang, Zhou, Pei, Friedlander, Liu and Zhang, "Improving Fairness for Data Valuation in Horizontal
Federated Learning", arXiv 2109.09046, 2021.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

import numpy as np
import numpy.typing as npt

from hansa.aggregation.attribution import Valuation
from hansa.core.tensor import Tensor
from hansa.errors import ConfigError
from hansa.incentives.exact_shapley import Floats, Utility, list_coalitions, shapley_from_table

_RIDGE = 1e-9
"""Ridge penalty on the factors, relative to the largest squared utility. It affects only underdetermined entries."""


def update_valuation(before: Valuation | None, present: Sequence[str], utility: Utility) -> Valuation:
    """Append a round's utilities and recompute the values.

    Args:
        before: the valuation after the previous round; None in the first.
        present: the round's participants.
        utility: the round's utility, for coalitions of indices into ``present``.
    """
    players = list(present) if before is None else before.parties
    position_by_player = {player: present.index(name) for player, name in enumerate(players) if name in present}

    # Only the coalitions whose members all took part in this round can be measured.
    row = np.full((1, 2 ** len(players)), np.nan)
    for column, coalition in enumerate(list_coalitions(len(players))):
        if coalition <= position_by_player.keys():
            row[0, column] = utility(frozenset(position_by_player[player] for player in coalition))

    table = row if before is None else np.concatenate([before.utilities.array, row])
    return Valuation(players, Tensor(table), _compute_values(table, rank=1, passes=50).tolist())


def completed_shapley(
    players: int, rounds: Sequence[tuple[Collection[int], Utility]], *, rank: int = 1, passes: int = 50
) -> Floats:
    """Return each player's ComFedSV over all rounds, shape (players,).

    *Guarantees*, up to rounding:

    - With full participation, it is the sum of the rounds' exact Shapley values.
    - If the rounds' utilities are multiples of one game, symmetric players get equal values and a null player gets 0,
      whichever rounds they take part in. A round counts in full if some coalition of its participants has a different
      utility from the empty one, and not at all otherwise.

    >>> def game(coalition):
    ...     return float(len(coalition))
    >>> completed_shapley(3, [({0, 1, 2}, game), ({0}, game), ({0, 1}, game)]).round(6).tolist()
    [3.0, 3.0, 3.0]

    Args:
        players: the number of players, at most :data:`~hansa.incentives.MOST_PLAYERS`.
        rounds: each round's participants, and the utility of their coalitions.
        rank: the rank of the completed matrix. Heterogeneous rounds need more than 1.
        passes: the number of ALS iterations.

    Raises:
        ConfigError: no round has all players, so some coalition is never observed; or there are too many players.
    """
    coalitions = list_coalitions(players)
    if not any(set(present) >= set(range(players)) for present, _ in rounds):
        raise ConfigError("completed_shapley needs one round in which all players take part, such as the first")

    table = []
    for present, utility in rounds:
        participants = set(present)
        table.append([utility(coalition) if coalition <= participants else np.nan for coalition in coalitions])
    return _compute_values(np.array(table), rank, passes)


def _compute_values(table: Floats, rank: int, passes: int) -> Floats:
    """Complete the utility matrix (NaN where unobserved), and return the Shapley values of its column sums."""
    observed = np.isfinite(table)
    gains = np.where(observed, table - table[:, :1], 0.0)  # column 0 is the empty coalition
    completed = np.where(observed, gains, _complete_matrix(gains, observed, rank, passes))
    return shapley_from_table(completed.sum(axis=0))


def _complete_matrix(table: Floats, observed: npt.NDArray[np.bool_], rank: int, passes: int) -> Floats:
    """Fit a matrix of the given rank to the observed entries by ALS."""
    scale = float(np.abs(table).max()) or 1.0
    values = table / scale
    mask = observed.astype(float)

    left_singular_vectors, _, _ = np.linalg.svd(values, full_matrices=False)
    round_factors = left_singular_vectors[:, :rank]
    coalition_factors = _fit_factors(round_factors, values.T, mask.T)
    for _ in range(passes):
        round_factors = _fit_factors(coalition_factors, values, mask)
        coalition_factors = _fit_factors(round_factors, values.T, mask.T)

    return scale * round_factors @ coalition_factors.T


def _fit_factors(factors: Floats, values: Floats, mask: Floats) -> Floats:
    """Run one ALS half-step: ridge-regress the observed entries of each row of ``values`` on ``factors``."""
    gram = np.einsum("ij,jk,jl->ikl", mask, factors, factors) + _RIDGE * np.eye(factors.shape[1])
    right_sides = (mask * values) @ factors
    return np.linalg.solve(gram, right_sides[..., None])[..., 0]
