"""A node refuses what shows the server its own contribution or single people, until its owner admits that."""

from dataclasses import replace

import pytest

import hansa as hs
from hansa.analytics import Analysis, Histogram, RecordLevelDP
from hansa.deployment.guard.policy import Policy, RunRequest, list_obstacles
from hansa.horizontal import FederatedGBDT
from hansa.learners import BoostedTrees, Softmax
from hansa.privacy import PrivacyBudget

POLICY = Policy(protocols=("*",), learners=("*",), submitters=("*",), data=("*",))
FEDAVG = hs.FedAvg(rounds=2, cohort=3, quorum=1.0)
AGES = Histogram("age", (40.0, 60.0))

PROTECTED = {
    "training": hs.Plan(FEDAVG, Softmax()),
    "query": hs.Plan(Analysis(query=AGES)),
    "proposed trees": hs.Plan(FederatedGBDT(rounds=2), BoostedTrees()),
}
WEAKER = {
    "plain mean": (hs.Plan(FEDAVG, Softmax(), hs.mean()), "allow_open_sums"),
    "median": (hs.Plan(FEDAVG, Softmax(), hs.median()), "allow_open_sums"),
    "fedbuff": (hs.Plan(hs.FedBuff(rounds=2, concurrency=3, buffer_size=3, quorum=1.0), Softmax()), "allow_open_sums"),
    "open query": (hs.Plan(Analysis(query=AGES), aggregation=hs.mean()), "allow_open_sums"),
    "histograms": (hs.Plan(FederatedGBDT(rounds=2, propose_trees=False), BoostedTrees()), "allow_exact_histograms"),
}

each_approval = pytest.mark.parametrize("approval", ["manual", "automatic"])


def list_settings(policy, plan):
    request = RunRequest("run", plan.digest, "ada", "hearts", ("north", "south", "west"))
    return sorted(obstacle.setting for obstacle in list_obstacles(policy, plan, request))


@each_approval
@pytest.mark.parametrize("name", PROTECTED)
def test_default_plan_needs_no_admission(name, approval):
    assert list_settings(replace(POLICY, approval=approval), PROTECTED[name]) == []


@each_approval
@pytest.mark.parametrize("name", WEAKER)
def test_weaker_method_is_refused_until_its_own_setting_admits_it(name, approval):
    plan, setting = WEAKER[name]
    (other_setting,) = {"allow_open_sums", "allow_exact_histograms"} - {setting}
    policy = replace(POLICY, approval=approval)

    assert list_settings(policy, plan) == [setting]
    assert list_settings(replace(policy, **{other_setting: True}), plan) == [setting]
    assert list_settings(replace(policy, **{setting: True}), plan) == []


def test_each_sites_own_histograms_need_both_admissions():
    plan = hs.Plan(FederatedGBDT(rounds=2, reveal_histograms=True), BoostedTrees())
    assert list_settings(POLICY, plan) == ["allow_exact_histograms", "allow_open_sums"]


def test_owner_who_allows_single_sites_or_rows_has_admitted_what_shows_them():
    open_sum, _ = WEAKER["plain mean"]
    histograms, _ = WEAKER["histograms"]

    assert list_settings(replace(POLICY, min_parties=1), open_sum) == []
    assert list_settings(replace(POLICY, min_rows=1), histograms) == []
    assert list_settings(replace(POLICY, min_rows=1), open_sum) == ["allow_open_sums"]
    assert list_settings(replace(POLICY, min_parties=1), histograms) == ["allow_exact_histograms"]


def make_noisy_training(epsilon):
    return hs.Plan(FEDAVG, Softmax(), hs.mean(), privacy=PrivacyBudget(epsilon, 1e-5, "example"))


def make_noisy_query(epsilon):
    return hs.Plan(Analysis(query=AGES, record_level_dp=RecordLevelDP(epsilon, 1e-5)), aggregation=hs.mean())


@pytest.mark.parametrize("make_plan", [make_noisy_training, make_noisy_query])
def test_only_strong_noise_at_the_site_exempts_a_plain_mean(make_plan):
    assert list_settings(POLICY, make_plan(3.0)) == []
    assert "allow_open_sums" in list_settings(POLICY, make_plan(50.0))


def test_noise_that_the_server_adds_does_not_exempt_a_plain_mean():
    plan = hs.Plan(FEDAVG, Softmax(), hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(20.0))
    assert list_settings(POLICY, plan) == ["allow_open_sums"]
