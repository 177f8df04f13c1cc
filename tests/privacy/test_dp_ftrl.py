"""DP-FTRL: sensitivities are upper bounds, and the correlated noise matches the published constructions."""

from __future__ import annotations

import math
from itertools import product

import numpy as np
import pytest

from hansa.core.privacy.events import Correlated, Correlation, Floats, GaussianEvent, SelfComposed
from hansa.core.terms import Terms
from hansa.errors import ConfigError
from hansa.privacy import BLT, Banded, Tree, account
from hansa.privacy.dp_ftrl import Toeplitz

KINDS = [Tree(4), Tree(12), Banded(1), Banded(3), Banded(12), BLT(3), BLT(50)]


def noise(correlation: Correlation, rounds: int) -> Floats:
    """Return each round's noise as a linear combination of i.i.d. samples, shape (rounds, samples)."""
    fresh, state, rows = iter(np.eye(2 * rounds)), dict[str, Floats](), []
    for round in range(1, rounds + 1):
        row, state = correlation.step(fresh, round, state)
        rows.append(row)
    return np.stack(rows)


def patterns(rounds: int, separation: int, signs: tuple[int, ...]) -> Floats:
    """Return all participation patterns with this minimum separation."""
    rows = [
        row
        for row in product((0, *signs), repeat=rounds)
        if all(sum(map(abs, row[index : index + separation])) <= 1 for index in range(rounds))
    ]
    return np.array(rows, np.float64)


@pytest.mark.parametrize("correlation", KINDS, ids=str)
@pytest.mark.parametrize(
    ("rounds", "separation", "signs"), [(12, 3, (1,)), (11, 5, (1,)), (10, 1, (1,)), (6, 2, (1, -1))]
)
def test_sensitivity_is_an_upper_bound(
    correlation: Correlation, rounds: int, separation: int, signs: tuple[int, ...]
) -> None:
    """The Mahalanobis distance determines how well two Gaussians with equal covariance can be distinguished."""
    factor, participations = noise(correlation, rounds), patterns(rounds, separation, signs)
    distances = np.sqrt(np.einsum("ij,ij->i", participations, np.linalg.solve(factor @ factor.T, participations.T).T))
    claimed = correlation.sensitivity(rounds, separation)
    assert distances.max() <= claimed * (1 + 1e-9)
    if isinstance(correlation, Toeplitz):  # a loose bound would waste noise
        assert distances.max() == pytest.approx(claimed)


@pytest.mark.parametrize("correlation", [kind for kind in KINDS if isinstance(kind, Toeplitz)], ids=str)
def test_noise_is_inverse_strategy_matrix_times_iid_noise(correlation: Toeplitz) -> None:
    column = correlation.weights(12)
    matrix = np.array([[column[i - j] if i >= j else 0.0 for j in range(12)] for i in range(12)])
    np.testing.assert_allclose(noise(correlation, 12)[:, :12], np.linalg.inv(matrix), atol=1e-12)
    assert (np.diff(column) <= 0).all() and column.min() >= 0


def test_bands_match_square_root_factorization() -> None:
    """Fichtenberger, Henzinger and Upadhyay, ICML 2023: the prefix-sum matrix is the square of this one."""
    np.testing.assert_allclose(Banded(9).weights(5), [1, 1 / 2, 3 / 8, 5 / 16, 35 / 128])
    np.testing.assert_allclose(np.convolve(Banded(50).weights(50), Banded(50).weights(50))[:50], 1.0)


def test_tree_matches_published_sensitivity_and_variance() -> None:
    """Kairouz et al., ICML 2021: sensitivity sqrt(height), and the minimum variance of a node over k levels."""
    assert Tree(1024).sensitivity(1024, 1024) == pytest.approx(math.sqrt(11))
    total = noise(Tree(8), 8).sum(axis=0)
    assert total @ total == pytest.approx(1 / (2 * (1 - 2.0**-4)))


def error(correlation: Toeplitz, rounds: int, separation: int) -> float:
    """Return the RMS error of the prefix sums over all rounds, at a fixed epsilon."""
    column, inverse = correlation.weights(rounds), np.zeros(rounds)
    for index in range(rounds):
        inverse[index] = (index == 0) - column[1 : index + 1] @ inverse[:index][::-1]
    variances = np.cumsum(np.cumsum(inverse) ** 2)
    return math.sqrt(variances.mean()) * correlation.sensitivity(rounds, separation)


@pytest.mark.parametrize(
    ("rounds", "separation", "optimized"),
    [(1000, 1000, 3.051), (2052, 342, 9.171), (1024, 64, 17.219), (100, 10, 9.894)],
)
def test_closed_form_blt_is_close_to_optimized(rounds: int, separation: int, optimized: float) -> None:
    """The reference values come from a simplex search over three decays and weights."""
    assert error(BLT(separation), rounds, separation) < 1.07 * optimized
    assert error(BLT(separation), rounds, separation) < 0.7 * error(Banded(1), rounds, separation)


def test_run_is_accounted_as_one_release() -> None:
    terms = Terms(100, None, 10, sampling="turns")
    event = terms.event(Correlated(6.0, Banded(20)), 200)
    assert event == SelfComposed(Correlated(6.0, Banded(20), separation=20), 100)
    sensitivity = math.sqrt(5 * float((Banded(20).weights(20) ** 2).sum()))  # five participations, in disjoint bands
    assert account(event).epsilon == pytest.approx(account(GaussianEvent(6.0 / sensitivity)).epsilon, rel=1e-3)


@pytest.mark.parametrize("kind", [Tree, Banded, BLT])
def test_rejects_correlation_over_zero_rounds(kind: type[Tree] | type[Banded] | type[BLT]) -> None:
    with pytest.raises(ConfigError, match="must be at least 1, not 0"):
        kind(0)
