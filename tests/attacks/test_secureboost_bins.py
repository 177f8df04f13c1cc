"""SecureBoost's guest reconstructs a host's binned table, unless the host randomizes its bins."""

import numpy as np
import pytest

import hansa as hs
from hansa.attacks import bin_reconstruction_attack, observed_histograms
from hansa.errors import ConfigError
from hansa.testing import laws
from hansa.vertical import SecureBoost
from hansa.vertical.secureboost.bin_noise import randomize_bins
from tests.vertical.row_parts import divide_rows

RNG, IDS = np.random.default_rng(0), np.arange(150)
X = RNG.normal(size=(150, 4))
Y = (X.sum(axis=1) + RNG.normal(size=150) > 0).astype(int)
DATA = {"guest": hs.data.arrays(X[:, :2], Y, ids=IDS), "host": hs.data.arrays(X[:, 2:], None, ids=IDS)}


def plan(rounds, bin_noise):
    trees = hs.learners.GradientBoosting(rounds=rounds, learning_rate=0.3, max_bins=16, min_samples_leaf=4)
    return hs.Plan(SecureBoost(trees=trees, bin_noise=bin_noise))


@pytest.mark.slow
@pytest.mark.parametrize(("bin_noise", "lowest", "highest"), [(0.0, 0.85, 1.0), (0.5, 0.35, 0.7)])
def test_guest_recovers_only_the_bins_that_were_kept(bin_noise, lowest, highest):
    run = hs.simulate(plan(20, bin_noise), DATA, record=("guest", "host"))
    host = run.results["host"]
    estimate = bin_reconstruction_attack(*observed_histograms(run.view("guest"), run.view("host")))
    true = host.codes(DATA["host"].x[divide_rows(host.alignment).fitted])
    assert lowest <= (estimate == true).mean() <= highest


@pytest.mark.slow
def test_restarts_repeat_the_bin_noise():
    laws.survives_state_loss(plan(2, 0.5), DATA)
    laws.resumes_identically(plan(2, 0.5), DATA)


def test_randomization_keeps_the_marginal_distribution():
    codes = (np.arange(40_000) % 4 == 0).astype(np.uint8)[None]
    noisy = randomize_bins(codes, 0.4, bytes(32))
    assert noisy.dtype == codes.dtype and noisy.mean() == pytest.approx(0.25, abs=0.01)
    assert (noisy != codes).mean() == pytest.approx(0.4 * 2 * 0.25 * 0.75, abs=0.01)


def test_bin_noise_must_be_a_probability_below_one():
    with pytest.raises(ConfigError, match="bin_noise"):
        SecureBoost(bin_noise=1.0)
