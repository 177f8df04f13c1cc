"""ComFedSV: Shapley values under partial participation, by low-rank matrix completion."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.errors import ConfigError
from hansa.incentives import Utility, completed_shapley, shapley
from hansa.incentives.exact_shapley import list_coalitions

seeds = st.integers(0, 2**32 - 1)


def game(players: int, seed: int) -> Utility:
    """Return a random game in which the empty coalition has nonzero utility."""
    table = dict(zip(list_coalitions(players), np.random.default_rng(seed).uniform(1, 2, 2**players), strict=True))
    return lambda coalition: float(table[coalition])


def scale_game(factor: float, utility: Utility) -> Utility:
    return lambda coalition: factor * utility(coalition)


@pytest.mark.slow
@given(st.integers(1, 4), seeds)
def test_full_participation_sums_exact_shapley_values(players: int, seed: int) -> None:
    games = [game(players, seed), game(players, seed + 1)]
    values = completed_shapley(players, [(range(players), utility) for utility in games])
    assert values == pytest.approx(sum(shapley(players, utility) for utility in games))


def completion_error(seed: int) -> float:
    rng = np.random.default_rng(seed)
    utility, factors = game(4, seed), rng.uniform(0.5, 2, 5)
    cohorts = [{0, 1, 2, 3}, *(set(rng.choice(4, rng.integers(1, 5), replace=False).tolist()) for _ in factors[1:])]
    rounds = [(cohort, scale_game(factor, utility)) for cohort, factor in zip(cohorts, factors, strict=True)]
    exact = factors.sum() * shapley(4, utility)
    return float(np.max(np.abs(completed_shapley(4, rounds) - exact) / np.maximum(1, np.abs(exact))))


@pytest.mark.slow
def test_values_are_independent_of_client_sampling_in_almost_all_games() -> None:
    """The low-rank completion is an iterative fit, which occasionally stops short of the optimum."""
    assert sum(completion_error(seed) < 1e-4 for seed in range(100)) >= 98


def test_symmetry_and_null_player_hold_under_partial_participation() -> None:
    def utility(coalition: frozenset[int]) -> float:
        return float(bool(coalition & {0, 1})) + 2.0 * (
            2 in coalition
        )  # 0 and 1 hold the same data; 3 is a null player

    cohorts = [{0, 1, 2, 3}, {0, 2}, {0, 3}]
    values = completed_shapley(4, [(cohort, utility) for cohort in cohorts])
    assert values == pytest.approx([1.5, 1.5, 6.0, 0.0], abs=1e-6)
    padded = completed_shapley(4, [(cohort, utility) for cohort in [*cohorts, {3}, set()]])  # uninformative rounds
    assert padded == pytest.approx(values, abs=1e-6)
    per_round = [
        [utility(frozenset({player})) if player in cohort else 0.0 for player in (0, 1)] for cohort in cohorts[1:]
    ]
    assert np.sum(per_round, axis=0).tolist() == [2.0, 0.0]


def test_requires_one_round_with_all_players() -> None:
    with pytest.raises(ConfigError, match="one round in which all players take part"):
        completed_shapley(3, [({0, 1}, game(3, 0)), ({1, 2}, game(3, 0))])
