"""The benchmark's solver finds outcomes where the totals determine them, and only there."""

import numpy as np
import pytest

from bench.quality.outcome_solver import solve_outcomes
from bench.quality.proposal_attacks import reconstruct_outcomes


@pytest.mark.parametrize(("n_groups", "is_solved"), [(10, False), (120, True), (400, True)])
def test_enough_overlapping_groups_give_every_outcome(n_groups, is_solved):
    rng = np.random.default_rng(0)
    outcomes = rng.random(200) < 0.3
    groups = rng.random((n_groups, 200)) < 0.2

    guess = solve_outcomes(groups, groups @ outcomes.astype(float), np.full(200, 0.3))
    assert np.array_equal(guess, outcomes) == is_solved


@pytest.mark.slow
def test_exact_histograms_of_a_run_are_solved():
    shares = reconstruct_outcomes(seed=0, rows=300)
    assert shares.exact_histograms == 1 and shares.predictions < shares.proposed_trees < 1
