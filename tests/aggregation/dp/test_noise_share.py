"""The rounding and the noise of one site's share, against the bounds that its specification uses."""

import math

import numpy as np
import pytest
from scipy import stats

from hansa.aggregation.dp import noise_share
from hansa.aggregation.dp.noise_share import MAX_CODE, NoiseShare


def make_key(number):
    return number.to_bytes(32, "little")


@pytest.mark.parametrize(("multiplier", "size"), [(0.5, 3), (2.0, 30_000), (40.0, 200), (300.0, 30_000)])
def test_one_example_changes_the_rounded_vector_by_at_most_the_sensitivity(multiplier, size, monkeypatch):
    monkeypatch.setattr(noise_share, "discrete_gaussian", lambda key, size, variance: 0)
    share = NoiseShare(multiplier, size, honest=2, clip_norm=0.3)
    rng = np.random.default_rng(0)

    changes = []
    for trial in range(100):
        others = rng.normal(size=size) * (trial % 2)
        example = rng.normal(size=size)
        example *= 0.3 / np.linalg.norm(example)
        with_example = share.encode(others + example, make_key(trial))
        changes.append(np.linalg.norm(with_example - share.encode(others, make_key(trial))))

    assert share.levels < max(changes) <= share.sensitivity
    assert share.sensitivity < 1.04 * share.levels


def test_rounding_is_unbiased(monkeypatch):
    monkeypatch.setattr(noise_share, "discrete_gaussian", lambda key, size, variance: 0)
    share = NoiseShare(2.0, 100_000, honest=2)
    value = -0.3 / share.levels
    assert share.decode(share.encode(np.full(share.size, value), make_key(0))).mean() == pytest.approx(value, rel=0.02)


@pytest.mark.parametrize("honest", [1, 2, 16])
def test_honest_shares_add_up_to_the_gaussian_noise(honest):
    share = NoiseShare(1.5, 100_000, honest, clip_norm=4.0)
    noise = share.decode(sum(share.encode(np.zeros(share.size), make_key(site)) for site in range(honest)))

    assert share.compute_std(honest) == pytest.approx(1.5 * 4.0, rel=0.005)
    assert stats.kstest(noise, stats.norm(scale=share.compute_std(honest)).cdf).pvalue > 0.001

    total_std = math.sqrt(honest * share.variance)
    assert math.sqrt(total_std**2 - 7 * total_std) == pytest.approx(1.5 * share.sensitivity, rel=1e-12)


def test_no_value_makes_a_site_fail():
    codes = NoiseShare(1.0, 4, honest=2).encode(np.array([np.nan, np.inf, -1e200, 1.0]), make_key(0))
    assert np.abs(codes).max() < MAX_CODE
