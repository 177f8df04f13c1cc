"""FedEx finds a good configuration within one run, and bad ones do not wreck the model."""

from __future__ import annotations

import math
from functools import partial
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.errors import ConfigError, PlanError
from hansa.horizontal import ClientRound
from hansa.horizontal.optimization.fedex import halve_settings, sample_setting, update_theta
from hansa.testing import LeastSquares, SmallData, regression
from tests.horizontal.helpers import QUIET, model, run

DATA = regression((20, 25, 30, 15))
SETTINGS: dict[str, Any] = {"rounds": 12, "cohort": 4, "evaluation": QUIET}


def test_equivalent_settings_match_fedavg_on_the_training_split() -> None:
    rest = []
    for x, y in DATA.arrays:
        train_rows = Key.root(0).child("fedex held out").permutation(len(x))[math.ceil(0.2 * len(x)) :]
        rest.append((x[train_rows], y[train_rows]))
    plain = run(hs.FedAvg(**SETTINGS), SmallData(rest), LeastSquares(epochs=1))
    searched = run(hs.FedEx(**SETTINGS, learning_rates=(1.0, 1.0 + 1e-9)), DATA, LeastSquares(epochs=1))
    np.testing.assert_allclose(model(searched), model(plain), atol=1e-6)


@pytest.mark.filterwarnings("ignore:(overflow|invalid value) encountered:RuntimeWarning")
@pytest.mark.parametrize("way", [{}, {"policy_learning_rate": 0.0, "halve_every": 3}])
def test_finds_good_setting_among_divergent_ones(way: dict[str, Any]) -> None:
    rates = (1e-6, 1.0, 1e3, 1e200)
    outcome = run(hs.FedEx(**SETTINGS, learning_rates=rates, **way), DATA, LeastSquares(epochs=1))
    assert outcome.metrics["setting"] == 2
    plain = run(hs.FedAvg(**{**SETTINGS, "rounds": 3}), DATA, LeastSquares(epochs=1))
    loss = [
        sum(float(np.square(x @ model(candidate) - y).sum()) for x, y in DATA.arrays) for candidate in (outcome, plain)
    ]
    assert loss[0] < loss[1], "12 rounds of search should beat 3 rounds with the best setting"


def test_diverged_client_sends_zero_update() -> None:
    learner, shard = LeastSquares(epochs=1), DATA.shard(0)
    params = learner.init(Key.root(0), DATA.example)
    for rate, changes in ((1.0, True), (1e3, False), (1e200, False)):
        algorithm = hs.FedEx(**SETTINGS, learning_rates=(rate, 2 * rate)).algorithm(learner)
        assert algorithm.passes is not None
        local = ClientRound(1, params, {"chances": np.array([1.0, 0.0])}, {})
        (local_pass,) = algorithm.passes(local)
        assert local_pass.fit is not None
        with np.errstate(all="ignore"):
            update, _ = algorithm.report(local, local_pass.fit(params, shard.train, local_pass.work, Key.root(1)))
        assert bool(update.delta.array.any()) is changes
        assert (update.scalars["ratio 1"] < 1) is changes and update.scalars["ratio 1"] <= 2
        assert update.scalars["ratio 2"] == update.scalars["tried 2"] == 0


def test_gradient_estimate_is_unbiased_and_step_matches_paper() -> None:
    probs, ratios = np.array([0.5, 0.3, 0.2]), np.array([0.9, 0.4, 1.7])
    total = np.zeros(3)
    for index in range(3):  # the expectation over the sampled setting
        reports = np.array([np.eye(3)[index], np.eye(3)[index] * ratios[index]])
        (actual, squares), grad = update_theta(probs, np.zeros(1), reports, 1.0), np.zeros(3)
        grad[index] = (ratios[index] - 1) / probs[index]
        total += probs[index] * grad
        expected = probs * np.exp(-math.sqrt(2 * math.log(3) / np.square(grad).max()) * grad)
        np.testing.assert_allclose(actual, expected / expected.sum())
        assert squares[0] == pytest.approx(np.square(grad).max())
    np.testing.assert_allclose(total, ratios - 1)


def test_successive_halving_keeps_better_half() -> None:
    probs = np.full(5, 0.2)
    reports = np.array([[0.5, 0.0, 0.25, 0.125, 0.125], [0.25, 0.0, 0.25, 0.25, 0.0625]])  # means .5, none, 1, 2, .5
    survivors = []
    for _ in range(4):
        probs = halve_settings(probs, reports)
        survivors.append(np.flatnonzero(probs).tolist())
        assert probs.sum() == pytest.approx(1.0)
    assert survivors == [[0, 1, 4], [0, 4], [0], [0]]


def test_sampling_follows_theta_and_skips_eliminated_settings() -> None:
    probs = np.array([0.0, 0.7, 0.3, 0.0])
    none = Params.of({"w": np.zeros(1)})
    indices = [
        sample_setting(ClientRound(1, none, {"chances": probs}, {}, draw=partial(Key.root, n))) for n in range(2000)
    ]
    counts = np.bincount(indices, minlength=4)
    assert counts[0] == counts[3] == 0 and abs(counts[1] / 2000 - 0.7) < 0.05


def test_search_that_violates_plan_privacy_is_rejected() -> None:
    search = hs.FedEx(**SETTINGS)
    with pytest.raises(ConfigError, match="FedEx: secure aggregation"):
        run(search, DATA, aggregation=hs.clip(1.0) | hs.secure_sum())
    with pytest.raises(ConfigError, match="DP stages do not release"):
        run(search, DATA, aggregation=hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(1.0))
    private: Any = hs.learners.Softmax(dp_sgd=hs.learners.DPSGDConfig(1.0, 1.0))
    with pytest.raises(PlanError, match="losses without noise"):
        hs.Plan(search, private)
    for wrong, pattern in (
        ({"learning_rates": (1.0,)}, "needs 2 to 20 settings"),
        ({"learning_rates": (1.0, 1.0)}, "duplicates"),
        ({"local_epochs": tuple(range(1, 9))}, "got 32"),
        ({"policy_learning_rate": 0.0}, "no setting would ever be preferred"),
        ({"validation_fraction": 1.0}, "validation_fraction"),
    ):
        with pytest.raises(ConfigError, match=pattern):
            hs.FedEx(**{**SETTINGS, **wrong})
