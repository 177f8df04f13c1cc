"""Means and histograms on a fleet."""

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.device.report import assemble_vector
from hansa.device.statistics import Histogram, Mean
from hansa.device.task import Work
from hansa.errors import ConfigError
from hansa.fleet.protocols.estimates import estimate_statistics
from hansa.horizontal import FleetStatistics
from hansa.plan import parse

DEVICES = 9


@pytest.fixture(scope="module")
def frame():
    rng = np.random.default_rng(0)
    return pd.DataFrame(
        {
            "station": rng.choice([f"s{index}" for index in range(DEVICES)], 200),
            "pm25": rng.gamma(2, 50, 200).round(1),
            "wind": rng.choice(["N", "S", "E"], 200),
            "alarm": rng.choice(["no", "yes"], 200),
        }
    )


def load(frame):
    return hs.data.load({name: rows.drop(columns="station") for name, rows in frame.groupby("station")}, target="alarm")


def make_protocol(**settings):
    return FleetStatistics(population="stations", cohort=DEVICES, **settings)


@pytest.mark.slow
def test_without_noise_it_equals_pandas(frame):
    histograms = {"pm25": (35, 150), "wind": ("N", "S"), "target": ("yes",)}
    exact = {"differential_privacy": False, "verify_norms": False}  # a proof needs coarser rounding
    protocol = make_protocol(means={"pm25": (0, 200)}, histograms=histograms, **exact)
    plan = hs.Plan(protocol)
    assert parse(plan.to_toml(), {})[0].digest == plan.digest

    answer = hs.simulate(plan, load(frame)).results["server"]

    pm25 = frame.pm25
    per_row = [
        pm25.clip(0, 200),
        *(pm25 < 35, (pm25 >= 35) & (pm25 < 150), pm25 >= 150),
        *(frame.wind == level for level in "NSE"),
        *(frame.alarm == level for level in ("yes", "no")),
    ]
    expected = [column.groupby(frame.station).mean().mean() for column in per_row]
    np.testing.assert_allclose(answer.table()["value"], expected, atol=1e-4)
    np.testing.assert_allclose(answer.table()["devices"], DEVICES, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "match"),
    [
        ({"means": {"pm52": (0, 1)}}, "pm25"),
        ({"means": {"wind": (0, 1)}}, "categories"),
        ({"histograms": {"pm25": ("low", "high")}}, "edges"),
    ],
)
def test_a_column_that_the_simulation_lacks_is_named(frame, settings, match):
    plan = hs.Plan(make_protocol(differential_privacy=False, **settings))
    with pytest.raises(ConfigError, match=match):
        hs.simulate(plan, load(frame))


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"means": {"x": (1, 1)}},
        {"histograms": {"x": (2, 1)}},
        {"histograms": {"x": ("a", "a")}},
        {"histograms": {"x": ()}},
    ],
)
def test_invalid_statistics_are_rejected(settings):
    with pytest.raises(ConfigError):
        make_protocol(**settings)


def test_the_standard_errors_are_those_of_the_noise():
    rng = np.random.default_rng(1)
    work = Work(None, None, (Mean("x", 0, 10), Histogram("x", (2, 7))), 1.0)
    total = sum(assemble_vector(work, None, {"x": value}, {}) for value in rng.uniform(1, 10, 400))

    trials = [estimate_statistics(work, total + rng.normal(0, 3.0, work.size), 3.0) for _ in range(1000)]

    spread = np.std([[estimate.value for estimate in trial] for trial in trials], axis=0)
    claimed = np.mean([[estimate.standard_error for estimate in trial] for trial in trials], axis=0)
    np.testing.assert_allclose(claimed, spread, rtol=0.1)


def test_an_estimate_that_noise_dominates_is_withheld():
    work = Work(None, None, (Mean("x", 0, 10), Histogram("x", (2,))), 1.0)
    total = 2 * assemble_vector(work, None, {"x": 5.0}, {})
    assert [estimate.value for estimate in estimate_statistics(work, total, 3.0)] == [None] * 3


def test_decomposed_accents_in_a_plan_match_the_devices_values():
    (statistic,) = make_protocol(histograms={"re\u0301gion": ("Zu\u0308rich", "Bern")}).statistics

    assert statistic.name == "r\u00e9gion"
    assert statistic.encode(["Z\u00fcrich"]).tolist() == [1, 0, 0]
