"""The estimate of a run's duration, against devices that arrive one by one."""

import pytest

import hansa as hs
from hansa.cli.plan_summary import explanation
from hansa.deployment.machine.settings import HubLimits, NodeLimits
from hansa.fleet.protocols.duration import MAX_RUN_DAYS, describe_rounds, estimate_days
from hansa.horizontal import Fleet
from hansa.plan import parse, to_toml

FLEET = Fleet(population="phones", rounds=10, cohort=150, min_separation=10)


@pytest.mark.parametrize("daily_users", [200, 19_000, 10**6])
def test_estimate_equals_the_time_of_evenly_spaced_arrivals(daily_users):
    gap = 86_400 / daily_users
    n_reports = 0
    while n_reports < 150 and (n_reports < 120 or n_reports * gap < 600):
        n_reports += 1

    assert estimate_days(FLEET, daily_users) == pytest.approx(10 * n_reports * gap / 86_400, rel=0.01)


@pytest.mark.slow
def test_a_plan_with_only_sample_data_is_explained():
    tables = {"source": "sklearn:digits", "parties": 20, "partition": "iid"}
    plan = parse(hs.Plan(FLEET, hs.learners.Softmax()).to_toml() + to_toml({"data": tables}), {})[0]

    text = explanation(plan, daily_users=100).text()
    assert "about 12.0 days" in text and 'max_run_time = "24d"' in text and "not to simulate it" in text


def test_a_run_beyond_the_default_time_limit_gets_a_warning():
    assert HubLimits().max_run_time == NodeLimits().max_run_time == MAX_RUN_DAYS * 86_400
    assert "at least 172 reports a day" in describe_rounds(FLEET, None)[-1]
    assert "within" in describe_rounds(FLEET, 172)[-1]
    assert "warning" in describe_rounds(FLEET, 171)[-1]
