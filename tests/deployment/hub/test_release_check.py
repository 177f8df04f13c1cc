"""The hub's verdict on scores that come from real report vectors with Gaussian noise."""

import numpy as np
import pytest

from hansa.core.party.intake import DeviceScore
from hansa.deployment.hub.release_check import check_devices, compare_scores, compare_with_initial
from hansa.device.report import assemble_vector
from hansa.device.statistics import Mean
from hansa.device.task import Blob, LocalTraining, Model, Work
from hansa.fleet.protocols.offers import estimate_score

REPORTS = 125
NOISE = 0.75
"""About the noise multiplier for ε = 8 if each device reports once."""
TRIALS = 300
GOOD = {"loss": 0.5, "accuracy": 0.8}


def measure(rng, metrics, noise=0.0, working=REPORTS, round=4):
    model = Model("phones", round, Blob.of(bytes(4)), None, LocalTraining("sgd", (0.1,)))
    statistics = tuple(Mean(name, 0.0, 10.0 if name == "loss" else 1.0, source="model") for name in metrics)
    work = Work(model, 1.0, statistics, 0.1)
    total = working * assemble_vector(work, None, {}, metrics) + noise * rng.normal(size=work.size)
    return estimate_score(work, total, REPORTS, noise)


@pytest.mark.parametrize(
    ("served", "new", "noise", "lowest", "highest"),
    [
        (GOOD, GOOD | {"accuracy": 0.79}, 0.0, 0, 0),
        (GOOD, GOOD | {"accuracy": 0.75}, 0.0, 1, 1),
        (GOOD, GOOD, NOISE, 0, 0.05),
        (GOOD, GOOD | {"accuracy": 0.65}, NOISE, 0.97, 1),
        (GOOD, GOOD | {"accuracy": 0.45}, 4 * NOISE, 0.95, 1),
        ({"loss": 0.5}, {"loss": 0.2}, 0.0, 0, 0),
        ({"loss": 0.5}, {"loss": 0.6}, 0.0, 1, 1),
        ({"loss": 0.2}, {"loss": 1.5}, NOISE, 0.97, 1),
        ({"loss": 20.0}, {"loss": 500.0}, 0.0, 1, 1),
    ],
)
def test_share_of_models_that_are_held_back(served, new, noise, lowest, highest):
    rng = np.random.default_rng(0)
    objections = [compare_scores(measure(rng, new, noise), measure(rng, served, noise), 5) for _ in range(TRIALS)]
    assert lowest <= np.mean([objection is not None for objection in objections]) <= highest


@pytest.mark.parametrize(
    ("working", "noise", "expected"),
    [(0, 0.0, 1), (0, 4 * NOISE, 1), (40, NOISE, 1), (100, NOISE, 0), (REPORTS, 40 * NOISE, 0)],
)
def test_failed_devices_are_told_from_noise(working, noise, expected):
    rng = np.random.default_rng(0)
    has_failed = [check_devices(measure(rng, GOOD, noise, working)) is not None for _ in range(TRIALS)]
    assert np.mean(has_failed) == pytest.approx(expected, abs=0.02)


def test_score_of_an_initial_model_says_nothing_of_the_trained_one():
    rng = np.random.default_rng(0)
    initial = measure(rng, GOOD, round=0)
    trained = measure(rng, GOOD)

    assert compare_scores(initial, trained, served_round=5).is_doubt
    assert compare_scores(trained, initial, served_round=1).is_doubt
    assert compare_scores(trained, initial, served_round=0) is None


@pytest.mark.parametrize(
    ("initial_loss", "new_loss", "devices", "is_held"),
    [(1.0, None, 150.0, True), (1.0, None, 10.0, False), (None, None, 150.0, False), (None, 2.0, 150.0, False)],
)
def test_an_unknown_loss_holds_a_first_model_only_if_it_has_diverged(initial_loss, new_loss, devices, is_held):
    initial = DeviceScore(0, "loss", initial_loss, 0.1, 150, 150.0, 5.0)
    new = DeviceScore(3, "loss", new_loss, 0.1, round(devices), devices, 5.0)

    objection = compare_with_initial(new, initial)
    assert (objection is not None and objection.holds_back(needs_comparison=True)) == is_held
    assert (objection is None) == (new_loss is not None)
