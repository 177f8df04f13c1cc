"""The accountant reproduces published epsilons, and calibration inverts it."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from mpmath import cos, erfc, exp, fsum, mpf, pi, sqrt, workdps
from scipy.special import ive, ndtr

from hansa.core.privacy.events import (
    DiscreteGaussianEvent,
    GaussianEvent,
    Laplace,
    LocalDPEvent,
    PoissonSampled,
    PureDPEvent,
    SampledWithoutReplacement,
    SelfComposed,
    SkellamEvent,
)
from hansa.core.terms import Terms
from hansa.errors import ConfigError
from hansa.privacy import account, noise_multiplier
from hansa.privacy.accountant import account_replacement
from hansa.privacy.event_conversion import equivalent_gaussian_multiplier

# Noise multiplier, sampling rate, rounds, delta, PLD epsilon, RDP epsilon. The first two rows have a closed form (Balle
# and Wang, ICML 2018).
KNOWN = [
    (1.0, 1.0, 1, 1e-5, 4.3772, 4.7285),
    (4.0, 1.0, 100, 1e-5, 13.2067, 14.1322),
    (10.0, 0.1, 1000, 1e-5, 1.2090, 1.3197),
    *(
        pytest.param(*row, marks=pytest.mark.slow)
        for row in (
            (1.1, 256 / 60_000, 14_063, 1e-5, 2.3818, 2.5967),
            (0.8, 0.01, 1000, 1e-5, 3.1410, 3.6956),
            (1.0, 0.01, 1000, 1e-5, 1.8282, 2.1014),
            (1.0, 0.01, 10_000, 1e-5, 6.1877, 6.7128),
            (0.6, 0.001, 1000, 1e-6, 2.1067, 3.1410),
            (2.0, 0.1, 500, 1e-5, 5.5555, 6.0346),
            (1.0, 0.1, 100, 1e-5, 7.0466, 7.9039),
            (0.5, 0.05, 50, 1e-5, 13.9246, 16.3539),
            (5.0, 0.5, 200, 1e-6, 7.4408, 7.9899),
            (1.0, 1e-4, 100_000, 1e-8, 0.2094, 0.8885),
        )
    ),
]


@pytest.mark.parametrize(("multiplier", "rate", "rounds", "delta", "epsilon", "renyi"), KNOWN)
def test_subsampled_gaussian_epsilon(
    multiplier: float, rate: float, rounds: int, delta: float, epsilon: float, renyi: float
) -> None:
    event = SelfComposed(
        PoissonSampled(GaussianEvent(multiplier), rate) if rate < 1 else GaussianEvent(multiplier), rounds
    )
    result = account(event, delta)
    assert result.epsilon == pytest.approx(epsilon, abs=1e-3) and result.relation == "add or remove"
    assert account(event, delta, "rdp").epsilon == pytest.approx(renyi, abs=1e-3)


def test_delta_below_the_truncated_tail_has_a_finite_epsilon() -> None:
    event = SelfComposed(PoissonSampled(GaussianEvent(2.0), 0.1), 10)
    assert account(event, 1e-10).epsilon < account(event, 1e-16).epsilon == account(event, 1e-16, "rdp").epsilon
    assert account(event, 1e-16).epsilon < account_replacement(event, 1e-16).epsilon < np.inf
    assert account(SelfComposed(LocalDPEvent(PureDPEvent(0.1)), 30), 1e-16).epsilon <= 3.0 + 1e-9


def test_laplace_without_replacement_is_bounded_without_amplification() -> None:
    """Replacing a party doubles the sensitivity, so the multiplier 1 is 2-DP."""
    assert account(SampledWithoutReplacement(Laplace(1.0), 10, 100)).epsilon == pytest.approx(2.0, abs=0.01)


def test_rdp_rejects_unsupported_event() -> None:
    with pytest.raises(ConfigError, match="use method = 'pld'"):
        account(PoissonSampled(Laplace(1.0), 0.1), method="rdp")
    assert 2.0 < account(SelfComposed(LocalDPEvent(PureDPEvent(0.1)), 30), method="rdp").epsilon < 3.0


def test_skellam_epsilon_is_close_to_gaussian() -> None:
    """The third row of ``KNOWN``. The equivalent Gaussian's variance is smaller by 7 sigma, with sigma = 40,960."""
    result = account(SelfComposed(PoissonSampled(SkellamEvent(10.0, 4096), 0.1), 1000))
    assert result.epsilon == pytest.approx(1.2090, abs=1e-3) and result.relation == "add or remove"


@pytest.mark.parametrize("shift", [1, 30, 200])
@pytest.mark.parametrize("kind", [SkellamEvent, DiscreteGaussianEvent])
def test_integer_noise_is_as_private_as_its_gaussian_equivalent(
    kind: type[SkellamEvent] | type[DiscreteGaussianEvent], shift: int
) -> None:
    """In one dimension, the exact delta is at most that of the Gaussian mechanism that the accountant composes."""
    std, support = 50.0, np.arange(-900, 901)
    masses, shifted = (
        ive(np.abs(values), std**2)
        if kind is SkellamEvent
        else np.exp(-((values / std) ** 2) / 2) / (std * np.sqrt(2 * np.pi))
        for values in (support, support - shift)
    )
    multiplier = equivalent_gaussian_multiplier(kind(std / shift, shift))
    for epsilon in np.linspace(0, 2 * shift / std, 9):
        exact = np.maximum(shifted - np.exp(epsilon) * masses, 0).sum()
        half, ratio = 1 / (2 * multiplier), epsilon * multiplier
        assert exact <= ndtr(half - ratio) - np.exp(epsilon) * ndtr(-half - ratio) + 1e-15


@pytest.mark.slow
@pytest.mark.parametrize("std", [8, 40, 4096, 10**6])
def test_skellam_noise_is_gaussian_noise_rounded_at_random(std: int) -> None:
    """The ratio of the two characteristic functions is that of a distribution, up to a negative mass of 1e-40.

    The ratio is truncated where the Skellam characteristic function is below 1e-80. Lengths are in standard
    deviations of the rounding noise.
    """
    with workdps(60):
        variance, rounding, end, step = std**2, 7 * std, 7 * sqrt(6), mpf(1) / 16

        def quotient(t: mpf) -> mpf:
            angle = t / sqrt(rounding)
            power = (variance - rounding) * angle**2 / 2 - variance * (1 - cos(angle))
            return exp(power) * erfc(2 * (t - end)) / 2 if angle < pi else mpf(0)

        support = [number * step for number in range(400)]
        values = [quotient(t) / (1 if t else 2) for t in support]
        densities = [
            fsum(value * cos(t * length / mpf(4)) for value, t in zip(values, support, strict=True)) * step / pi
            for length in range(80)
        ]
    assert abs(2 * fsum(densities[1:]) + densities[0] - 4) < 1e-30
    assert fsum(min(density, 0) for density in densities) > -1e-40


def test_subsampled_laplace_epsilon() -> None:
    assert account(SelfComposed(PoissonSampled(Laplace(1.0), 0.01), 1000)).epsilon == pytest.approx(1.1238, abs=1e-3)


@pytest.mark.slow
def test_fixed_size_cohort_uses_replace_one_adjacency() -> None:
    # The published 1.4453 is for a noise multiplier of 2 under replace-one sensitivity, which is twice the clip norm.
    result = account(SelfComposed(SampledWithoutReplacement(GaussianEvent(4.0), 100, 10_000), 1000))
    assert result.epsilon == pytest.approx(1.4453, abs=1e-3) and result.relation == "replace"


@pytest.mark.parametrize(
    ("terms", "release"),
    [
        (Terms(50, None, 10, sampling="uniform"), SampledWithoutReplacement(GaussianEvent(1.0), 10, 100)),
        (Terms(50, None, 10, sampling="poisson"), PoissonSampled(GaussianEvent(1.0), 0.1)),
        (Terms(50, None, 100, sampling="uniform"), GaussianEvent(1.0)),
        (Terms(50, None, 10, sampling="other"), GaussianEvent(1.0)),
        (Terms(50, None, 10, sampling="any"), GaussianEvent(1.0)),
        (Terms(50, None), GaussianEvent(1.0)),
    ],
)
def test_only_uniform_sampling_amplifies_privacy(terms: Terms, release: object) -> None:
    assert terms.event(GaussianEvent(1.0), 100) == SelfComposed(release, 50)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "noise", [SkellamEvent(1.0, 4096), DiscreteGaussianEvent(1.0, 4096), LocalDPEvent(GaussianEvent(1.0))]
)
@pytest.mark.parametrize("drawing", ["uniform", "poisson"])
def test_client_side_noise_gets_no_amplification(drawing: Any, noise: Any) -> None:
    assert Terms(50, None, 10, sampling=drawing).event(noise, 100) == SelfComposed(noise, 50)


def test_round_robin_composes_only_participations() -> None:
    assert Terms(50, None, 30, sampling="turns").event(GaussianEvent(1.0), 100) == SelfComposed(GaussianEvent(1.0), 17)


@pytest.mark.parametrize("delta", [0.0, 1.0, -1e-5, float("nan")])
def test_rejects_delta_outside_unit_interval(delta: float) -> None:
    with pytest.raises(ConfigError, match="delta must lie between"):
        account(GaussianEvent(1.0), delta)


def test_large_epsilon_is_accounted_quickly() -> None:
    """A PLD grid over the whole range of privacy losses would take gigabytes."""
    assert account(SelfComposed(GaussianEvent(0.01), 3)).epsilon == pytest.approx(16_600, rel=0.01)
    assert account(SelfComposed(LocalDPEvent(GaussianEvent(0.02)), 3)).epsilon == pytest.approx(16_600, rel=0.01)


@pytest.mark.parametrize(
    ("epsilon", "terms", "expected"),
    [
        pytest.param(2.0, Terms(1000, None, 100, sampling="poisson"), 0.9591, marks=pytest.mark.slow),
        (0.05, Terms(1, None, 10_000), None),
    ],
)
def test_calibration_finds_smallest_multiplier(epsilon: float, terms: Terms, expected: float | None) -> None:
    result = noise_multiplier(epsilon, GaussianEvent, terms, population=10_000)
    assert 0.985 * epsilon < account(terms.event(GaussianEvent(result), 10_000)).epsilon <= epsilon
    assert expected is None or result == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize(
    ("epsilon", "terms", "error_text"),
    [
        (0.0, Terms(1, None), "epsilon must be a positive number"),
        (1.0, Terms(None, None), "no number of rounds"),
    ],
)
def test_calibration_rejects_invalid_epsilon(epsilon: float, terms: Terms, error_text: str) -> None:
    with pytest.raises(ConfigError, match=error_text):
        noise_multiplier(epsilon, GaussianEvent, terms, population=100)
