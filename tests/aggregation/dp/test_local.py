"""Local DP mechanisms are unbiased, and their likelihood ratios match their epsilon."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
from scipy.special import beta, betainc, betaincinv, gamma

import hansa as hs
from hansa.aggregation import Contribution, Duchi, LocalGaussian, LocalLaplace, PrivUnit
from hansa.aggregation.dp.priv_unit import optimize_cap_fraction
from hansa.core.privacy.events import Laplace, LocalDPEvent, PureDPEvent, SelfComposed
from hansa.errors import ConfigError
from hansa.privacy import account, secure_sampling, sphere_sampling
from hansa.privacy.secure_sampling import laplace
from hansa.privacy.sphere_sampling import expected_alignment, sample_direction
from hansa.testing import LeastSquares, laws, regression

DRAWS = 1000
SIZE = 900
"""The elements of an update in a simulated run; enough to estimate the noise from one message."""


def key(number: int) -> bytes:
    return number.to_bytes(32, "little")


@pytest.mark.slow
@pytest.mark.parametrize("mechanism", [LocalGaussian(0.5), LocalLaplace(9.0), Duchi(1.0), PrivUnit(3.0)])
@pytest.mark.parametrize("values", [(0.6, -0.4, 1.0), (0.0, 0.0)])
def test_mechanism_is_unbiased(mechanism: Any, values: tuple[float, ...]) -> None:
    outputs = np.stack([mechanism.randomized(np.array(values, np.float32), 2.0, key(i)) for i in range(DRAWS)])
    errors = (outputs.mean(axis=0) - values) / (outputs.std(axis=0) / math.sqrt(DRAWS))
    assert outputs.dtype == np.float32 and (np.abs(errors) < 4.5).all()


@pytest.mark.slow
@pytest.mark.parametrize(("size", "epsilon", "cap_fraction"), [(3, 1.0, 0.5), (3, 2.0, 0.2), (40, 1.5, 0.3)])
def test_likelihood_ratio_matches_epsilon(size: int, epsilon: float, cap_fraction: float) -> None:
    """The sphere fraction closer to the input than a sample is uniform inside and outside the cap.

    The two densities differ by a factor of exp(epsilon).
    """
    direction = np.full(size, size**-0.5)
    outputs = np.stack([sample_direction(direction, epsilon, cap_fraction, key(i)) for i in range(DRAWS)])
    np.testing.assert_allclose(np.linalg.norm(outputs, axis=1), 1.0)
    heights = outputs @ direction
    beyond = betainc((size - 1) / 2, 0.5, 1 - heights**2) / 2
    counts, edges = np.histogram(np.where(heights > 0, beyond, 1 - beyond), 10, (0.0, 1.0))
    outside = 1 / (1 + cap_fraction * math.expm1(epsilon))
    expected = DRAWS / 10 * outside * np.where(edges[:-1] < cap_fraction - 1e-9, math.exp(epsilon), 1.0)
    assert ((counts - expected) ** 2 / expected).sum() < 34  # chi-squared test at p = 1e-4
    # The samples are symmetric around the input direction.
    across = outputs[:, 0] - outputs[:, 1]
    assert abs((across > 0).sum() - DRAWS / 2) < 4 * math.sqrt(DRAWS / 4)


def test_output_norms_match_papers() -> None:
    size, epsilon = 7, 3.0
    growth = (math.exp(epsilon) + 1) / (math.exp(epsilon) - 1)
    duchi = growth * math.sqrt(math.pi) / 2 * size * gamma((size - 1) / 2 + 1) / gamma(size / 2 + 1)
    assert 1 / expected_alignment(size, epsilon, np.array(0.5)) == pytest.approx(duchi)
    # Bhowmick et al., with gamma the height of the cap's edge and p the probability of sampling from the cap.
    cap_fraction, half = optimize_cap_fraction(size, epsilon), (size - 1) / 2
    edge = math.sqrt(1 - betaincinv(half, 0.5, 2 * cap_fraction))
    probability = cap_fraction * math.exp(epsilon) / (1 + cap_fraction * math.expm1(epsilon))
    below = betainc(half, half, (1 + edge) / 2)
    scale = (1 - edge**2) ** half / (2 ** (size - 2) * (size - 1) * beta(half, half))
    assert expected_alignment(size, epsilon, np.array(cap_fraction)) == pytest.approx(
        scale * (probability / (1 - below) - (1 - probability) / below)
    )


@pytest.mark.parametrize("size", [2, 100, 10**6])
def test_optimal_cap_is_never_worse_than_hemisphere(size: int) -> None:
    for epsilon in (0.1, 1.0, 8.0, 100.0):
        norms = 1 / expected_alignment(size, epsilon, np.array([optimize_cap_fraction(size, epsilon), 0.5]))
        assert 1 - 1e-9 < norms[0] < norms[1]


def test_laplace_samples_follow_distribution() -> None:
    samples = laplace(key(1), 100_000)
    edges = np.linspace(-4, 4, 41)
    below = np.where(edges < 0, np.exp(edges) / 2, 1 - np.exp(-edges) / 2)
    expected = np.diff(below) * samples.size
    assert ((np.histogram(samples, edges)[0] - expected) ** 2 / expected).sum() < 80


def test_laplace_reaches_adjacent_points_in_far_tail_at_exact_ratio(monkeypatch) -> None:
    """Force each of a run of adjacent points at 60 scales, and multiply the probabilities of the coins that it takes."""
    for steps in range(60 * 2**30 - 3, 60 * 2**30 + 3):
        integer, log_probabilities = steps >> 30, []
        coins = iter([*(steps >> (30 - digit) & 1 for digit in range(1, 31)), *[1] * integer, 0, 1])

        def force(key, size, probability, coins=coins, logs=log_probabilities):
            heads = next(coins)
            logs.append(math.log(probability if heads else 1 - probability))
            return np.array([heads], bool)

        monkeypatch.setattr(secure_sampling, "_flip_coins", force)
        assert laplace(key(0), 1)[0] == (steps + 0.5) / 2**30
        expected = math.log(-math.expm1(-(2.0**-30)) / 2) - steps / 2**30
        assert math.fsum(log_probabilities) == pytest.approx(expected, abs=1e-13, rel=0)


@pytest.mark.parametrize("mechanism", [Duchi(1.0), PrivUnit(8.0)])
def test_output_norm_is_same_for_zero_tiny_and_large_inputs(mechanism: Any) -> None:
    inputs = np.outer([0, 5e-324, 1e-162, 3e-162, 1e-20, 0.4], [1, 1, 2])
    norms = [np.linalg.norm(mechanism.randomized(values, 1.0, key(0))) for values in inputs]
    np.testing.assert_allclose(norms, norms[-1], rtol=1e-8)


@pytest.mark.parametrize("size", [2, 3, 1000])
@pytest.mark.parametrize("tail", [1e-6, 1e-30])
def test_sampler_reaches_the_antipode_at_any_epsilon(monkeypatch, size: int, tail: float) -> None:
    draws, direction = iter([math.exp(-100) / 2, 0.5, 2 * tail]), np.eye(1, size)[0]
    monkeypatch.setattr(sphere_sampling, "_draw_uniform", lambda key: next(draws))
    sample = sample_direction(direction, 100.0, 0.5, key(0))
    assert sample[0] < 0
    assert betainc((size - 1) / 2, 0.5, sample[1:] @ sample[1:]) / 2 == pytest.approx(tail, rel=1e-6, abs=0)


def test_laplace_scale_matches_l1_sensitivity() -> None:
    corner = np.full(400, 2.0 / math.sqrt(400))
    scale = np.abs(np.stack([LocalLaplace(5.0).randomized(corner, 2.0, key(i)) - corner for i in range(50)])).mean()
    assert np.abs(corner - -corner).sum() / scale == pytest.approx(5.0, rel=5 / math.sqrt(20_000))


def test_epsilons_compose_over_rounds() -> None:
    """The accountant matches the optimal composition theorem (Kairouz, Oh and Viswanath, Theorem 3.3)."""
    assert account(LocalDPEvent(PureDPEvent(2.0))).epsilon == pytest.approx(2.0, abs=1e-4)
    times, epsilon, delta = 40, 0.5, 1e-5
    composed_epsilon = account(SelfComposed(LocalDPEvent(PureDPEvent(epsilon)), times), delta).epsilon
    p = 1 / (1 + math.exp(-epsilon))
    spent = sum(
        math.comb(times, k)
        * max(p**k * (1 - p) ** (times - k) - math.exp(composed_epsilon) * p ** (times - k) * (1 - p) ** k, 0)
        for k in range(times + 1)
    )
    assert spent == pytest.approx(delta, rel=1e-3) and 10 < composed_epsilon < 20
    assert LocalLaplace(3.0).guarantee() == LocalDPEvent(Laplace(2 / 3))
    assert account(LocalDPEvent(Laplace(2 / 3))).epsilon == pytest.approx(3.0, abs=2e-3)


@pytest.mark.parametrize(
    ("stage", "noise_norm"),
    [
        # The Laplace scale is b = 2 C sqrt(d) / epsilon, and each of the d elements has the variance 2 b^2.
        (hs.local_laplace(5.0), 2 * math.sqrt(2) * SIZE / 5.0),
        # These send a point of a sphere, whose radius makes the estimate unbiased and far exceeds C.
        (hs.duchi(1.0), 1 / expected_alignment(SIZE, 1.0, np.array(0.5))),
        (hs.priv_unit(5.0), 1 / expected_alignment(SIZE, 5.0, np.array(optimize_cap_fraction(SIZE, 5.0)))),
    ],
    ids=["local_laplace", "duchi", "priv_unit"],
)
def test_only_randomized_update_is_sent(stage: Any, noise_norm: float) -> None:
    data = regression((8, 9, 7), features=SIZE)
    protocol = hs.FedAvg(rounds=2, cohort=3, evaluation=hs.Evaluation(parties=0))
    plan = hs.Plan(protocol, LeastSquares(), hs.clip(1.0) | stage | hs.mean())
    laws.survives_state_loss(plan, data)

    received = [message for _, message in hs.simulate(plan, data, record=("server",)).view("server").messages]
    assert len(received) == 6
    assert all(isinstance(sent, Contribution) and sent.weight == 1.0 and not sent.scalars for sent in received)

    # A clipped update has a norm of at most C = 1, so nearly all of a message is noise.
    sent = np.stack([contribution.delta.array for contribution in received])
    norms = np.linalg.norm(sent, axis=1)
    np.testing.assert_allclose(norms, noise_norm, rtol=0.2)

    # Noise that two clients or rounds shared would cancel in the difference of their messages.
    directions = sent / norms[:, None]
    cosines = (directions @ directions.T)[np.triu_indices(len(sent), k=1)]
    assert np.abs(cosines).max() < 5 / math.sqrt(SIZE)


@pytest.mark.parametrize("stage", [hs.local_laplace, hs.duchi, hs.priv_unit])
@pytest.mark.parametrize("epsilon", [0.0, -1.0, 101.0, float("nan")])
def test_invalid_epsilon_is_rejected(stage: Any, epsilon: float) -> None:
    with pytest.raises(ConfigError, match="epsilon must be above 0 and at most 100"):
        stage(epsilon)
