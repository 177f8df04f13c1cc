"""The samplers have the distributions that the accountant assumes, and depend on their key."""

from __future__ import annotations

import math
from itertools import pairwise
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
from mpmath import besseli, exp, fsum, mpf, workdps

from hansa._noise import list_gaussian_masses
from hansa.crypto.primitives.prg import keystream, subkey
from hansa.privacy.discrete_sampling import (
    _add_guide,
    _build_table,
    _sample,
    _skellam_masses,
    discrete_gaussian,
    skellam,
)
from hansa.privacy.secure_sampling import normal

KEY = bytes(range(32))


def chi_square(observed: npt.NDArray[np.int64], expected: npt.NDArray[np.float64]) -> float:
    """Return the standardized chi-squared statistic over the cells with an expected count of at least 50."""
    cells = expected >= 50
    statistic = float(((observed[cells] - expected[cells]) ** 2 / expected[cells]).sum())
    dof = int(cells.sum()) - 1
    return (statistic - dof) / math.sqrt(2 * dof)


def test_normal_samples_match_distribution() -> None:
    samples = normal(KEY, 200_001)
    edges = np.linspace(-4, 4, 81)
    cdf = np.array([0.5 * math.erfc(-edge / math.sqrt(2)) for edge in edges])
    counts, _ = np.histogram(samples, edges)
    assert abs(chi_square(counts, np.diff(cdf) * samples.size)) < 4
    assert np.unique(samples).size == samples.size


def poisson(mean: float, size: int) -> npt.NDArray[np.float64]:
    return np.exp([k * math.log(mean) - mean - math.lgamma(k + 1) for k in range(size)])


def masses(draw: Any, variance: float, reach: int) -> npt.NDArray[np.float64]:
    """Return the exact PMF on the integers from ``-reach`` to ``reach``."""
    if draw is skellam:
        side = poisson(variance / 2, 2 * reach)
        return np.convolve(side, side[::-1])[reach - 1 : 3 * reach]
    pmf: npt.NDArray[np.float64] = np.exp(-(np.arange(-reach, reach + 1.0) ** 2) / (2 * variance))
    pmf /= pmf.sum()
    return pmf


@pytest.mark.parametrize("draw", [skellam, discrete_gaussian])
@pytest.mark.parametrize(("variance", "parties"), [(0.5, 1), (30.0, 1), (9.0, 6)])
def test_integer_samples_and_their_sums_match_pmf(draw: Any, variance: float, parties: int) -> None:
    total = np.sum([draw(bytes([party]) * 32, 100_000, variance) for party in range(parties)], axis=0)
    exact = masses(draw, parties * variance, 80)
    assert abs(chi_square(np.bincount(total + 80, minlength=161), exact * total.size)) < 4


@pytest.mark.parametrize("variance", [0.01, 3.0, 200.5])
def test_cdf_table_is_accurate_to_100_bits(variance: float) -> None:
    with workdps(60):
        for kind in (_skellam_masses, list_gaussian_masses):
            table = _build_table(kind, variance)
            halves = zip(table.high.tolist(), table.low.tolist(), strict=True)
            ends = [0, *((top << 64) + rest for top, rest in halves), 2**128]
            pmf = [mpf(end - start) / 2**128 for start, end in pairwise(ends)]
            reach, power = len(ends) // 2 - 1, mpf(variance)
            half = [
                exp(-power) * besseli(k, power) if kind is _skellam_masses else exp(-(mpf(k) ** 2) / (2 * power))
                for k in range(reach + 30)
            ]
            normalizer = 2 * fsum(half) - half[0]
            error = fsum(abs(mass - half[abs(k - reach)] / normalizer) for k, mass in enumerate(pmf))
            assert error + 2 * fsum(half[reach + 1 :]) / normalizer < mpf(2) ** -100


def test_tie_with_cdf_entry_draws_low_bits() -> None:
    """When CDF entries tie with the sample's high 64 bits, its low 64 bits decide."""
    (first,) = np.frombuffer(keystream(subkey(KEY, "first"), 8), "<u8")
    minimum, maximum = np.uint64(0), np.uint64(2**64 - 1)
    assert _sample(KEY, 1, _add_guide(np.array([first, first]), np.array([minimum, maximum]))).tolist() == [0]
    assert _sample(
        KEY, 1, _add_guide(np.array([first, first + np.uint64(1)]), np.array([maximum, minimum]))
    ).tolist() == [-1]


def test_different_keys_give_uncorrelated_noise() -> None:
    for draw in (normal, lambda key, size: skellam(key, size, 1e6)):
        first, second = draw(KEY, 50_000), draw(KEY[::-1], 50_000)
        np.testing.assert_array_equal(first, draw(KEY, 50_000))
        assert abs(np.corrcoef(first, second)[0, 1]) < 4 / math.sqrt(first.size)
