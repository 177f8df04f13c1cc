"""A fleet's default separation, and what its developer is told before a submission and after a simulation."""

import pickle
import re
from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import helper_sum
from hansa.core.learner import LocalWork
from hansa.core.model.scaling import FLEET_SCALING_REMEDY
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.fleet.protocols.advice import list_submission_notes
from hansa.plan import parse
from hansa.privacy import PrivacyBudget
from hansa.privacy.dp_ftrl import BLT
from tests.fleet.phones import PROTOCOL, WITHOUT_DP, write_plan
from tests.fleet.protocols.simulated_fleet import LEARNER, make_devices, make_fleet, simulate

pytestmark = pytest.mark.slow

NOISED = hs.clip(1.0) | helper_sum() | hs.gaussian(5.0)


@pytest.mark.parametrize(
    ("settings", "separation"),
    [({}, 3), ({"min_separation": 1}, 1), ({"min_separation": 2}, 2), ({"differential_privacy": False}, 1)],
)
def test_a_device_reports_once_unless_the_plan_says_otherwise(settings, separation, tmp_path):
    copied = pickle.loads(pickle.dumps(replace(make_fleet(rounds=9, **settings), rounds=3)))
    built = hs.Plan(copied, LEARNER)
    loaded = hs.Plan.load(write_plan(tmp_path, protocol=PROTOCOL | {"rounds": 3} | settings))

    for plan in (built, loaded, parse(built.to_toml(), {})[0]):
        assert plan.protocol.terms().device_separation == separation
    assert parse(built.to_toml(), {})[0].digest == built.digest


def test_a_plan_with_too_few_devices_learns_a_separation_that_works():
    plan = hs.Plan(make_fleet(cohort=5), LEARNER, NOISED)
    assert "at least 12 different devices, and about 15" in list_submission_notes(plan)[0]
    assert "can stall" in plan.protocol.forecast(13)
    assert not plan.protocol.forecast(14)
    with pytest.raises(ConfigError, match="min_separation = 2"):
        simulate(plan, make_devices(11))

    run = simulate(hs.Plan(make_fleet(cohort=5, min_separation=2), LEARNER, NOISED), make_devices(11))
    assert run.curve("contributors") == [(1, 5), (2, 5), (3, 5)]


@pytest.mark.parametrize(("separation", "devices", "is_noted"), [(1, 12, True), (1, 7, False), (3, 12, False)])
def test_a_simulation_notes_a_separation_that_wastes_the_budget(separation, devices, is_noted):
    run = simulate(hs.Plan(make_fleet(min_separation=separation), LEARNER, NOISED), make_devices(devices))
    assert ("min_separation" in run.history[0].note) == is_noted


@pytest.mark.parametrize(
    ("settings", "parts", "codes"),
    [
        ({"cohort": 125}, {}, []),
        ({"cohort": 100}, {}, ["batch_too_small"]),
        ({"cohort": 4, "differential_privacy": False}, {}, ["no_privacy", "batch_too_small"]),
        ({"cohort": 125}, {"privacy": PrivacyBudget(9, 1e-4)}, ["epsilon_too_large", "delta_too_large"]),
        ({"cohort": 125}, {"aggregation": hs.clip(1.0) | helper_sum(independent_helper=False)}, ["single_operator"]),
    ],
)
def test_a_submission_names_every_refusal_of_the_default_policy(settings, parts, codes):
    text = "\n".join(list_submission_notes(hs.Plan(make_fleet(**settings), LEARNER, **parts)))

    assert re.findall(r"refuse this plan \((\w+)\)", text) == codes
    assert ("raise cohort to 125" in text) == ("batch_too_small" in codes)


def read_norm(run, name):
    return float(re.search(rf"norms .*?{name} ([\d.e+-]+)", run.summary())[1])


def test_the_summary_has_the_median_norm_before_clipping():
    learner = hs.learners.Softmax(optimizer=hs.SGD(0.5), batch_size=100)
    data = make_devices(4)
    plan = hs.Plan(make_fleet(rounds=1, differential_privacy=False), learner, hs.clip(0.01) | helper_sum())
    run = simulate(plan, data)

    initial = learner.init(Key.root(plan.seed).child("server/init"), data.example)
    updates = [learner.fit(initial, data.shard(index).train, LocalWork(round=1), Key.root(0)) for index in range(4)]
    expected = np.median([np.linalg.norm(update.delta.array) for update in updates])
    assert read_norm(run, "median update") == pytest.approx(expected, rel=0.01)
    assert "raise clip_norm" in run.summary()


@pytest.mark.parametrize("noise", [hs.gaussian(5.0), hs.dp_ftrl(5.0, BLT(min_separation=4))])
def test_the_summarys_noise_is_the_drift_of_a_model_that_hardly_trains(noise):
    learner = hs.learners.Softmax(optimizer=hs.SGD(1e-6))
    fleet = make_fleet(rounds=4, min_separation=4, metrics_share=0.5, server_optimizer=hs.learners.ServerSGD())
    run = simulate(hs.Plan(fleet, learner, hs.clip(3.0) | helper_sum() | noise), make_devices(16, features=400))

    drift_per_round = np.linalg.norm(run.params.flat) / np.sqrt(4)
    assert read_norm(run, "noise") == pytest.approx(drift_per_round, rel=0.1)
    assert "the noise follows clip_norm" in run.summary()


def test_raw_readings_get_the_same_remedies_twice_and_both_work(tmp_path):
    readings = np.random.default_rng(0).normal(2000, 50, 800)
    rows = [f"p{index % 80},{value:.1f},{'high' if value > 2000 else 'low'}" for index, value in enumerate(readings)]
    (tmp_path / "raw.csv").write_text("\n".join(["phone,pressure,mode", *rows]))
    data = {"source": "csv:raw.csv?target=mode&party=phone"}
    tables = {"protocol": PROTOCOL | {"cohort": 40}}

    with pytest.warns(UserWarning, match=FLEET_SCALING_REMEDY):
        raw = simulate(write_plan(tmp_path, **tables, data=data), None)
    assert FLEET_SCALING_REMEDY in raw.history[0].note
    assert raw.metrics["test_accuracy"] < 0.7

    with_codebook = {"data": data, "codebook": {"pressure": {"mean": 2000, "std": 50}}}
    standardized = {"data": data | {"options": {"standardize": "global"}}, "protocol": WITHOUT_DP | {"cohort": 40}}
    for remedy in (with_codebook, standardized):
        assert simulate(write_plan(tmp_path, **tables | remedy), None).metrics["test_accuracy"] > 0.9
