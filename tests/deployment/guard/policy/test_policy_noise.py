"""Only strong noise that the server cannot omit takes the place of the output checker."""

from dataclasses import replace

import pytest

import hansa as hs
from hansa.analytics import Analysis, Histogram, RecordLevelDP, Survival
from hansa.core.disclosure import DisclosureRules
from hansa.deployment.guard.policy import Policy, RunRequest, check
from hansa.deployment.wire.plan_summary import summary_of
from hansa.errors import PolicyRefused
from hansa.horizontal import FederatedGBDT
from hansa.learners import BoostedTrees, Softmax
from hansa.privacy import PrivacyBudget

POLICY = Policy(protocols=("*",), learners=("*",), submitters=("*",), data=("*",), min_rows=10)


def make_query(aggregation=None, **settings):
    protocol = Analysis(query=Histogram("age", (40.0, 60.0)), min_rows=10, **settings)
    return hs.Plan(protocol, aggregation=aggregation or hs.mean())


def find_refusal(policy, plan, given=None):
    try:
        check(policy, given or plan, RunRequest("r", plan.digest, "ada", "hearts", ("a", "b", "c")))
    except PolicyRefused as error:
        return str(error)
    return ""


def test_strong_record_level_noise_replaces_min_rows():
    assert find_refusal(POLICY, make_query(record_level_dp=RecordLevelDP(10.0, 1e-5))) == ""


@pytest.mark.parametrize("policy", [POLICY, replace(POLICY, check_every_delta=False)])
@pytest.mark.parametrize(
    ("epsilon", "delta", "cause"),
    [(10.0, 0.999, "a delta of 0.999"), (1.0, 2e-5, "a delta of 2e-05"), (10.5, 1e-6, "an epsilon of 10.5")],
)
def test_weak_record_level_noise_is_refused_with_a_remedy(policy, epsilon, delta, cause):
    refusal = find_refusal(policy, make_query(record_level_dp=RecordLevelDP(epsilon, delta)))
    assert cause in refusal
    assert "set record_level_dp with an epsilon of at most 10 and a delta of at most 1e-05" in refusal


def test_refusal_of_exact_event_times_first_asks_for_a_grid():
    protocol = Analysis(query=Survival("days"), min_rows=10)
    plan = hs.Plan(protocol, aggregation=hs.clip(1.0) | hs.secure_sum())
    assert "computed from single rows; give a survival query a grid" in find_refusal(POLICY, plan)
    assert "survival" not in find_refusal(replace(POLICY, min_rows=20), make_query())


def test_owner_may_accept_a_larger_delta_or_single_rows():
    plan = make_query(record_level_dp=RecordLevelDP(1.0, 1e-4))
    assert find_refusal(replace(POLICY, max_delta=1e-4), plan) == ""
    assert find_refusal(replace(POLICY, min_rows=1, check_every_delta=False, allow_open_sums=True), plan) == ""


@pytest.mark.parametrize(
    ("aggregation", "cause"),
    [
        (lambda: hs.clip(1e9) | hs.skellam(1e-9) | hs.secure_sum(), "for one row"),
        (lambda: hs.clip(100.0) | hs.local_gaussian(0.01) | hs.mean("uniform"), "for one row"),
        (lambda: hs.clip(100.0) | hs.secure_sum() | hs.gaussian(20.0), "only the server adds"),
    ],
)
def test_noise_stage_does_not_get_past_min_rows(aggregation, cause):
    assert cause in find_refusal(POLICY, make_query(aggregation()))


def test_shared_noise_counts_unless_the_node_trusts_no_one():
    plan = make_query(hs.clip(100.0) | hs.skellam(20.0, rdp_only=True) | hs.secure_sum())
    site_scope = replace(POLICY, disclosure=DisclosureRules(scope="site"))

    assert find_refusal(POLICY, plan) == ""
    assert "listed peers" in find_refusal(site_scope, plan)
    assert find_refusal(replace(site_scope, peers={"b": "ab" * 16}), plan) == ""
    assert "min_rows" in find_refusal(POLICY, plan, given=summary_of(plan))  # a summary has no claims


def test_weak_noise_does_not_exempt_boosting_from_the_checker():
    def make_plan(epsilon):
        protocol = FederatedGBDT(rounds=2, record_level_dp=RecordLevelDP(epsilon), ranges=((0.0, 100.0),))
        return hs.Plan(protocol, BoostedTrees(), hs.clip(1e9) | hs.secure_sum())

    assert "an epsilon of 1000" in find_refusal(POLICY, make_plan(1000.0))
    assert find_refusal(POLICY, make_plan(1.0)) == ""

    # A node that checks no histogram relies on no noise, but its owner must admit nearly exact ones.
    unchecked = replace(POLICY, disclosure=DisclosureRules(check_training=False))
    assert "allow_exact_histograms" in find_refusal(unchecked, make_plan(1000.0))
    assert find_refusal(replace(unchecked, allow_exact_histograms=True), make_plan(1000.0)) == ""


def test_max_delta_bounds_training_without_a_budget():
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=3), Softmax(), privacy=PrivacyBudget(1.0, 0.9, "example"))
    assert "max_delta = 1e-05 does not allow a delta of 0.9" in find_refusal(POLICY, plan)
    assert find_refusal(replace(POLICY, check_every_delta=False), plan) == ""
